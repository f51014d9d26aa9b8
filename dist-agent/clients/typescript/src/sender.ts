/** The part of the client that batches and budgets use. */

import type { Answer as NodeAnswer, Call, Lost, Send, Serial, Step } from "./core.js";
import type { CallOptions } from "./errors.js";
import type { Request } from "./requests.js";

/**
 * A request with its idempotency key. If the outcome is unknown, this object outlives the call, so that
 * `UnknownOutcome.retry` can send the request again.
 */
export interface Sending<T> {
  readonly request: Request<T>;
  readonly serial: Serial | undefined;
  /** When the first call started, by the wall clock. This clock keeps running while the machine is suspended. */
  readonly wallStart: number;
  /** When the first call started, by the monotonic clock. This clock is never set back. */
  readonly monotonicStart: number;
  /** How long the nodes remember the idempotency key. */
  readonly kept: number;
  /**
   * Whether the caller has already got `UnknownOutcome` for this request. If so, the outcome stays unknown until a node
   * returns the result for this idempotency key.
   */
  mayHaveHappened: boolean;
  /** Whether the outcome of the request is known. */
  isFinished: boolean;
  /**
   * The successful response, if there was one. A later `retry` uses this response and sends nothing, because the nodes
   * may forget a generated idempotency key once its request has finished. This matters if the cleanup of a budget's
   * hold has sent the request again before the caller calls `retry`.
   */
  answer?: NodeAnswer;
  /** The error that has finished the request, if there was one. A later `retry` throws it again. */
  refusal?: unknown;
  /** The number of attempts so far, including those of `retry`. */
  attempts: number;
}

/** Sends requests. `Client` has these methods, but hides them from its users. */
export interface Sender {
  run<T>(request: Request<T>, options: CallOptions): Promise<T>;
  prepare<T>(request: Request<T>, options: CallOptions): Sending<T>;
  runAgain<T>(sending: Sending<T>, options: CallOptions): Promise<T>;
  callOf(sending: Sending<unknown>, options: CallOptions, kind?: { isOrdered?: boolean }): Call;
  attempt(sending: Sending<unknown>, send: Send, signal: AbortSignal | undefined): Promise<NodeAnswer | Lost>;
  settle<T>(sending: Sending<T>, call: Call, step: Exclude<Step, { send: Send }>): T;
  timeoutOf(options: CallOptions): number;
}
