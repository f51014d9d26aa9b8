/** Deals with two limits of browsers: they open few connections to a host, and they hide why a request has failed. */

import type { Lost } from "./core.js";

/** Whether this code runs in a web page, or in one of its workers. */
export const IS_BROWSER = typeof location !== "undefined" && typeof isSecureContext === "boolean";

/** How many connections a browser opens to one host and port with HTTP/1.1. Each stream occupies one. */
const MAX_CONNECTIONS = 6;

const USE_HTTP_2 = "close a listener or watch, or put the nodes behind a proxy with HTTPS and HTTP/2";

/** The hosts by their origins. All clients in a page share them, because they share the browser's connections. */
const hosts = new Map<string, Host>();

/** Returns the host of a node's address, or `undefined` outside a browser. */
export function hostOf(node: string): Host | undefined {
  if (!IS_BROWSER) return undefined;
  const { origin } = new URL(node || "/", location.href);
  if (!hosts.has(origin)) hosts.set(origin, new Host(origin));
  return hosts.get(origin);
}

/** The page's use of one host and port. The streams of other tabs are unknown. */
export class Host {
  /** Whether the page has read a response of this host. If so, the page's origin is allowed. */
  hasAnswered = false;
  readonly #origin: string;
  #streams = 0;

  constructor(origin: string) {
    this.#origin = origin;
  }

  /** How many connections the streams leave free. Browsers use HTTP/2, which has no such limit, only with HTTPS. */
  get freeConnections(): number {
    return this.#origin.startsWith("http:") ? MAX_CONNECTIONS - this.#streams : Infinity;
  }

  /** Refuses a stream that would take the last connection, because the page could then send no command. */
  refuseStream(): Lost | undefined {
    if (this.freeConnections > 1) return undefined;
    return { code: "too_many_streams", reason: this.#crowding, wasSent: false };
  }

  /** Counts a stream until the signal is aborted. */
  countStream(until: AbortSignal): void {
    this.#streams += 1;
    until.addEventListener("abort", () => (this.#streams -= 1));
  }

  /** Adds the likely cause to a failure. A page cannot distinguish a refused origin from an unreachable node. */
  explain(failure: Lost): Lost {
    if (!this.hasAnswered && this.#origin !== location.origin) {
      const advice = `check that the node is reachable, and that its --allowed-origins contains ${location.origin}`;
      return { ...failure, reason: `${failure.reason}; ${this.#origin} has never answered this page: ${advice}` };
    }
    return this.#streams < MAX_CONNECTIONS ? failure : { ...failure, reason: `${failure.reason}; ${this.#crowding}` };
  }

  get #crowding(): string {
    const limit = `with HTTP/1.1, a browser has ${MAX_CONNECTIONS} connections, and other calls need one of them`;
    return `this page has ${this.#streams} streams to ${this.#origin}; ${limit}: ${USE_HTTP_2}`;
  }
}
