/** The errors with which a request to the cluster can fail. */

import type { Problem } from "./core.js";

/** The base class of the errors with which a request can fail. The subclass shows whether the request took effect. */
export class DistAgentError extends Error {
  // Each class spells out its name, because minifiers rename classes. The literal types of `name` in the subclasses
  // also let TypeScript distinguish the error types.
  override readonly name: string = "DistAgentError";
  /**
   * The machine-readable error code. It is one of the codes in the documentation of the HTTP interface, or one of the
   * client's own codes: `unreachable`, `connection_lost`, `limit_reached`, `hold_ended`, `no_token`,
   * `too_many_streams`, or `http_STATUS` (such as `http_502`) for a response that does not come from a node.
   */
  readonly code: string;
  /** The HTTP status of the last attempt, or `undefined` if that attempt got no response. */
  readonly status: number | undefined;

  /** @internal */
  constructor(problem: Pick<Problem, "code" | "message" | "status">) {
    super(`${problem.code}: ${problem.message}`);
    this.code = problem.code;
    this.status = problem.status;
  }
}

/**
 * The request did not take effect, and a retry would fail again. Fix the request or the agent's code.
 *
 * The code `forbidden` means that this client may not send the request: either its role is too low, it has no access to
 * the quota, or the agent does not allow the command from this client.
 *
 * The code `refused` means that the agent's method has returned an error. The same command may succeed once the agent's
 * state has changed. If you passed your own `key`, it remembers the refusal, so use a new one.
 */
export class Refused extends DistAgentError {
  override readonly name: "Refused" | "NotFound" | "PreconditionFailed" = "Refused";
  /**
   * With the code `refused`, the error that the method has returned, as parsed JSON. Otherwise `undefined`. A retry
   * also gets `undefined` if that error was above 4 KiB, or if the agent has forgotten its past.
   */
  readonly refusal: unknown;
  /** Whether the idempotency key has remembered this error from an earlier attempt. */
  readonly isRemembered: boolean;
  /** If a call of a transaction has failed, its agent as `QUOTA/MODULE/KEY`. No agent has changed then. */
  readonly agent: string | undefined;

  /** @internal */
  constructor(problem: Omit<Problem, "kind">) {
    super(problem);
    this.refusal = problem.refusal;
    this.isRemembered = problem.isRemembered === true;
    this.agent = problem.agent;
  }
}

/** The key, agent, keyspace, quota or module does not exist. `code` shows which of them is missing. */
export class NotFound extends Refused {
  override readonly name = "NotFound";
}

/** The write did not take effect, because its `ifMatch` or `ifNoneMatch` condition was not met. */
export class PreconditionFailed extends Refused {
  override readonly name = "PreconditionFailed";
}

/**
 * The request did not take effect, because no node accepted it in time. A read also fails with this error if it gets no
 * valid response. You can safely send the request again.
 */
export class NotHappened extends DistAgentError {
  override readonly name = "NotHappened";
  /**
   * How long to wait before a retry, in milliseconds, or `undefined` if the node specified no delay. After a permanent
   * failure, such as an untrusted certificate, the delay is an hour.
   */
  readonly retryAfter: number | undefined;

  /** @internal */
  constructor(problem: Problem) {
    super(problem);
    this.retryAfter = problem.retryAfter;
  }
}

/**
 * The command ran once, but its reply is lost, because the reply was too large for the nodes to keep for a retry. Use a
 * query to read the agent's new state.
 */
export class ReplyLost extends DistAgentError {
  override readonly name = "ReplyLost";
}

/**
 * The request may or may not have taken effect. Call `retry` to get its result. If the request has not run yet, `retry`
 * runs it.
 */
export class UnknownOutcome extends DistAgentError {
  override readonly name = "UnknownOutcome";
  /**
   * Sends the request again with the same idempotency key, so that it still runs only once. Resolves to the result that
   * the original call would have returned.
   *
   * You can retry until 4 minutes after the original call's deadline. If you passed a `key`, you can retry for the
   * `keep` time (by default a day) minus one minute, or for half of the `keep` time if that is longer. After that,
   * `retry` rejects with a `TypeError`, because the nodes may have forgotten the idempotency key.
   */
  readonly retry: (options?: CallOptions) => Promise<unknown>;
  /** How long to wait before you call `retry`, in milliseconds, or `undefined` if the node specified no delay. */
  readonly retryAfter: number | undefined;

  /** @internal */
  constructor(problem: Problem, retry: (options?: CallOptions) => Promise<unknown>) {
    super(problem);
    this.retry = retry;
    this.retryAfter = problem.retryAfter;
  }
}

/**
 * A limit of the budget has too few units left. Nothing was taken or reserved.
 *
 * If you passed your own `key`, the budget remembers this refusal under it. So try again with a new key.
 */
export class LimitReached extends DistAgentError {
  override readonly name = "LimitReached";
  /** The name of the limit. */
  readonly limit: string;
  /** How long to wait before you try again, in milliseconds, or `undefined` if waiting does not help. */
  readonly retryAfter: number | undefined;

  /** @internal */
  constructor(limit: string, retryAfter: number | undefined, hasKey: boolean) {
    const wait = retryAfter === undefined ? "waiting does not help" : `try again in ${retryAfter} milliseconds`;
    const advice = hasKey ? `${wait}. This \`key\` stays refused, so use a new one` : wait;
    const message = `the limit ${JSON.stringify(limit)} has too few units left: ${advice}`;
    super({ code: "limit_reached", message, status: 200 });
    [this.limit, this.retryAfter] = [limit, retryAfter];
  }
}

/**
 * A budget's hold is no longer open, or may have expired. You can still settle it.
 *
 * The hold may have expired if `reserve` or `extend` needed more than one attempt, and `duration` has passed since the
 * call began. If the hold is still open, it ends automatically, and its units are returned or charged as `atEnd`
 * specifies.
 */
export class HoldEnded extends DistAgentError {
  override readonly name = "HoldEnded";
  /** The name of the hold. */
  readonly hold: string;

  /** @internal */
  constructor(hold: string) {
    const advice = "reserve again if you still need its units";
    const message = `the hold ${JSON.stringify(hold)} has ended or may have ended: ${advice}`;
    super({ code: "hold_ended", message, status: 200 });
    this.hold = hold;
  }
}

/** The options that every call accepts. */
export interface CallOptions {
  /** The timeout of the whole call, including retries, in milliseconds. Defaults to the client's timeout. */
  readonly timeout?: number | undefined;
  /** Aborts the call, which then rejects with the signal's reason. A request that was already sent may still run. */
  readonly signal?: AbortSignal | undefined;
}

/** Converts a `Problem` into the public error of the matching class. */
export function errorOf(problem: Problem, retry: (options?: CallOptions) => Promise<unknown>): DistAgentError {
  switch (problem.kind) {
    case "unknown":
      return new UnknownOutcome(problem, retry);
    case "reply lost":
      return new ReplyLost(problem);
    case "not happened":
      return new NotHappened(problem);
    default:
      if (problem.status === 404) return new NotFound(problem);
      return problem.status === 412 ? new PreconditionFailed(problem) : new Refused(problem);
  }
}
