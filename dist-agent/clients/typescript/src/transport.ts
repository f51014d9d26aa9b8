/** Sends single requests to the nodes, by the means that suit the runtime. */

import { hostOf, IS_BROWSER, type Host } from "./browser.js";
import type { Lost } from "./core.js";
import { dispatch, dispatcherOf, forFetch, isFetchOfNode, type Incoming, type Outgoing } from "./dispatching.js";
import { lost } from "./failures.js";
import { encodingsOf, read } from "./http.js";
import { Connection, resends } from "./runtime.js";
import type { AttemptTimer } from "./timers.js";

/** The way to one node. */
export class Transport {
  readonly address: string;
  readonly host: Host | undefined;
  readonly #dispatcher: object | undefined;
  /** Only `fetch` decodes compressed responses. */
  #needsFetch = IS_BROWSER;

  constructor(address: string, dispatcher: object | undefined) {
    [this.address, this.host, this.#dispatcher] = [address, hostOf(address), dispatcher];
  }

  /** Returns a whole response. Pass a failure to `lost`. */
  async exchange(path: string, request: Outgoing, timer: AttemptTimer): Promise<Incoming> {
    const dispatcher = !this.#needsFetch && isFetchOfNode() ? dispatcherOf(this.#dispatcher) : undefined;
    if (dispatcher === undefined) {
      // Do not rely on the signal alone. A replaced `fetch` may ignore it, and would keep its slot in the gate.
      return await new Promise((resolve, reject) => {
        timer.onAbort = reject;
        this.fetch(path, request, timer).then(read).then(resolve, reject);
      });
    }
    const got = await dispatch(dispatcher, `${this.address}${path}`, request, timer);
    if (got.body.length === 0 || encodingsOf(got.headers).length === 0) return got;
    this.#needsFetch = true;
    throw new TypeError("a proxy has compressed the response, although the request forbids that");
  }

  /** Returns a response whose body is still to be read. Pass a failure to `lost`. */
  async fetch(path: string, request: Outgoing, timer: AttemptTimer): Promise<Response> {
    // Browsers cache only responses to GET. With `no-store`, Chromium would repeat the preflight for each command.
    const cache = IS_BROWSER && request.method !== "GET" ? "default" : "no-store";
    const own = { headers: new Headers(request.headers), signal: timer.signal, cache, redirect: "manual" } as const;
    const settings = { ...request, ...own, ...forFetch(this.#dispatcher, timer) };
    const connection = new Connection(this.address);
    timer.mayBeResent = !connection.isNew && resends(request.method);
    const response = await connection.open((options) => fetch(`${this.address}${path}`, { ...settings, ...options }));
    if (this.host !== undefined) this.host.hasAnswered = true;
    return response;
  }

  /** Describes the failure of a request. */
  lost(error: unknown, timer: AttemptTimer): Lost {
    const failure = lost(error, timer);
    return this.host?.explain(failure, timer.signal.aborted) ?? failure;
  }
}
