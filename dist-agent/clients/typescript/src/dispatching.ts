/** Sends a request through undici, the HTTP library behind `fetch` in Node.js. That needs a third of `fetch`'s CPU. */

import type { AttemptTimer } from "./timers.js";

/** An `Agent` of undici. */
export interface Dispatcher {
  dispatch(options: object, handler: Record<string, unknown>): unknown;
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

/** Keeps undici 8 from HTTP/2. An attempt that times out would leave its dead connection open for all later ones. */
const HTTP_1 = { allowH2: false };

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
    to.dispatch({ ...options, ...HTTP_1 }, {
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
      onRequestStart: (request: Controller) => begin((reason) => request.abort(reason)),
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

/** The methods of a handler that undici calls just before it sends the request. */
const BEFORE_SEND_METHODS = ["onConnect", "onRequestStart"];

/**
 * Returns the option `dispatcher` for `fetch`. It records in `call.hasBegun` whether undici has started to send the
 * request. If an attempt times out before the node accepts the connection, the client thus knows that the request had
 * no effect.
 *
 * Browsers and some replacements for `fetch` ignore this option. So `hasBegun` is true by default, and is false only
 * while a dispatcher has the request and has not started to send it.
 */
export function forFetch(given: object | undefined, call: { hasBegun: boolean }): { readonly dispatcher?: object } {
  const dispatcher = dispatcherOf(given);
  if (dispatcher === undefined) return {};
  let isFirst = true;
  const tracked: Dispatcher["dispatch"] = (options, handler) => {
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
    if (given !== undefined && !("onRequestStart" in handler)) addLaterInterface(handler as unknown as EarlyHandler);
    return dispatcher.dispatch({ ...options, ...HTTP_1 }, handler);
  };
  return { dispatcher: Object.create(dispatcher, { dispatch: { value: tracked } }) as object };
}

/** The interface of undici 6, which `fetch` has up to Node.js 24. */
interface EarlyHandler {
  onConnect(abort: (reason: Error) => void): void;
  onHeaders(status: number, raw: readonly unknown[], resume: () => void, statusText: string): boolean | undefined;
  onData(chunk: Uint8Array): boolean | undefined;
  onComplete(trailers: readonly unknown[]): void;
  onError(error: unknown): void;
}

/** Controls a request in the interface of later versions. */
interface Controller {
  abort(reason: Error): void;
  pause(): void;
  resume(): void;
}

/** Lets `fetch` use an `Agent` of undici 8, which accepts only the later interface. */
function addLaterInterface(handler: EarlyHandler): void {
  const bytes = Reflect.get(globalThis, "Buffer") as { from(text: string, encoding: string): unknown };
  Object.assign(handler, {
    onRequestStart: (request: Controller) => handler.onConnect((reason) => request.abort(reason)),
    onResponseStart(request: Controller, status: number, all: Record<string, string | string[]>, text = ""): void {
      const raw = Object.entries(all).flatMap(([name, value]) => [name, String(value)]);
      const encoded = raw.map((part) => bytes.from(part, "latin1"));
      if (handler.onHeaders(status, encoded, () => request.resume(), text) === false) request.pause();
    },
    onResponseData(request: Controller, chunk: Uint8Array): void {
      if (handler.onData(chunk) === false) request.pause();
    },
    onResponseEnd: () => handler.onComplete([]),
    onResponseError: (_: unknown, error: unknown) => handler.onError(error),
  });
}
