/** Determines whether a failed request may have reached its node. */

import type { Lost } from "./core.js";
import { dispatcherOf, type Dispatcher } from "./dispatching.js";

/** Classifies an error from `fetch`. `hasBegun` is false if the request was certainly not sent. */
export function lost(error: unknown, hasBegun: boolean): Lost {
  const cause = (error as { cause?: Failure } | undefined)?.cause;
  const reason = cause?.message || cause?.code || String(error);
  const isPermanent = UNTRUSTED.test(cause?.code ?? "");
  return { reason, wasSent: hasBegun && !isPermanent && (cause === undefined || !isUnsent(cause)), isPermanent };
}

/** The `cause` that Node.js attaches to an error from `fetch`. Browsers provide no cause. */
interface Failure {
  readonly message: string;
  readonly code?: string;
  readonly syscall?: string;
  /** One failure for each address of the host. */
  readonly errors?: readonly Failure[];
}

/** Matches the error codes of Node.js for an untrusted certificate. These errors occur before the request is sent. */
const UNTRUSTED = /^(CERT|DEPTH|SELF|UNABLE|ERR_TLS_CERT)/;

/** Whether the failure occurred during the DNS lookup or while connecting, and thus before the request was sent. */
function isUnsent({ syscall, code, errors }: Failure): boolean {
  if (errors !== undefined) return errors.every(isUnsent);
  return syscall === "connect" || syscall === "getaddrinfo" || code === "UND_ERR_CONNECT_TIMEOUT";
}

/** The methods of a handler that undici calls just before it sends the request. */
const BEFORE_SEND_METHODS = ["onConnect", "onRequestStart"];

/**
 * Returns options for `fetch` that record in `call.hasBegun` whether undici has started to send the request. If an
 * attempt times out before the node accepts the connection, the client thus knows that the request had no effect.
 *
 * Browsers and some replacements for `fetch` ignore these options. So `hasBegun` is true by default, and is false only
 * while a dispatcher has the request and has not started to send it.
 */
export function trackSending(given: object | undefined, call: { hasBegun: boolean }): { readonly dispatcher?: object } {
  const dispatcher = dispatcherOf(given);
  if (dispatcher === undefined) return {};
  let isFirst = true;
  const dispatch: Dispatcher["dispatch"] = (options, handler) => {
    for (const name of BEFORE_SEND_METHODS) {
      const original = handler[name];
      if (typeof original !== "function") continue;
      handler[name] = (...args: unknown[]): unknown => {
        call.hasBegun = true;
        return Reflect.apply(original, handler, args);
      };
      if (isFirst) call.hasBegun = false;
    }
    isFirst = false;
    return dispatcher.dispatch(options, handler);
  };
  return { dispatcher: Object.create(dispatcher, { dispatch: { value: dispatch } }) as object };
}
