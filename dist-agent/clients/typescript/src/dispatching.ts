/** Sends a request through undici, the HTTP library behind `fetch` in Node.js. That needs a third of `fetch`'s CPU. */

import type { AttemptTimer } from "./timers.js";

/** An `Agent` of undici. */
export interface Dispatcher {
  dispatch(options: unknown, handler: Record<string, unknown>): unknown;
}

/** A request without its address. */
export interface Outgoing {
  readonly method: string;
  readonly headers: Readonly<Record<string, string>>;
  readonly body: string | Uint8Array<ArrayBuffer> | null;
}

/** A complete response. */
export interface Incoming {
  readonly status: number;
  /** Takes names in lower case. */
  readonly headers: { get(name: string): string | null | undefined };
  readonly body: Uint8Array<ArrayBuffer>;
}

/** The key in `globalThis` of the dispatcher that `fetch` uses by default in Node.js. */
const GLOBAL_DISPATCHER = Symbol.for("undici.globalDispatcher.1");

/** The headers that `fetch` would add. */
const USUAL_HEADERS = { Accept: "*/*", "User-Agent": "node", "Cache-Control": "no-cache" };

/** Returns the dispatcher that `fetch` would use, if it is known. */
export function dispatcherOf(given: object | undefined): Dispatcher | undefined {
  return (given ?? Reflect.get(globalThis, GLOBAL_DISPATCHER)) as Dispatcher | undefined;
}

/** Whether `fetch` is the function of Node.js. Any other one must see all requests: it may mock or trace them. */
export function isFetchOfNode(): boolean {
  return /require\('internal\/deps\/undici|lazyUndici\(\)/.test(String(globalThis.fetch));
}

/** Sends a request, and sets `timer.hasBegun` just before its first byte. Fails with the same errors as `fetch`. */
export async function dispatch(to: Dispatcher, url: string, sent: Outgoing, timer: AttemptTimer): Promise<Incoming> {
  const { origin, pathname, search } = new URL(url);
  const [headers, chunks] = [new Map<string, string>(), new Array<Uint8Array>()];
  let status = 0;
  await new Promise<void>((resolve, reject) => {
    let abortedBy: Error | undefined;
    let stop: ((reason: Error) => void) | undefined;
    timer.hasBegun = false;
    timer.onAbort = (reason) => {
      reject(abortedBy = reason);
      stop?.(reason);
    };
    const begin = (abort: (reason: Error) => void): void => {
      if (abortedBy === undefined) [timer.hasBegun, stop] = [true, abort];
      else abort(abortedBy);
    };
    const fail = (cause: unknown): void => reject(new TypeError("fetch failed", { cause }));
    const options = { ...sent, origin, path: pathname + search, headers: { ...USUAL_HEADERS, ...sent.headers } };
    to.dispatch(options, {
      // The interface of undici 6.
      onConnect: begin,
      onHeaders(code: number, raw: readonly { toString(): string }[]): boolean {
        status = code;
        for (let at = 0; at < raw.length; at += 2) headers.set(String(raw[at]).toLowerCase(), String(raw[at + 1]));
        return true;
      },
      onData: (chunk: Uint8Array) => chunks.push(chunk) > 0,
      onComplete: () => resolve(),
      onError: fail,
      // The interface of later versions.
      onRequestStart: (request: { abort(reason: Error): void }) => begin((reason) => request.abort(reason)),
      onResponseStart(_: unknown, code: number, all: Readonly<Record<string, string | string[]>>): void {
        status = code;
        for (const [name, value] of Object.entries(all)) headers.set(name, String(value));
      },
      onResponseData: (_: unknown, chunk: Uint8Array) => void chunks.push(chunk),
      onResponseEnd: () => resolve(),
      onResponseError: (_: unknown, cause: unknown) => fail(cause),
    });
  });
  return { status, headers, body: joined(chunks) };
}

/** Copies even a single chunk, because it shares its memory with other responses. */
function joined(chunks: readonly Uint8Array[]): Uint8Array<ArrayBuffer> {
  const all = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  let at = 0;
  for (const chunk of chunks) {
    all.set(chunk, at);
    at += chunk.length;
  }
  return all;
}
