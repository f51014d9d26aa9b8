/** Checks the settings of a client. Each function throws a `TypeError` for an invalid value. */

import { MAX_TIMEOUT } from "./core.js";

/** Matches an invalid address that an error may quote. */
const WITHOUT_SECRET = /^(\w+:\/\/)?[\w.-]*(:\d+)?\/?$/;

/** Returns a node's URL without slashes at its end. It has no password and no query, so errors may show it. */
export function checkedAddress(node: string): string {
  const page = typeof location === "undefined" ? undefined : location.href;
  const url = URL.canParse(node || "/", page) ? new URL(node || "/", page) : undefined;
  if (url?.protocol !== "http:" && url?.protocol !== "https:") {
    const shown = WITHOUT_SECRET.test(node) ? JSON.stringify(node) : "[hidden]";
    throw new TypeError(`${shown} is not a node address: use a URL such as http://127.0.0.1:8101`);
  }
  if (/[@?#]/.test(node)) {
    throw new TypeError("a node address has a password or a query: remove it, and authenticate with `token`");
  }
  return node.replace(/\/+$/, "");
}

/** Returns the token if a header can carry it. */
export function checkedToken(token: string): string {
  if (/^[\x20-\x7e]+$/.test(token)) return token;
  throw new TypeError("the token is not a valid header value: check it for a line break");
}

/** Returns the timeout if it is in the allowed range. */
export function checkedTimeout(timeout: number): number {
  if (timeout > 0 && timeout <= MAX_TIMEOUT) return timeout;
  throw new TypeError(`the timeout ${timeout} must be greater than 0 and at most ${MAX_TIMEOUT} milliseconds`);
}
