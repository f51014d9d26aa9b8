/** The clock, timeouts and abort signals. All times are in milliseconds. */

/** Aborts an attempt when its timeout expires, or when the caller's signal is aborted. */
export class AttemptTimer {
  /** Whether the node may have received any part of the request. */
  hasBegun = true;
  /** Whether the runtime may have sent the request twice. A failure then tells nothing about the first time. */
  mayBeResent = false;
  /** Is called when the attempt is aborted. This costs less than a listener on `signal`. */
  onAbort: ((reason: Error) => void) | undefined;
  readonly #controller = new AbortController();
  readonly #forget: () => void;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(timeout: number, caller: AbortSignal | undefined) {
    this.#forget = onAbort(caller, () => this.abort());
    this.renew(timeout);
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  renew(timeout: number): void {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.abort(), timeout);
  }

  hold(): void {
    clearTimeout(this.#timer);
  }

  end(): void {
    this.hold();
    this.#forget();
  }

  abort(): void {
    this.end();
    const reason = new Error("the attempt timed out");
    this.#controller.abort(reason);
    this.onAbort?.(reason);
  }
}

/**
 * The abort callbacks of each signal. All callbacks of a signal share one listener, because Node.js warns of a leak if
 * a signal has more than ten listeners.
 */
const endedBy = new WeakMap<AbortSignal, Set<() => void>>();

/** Calls `end` when the signal is aborted, unless the returned function was called before. */
export function onAbort(signal: AbortSignal | undefined, end: () => void): () => void {
  if (signal === undefined) return () => {};
  const ends = endedBy.get(signal) ?? new Set();
  if (!endedBy.has(signal)) {
    endedBy.set(signal, ends);
    signal.addEventListener("abort", () => {
      for (const one of ends) one();
    });
  }
  ends.add(end);
  return () => void ends.delete(end);
}

/** Returns the time of the monotonic clock. */
export function now(): number {
  return performance.now();
}

/** Waits for `pause`, or until its entry in `wakers` is called. Rejects as soon as `signal` is aborted. */
export async function sleep(pause: number, signal: AbortSignal | undefined, wakers?: Set<() => void>): Promise<void> {
  if (pause > 0 && signal?.aborted !== true) {
    await new Promise<void>((resolve) => {
      const end = (): void => {
        clearTimeout(timer);
        forget();
        wakers?.delete(end);
        resolve();
      };
      const timer = setTimeout(end, pause);
      const forget = onAbort(signal, end);
      wakers?.add(end);
    });
  }
  signal?.throwIfAborted();
}
