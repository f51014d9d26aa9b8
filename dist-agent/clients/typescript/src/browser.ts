/** Deals with two limits of browsers: they cap the open requests to a host, and they hide why a request has failed. */

import type { Lost } from "./core.js";
import { now } from "./timers.js";

/** Whether this code runs in a web page, or in one of its workers. */
export const IS_BROWSER = typeof location !== "undefined" && typeof isSecureContext === "boolean";

/** How many connections a browser opens to one host and port with HTTP/1.1. Each stream occupies one. */
const MAX_CONNECTIONS = 6;

/**
 * How many open requests, including streams, Chromium allows on its HTTP/2 connection to a host. It queues further
 * requests, although a node allows 1,024.
 */
const MAX_HTTP_2_REQUESTS = 256;

/** A *probe* is a request that finds out the HTTP version of a host. These are its timeout and interval, in ms. */
const PROBE_TIMEOUT = 5_000;
const PROBE_INTERVAL = 60_000;

const CLOSE_STREAM = "close a listener or watch";
const USE_HTTP_2 = `${CLOSE_STREAM}, or use HTTP/2, which nodes serve with --http-tls`;

/** The hosts by their origins. All clients in a page share them, because they share the browser's connections. */
const hosts = new Map<string, Host>();

/** Returns the host of a node's address, or `undefined` outside a browser. */
export function hostOf(node: string): Host | undefined {
  if (!IS_BROWSER) return undefined;
  const probe = new URL(`${node}/healthz`, location.href);
  if (!hosts.has(probe.origin)) hosts.set(probe.origin, new Host(probe));
  return hosts.get(probe.origin);
}

/** The page's use of one host and port. The streams of other tabs are unknown. */
export class Host {
  /** Whether the page has read a response of this host. If so, the page's origin is allowed. */
  hasAnswered = false;
  readonly #origin: string;
  readonly #probeUrl: string;
  #streams = 0;
  /** Whether the browser uses HTTP/1.1 for this host. With HTTPS, this is `undefined` until a probe has succeeded. */
  #isHttp1: boolean | undefined;
  #isProbing = false;
  #nextProbe = 0;

  constructor(probe: URL) {
    [this.#origin, this.#probeUrl] = [probe.origin, probe.href];
    this.#isHttp1 = probe.protocol === "http:" ? true : undefined;
  }

  /** How many requests the browser can open beside the streams. */
  get freeSlots(): number {
    return (this.#isHttp1 === true ? MAX_CONNECTIONS : MAX_HTTP_2_REQUESTS) - this.#streams;
  }

  /**
   * Refuses a stream that would take the last slot, because the page could then send no command. If the HTTP version
   * is unknown, the sixth stream starts a probe, and its call retries until the probe has ended.
   */
  refuseStream(): Lost | undefined {
    if (this.#streams < MAX_CONNECTIONS - 1) return undefined;
    const takesLast = this.#streams === MAX_CONNECTIONS - 1;
    if (takesLast && this.#isHttp1 === undefined && now() >= this.#nextProbe) void this.#probe();
    if (this.freeSlots > 1 && !this.#isProbing) return undefined;
    return { code: "too_many_streams", reason: this.#crowding, wasSent: false };
  }

  /** Counts a stream until the signal is aborted. */
  countStream(until: AbortSignal): void {
    this.#streams += 1;
    until.addEventListener("abort", () => (this.#streams -= 1));
  }

  /** Adds the likely cause to a failure. A page cannot distinguish a refused origin from an unreachable node. */
  explain(failure: Lost, hasTimedOut: boolean): Lost {
    const reasons = [failure.reason];
    if (!this.hasAnswered && this.#origin !== location.origin) {
      const advice = `check that the node is reachable, and that its --allowed-origins contains ${location.origin}`;
      reasons.push(`${this.#origin} has never answered this page: ${advice}`);
    }
    if (hasTimedOut && this.#isHttp1 !== false) {
      reasons.push(`the streams of all tabs may occupy the browser's ${MAX_CONNECTIONS} connections: ${USE_HTTP_2}`);
    }
    if (hasTimedOut && this.#isHttp1 !== true) {
      const limit = `the browser's ${MAX_HTTP_2_REQUESTS} open requests, or a proxy's lower limit`;
      reasons.push(`with HTTP/2, the streams of all tabs may use up ${limit}: ${CLOSE_STREAM}`);
    }
    return { ...failure, reason: reasons.join("; ") };
  }

  async #probe(): Promise<void> {
    [this.#isProbing, this.#nextProbe] = [true, now() + PROBE_INTERVAL];
    const protocol = await protocolOf(this.#probeUrl).catch(() => "");
    if (protocol !== "") this.#isHttp1 = protocol.startsWith("http/1");
    this.#isProbing = false;
  }

  get #crowding(): string {
    const [limit, advice] =
      this.#streams < MAX_HTTP_2_REQUESTS - 1
        ? [`with HTTP/1.1, a browser has ${MAX_CONNECTIONS} connections`, USE_HTTP_2]
        : [`with HTTP/2, a browser allows ${MAX_HTTP_2_REQUESTS} open requests`, CLOSE_STREAM];
    const found = `this page has ${this.#streams} streams to ${this.#origin}`;
    return `${found}; ${limit}, and other calls need one of them: ${advice}`;
  }
}

/**
 * Fetches a URL, and returns the protocol, such as `h2`, or "" if the browser hides it. Streams cannot serve this
 * purpose, because a browser reports the protocol only after the response has ended.
 */
function protocolOf(url: string): Promise<string> {
  let observer: PerformanceObserver | undefined;
  return new Promise<string>((resolve, reject) => {
    observer = new PerformanceObserver((entries) => {
      const [entry] = entries.getEntriesByName(url) as PerformanceResourceTiming[];
      if (entry !== undefined) resolve(entry.nextHopProtocol);
    });
    observer.observe({ type: "resource" });
    const signal = AbortSignal.timeout(PROBE_TIMEOUT);
    signal.addEventListener("abort", () => resolve(""));
    fetch(url, { signal, cache: "no-store", redirect: "manual" }).then((response) => response.text()).catch(reject);
  }).finally(() => observer?.disconnect());
}
