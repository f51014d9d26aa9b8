/**
 * The retry policy, and the choice of idempotency keys. The caller passes in the time, the responses and random client
 * names, so this module uses no clock, network or randomness.
 *
 * A *call* is one request with all its attempts. A *write* is a request that may change state: a command, a put or a
 * delete. All attempts of a write have the same idempotency key.
 *
 * | result of an attempt                   | meaning         | next step                                         |
 * |----------------------------------------|-----------------|---------------------------------------------------|
 * | 2xx                                    | success         | return the response                               |
 * | a node's 503, or no connection         | no effect       | try the next node                                 |
 * | 5xx not listed here, broken connection | outcome unknown | try the next node                                 |
 * | 429 `overloaded`                       | no effect       | try the next node                                 |
 * | any other 429                          | no effect       | retry on the same node after its `retry_after_ms` |
 * | 401, if the token can be renewed       | no effect       | retry with a new token                            |
 * | other 4xx, 3xx, or 500 `agent_failed`  | final           | fail                                              |
 *
 * A *round* is one attempt on each node. Within a round, the client tries the next node immediately. After each round,
 * it backs off. At the deadline, a write fails with `UnknownOutcome` if the outcome of any attempt is unknown. Any
 * other call fails with `NotHappened`. For a request that ends an agent, 404 `agent_not_found` counts as a success.
 *
 * An erase is *keyless*: it has no idempotency key, so a second attempt could erase an agent that was created after the
 * first one. Each attempt therefore gets all the time that is left, and the first unknown outcome ends the call.
 *
 * If a reused connection breaks, a browser sends the request again, and the page sees only the second response. So in a
 * browser, a refusal whose cause may have arisen in between does not prove that a write had no effect. The same
 * holds in Deno, and in Bun except for POST.
 *
 * A generated idempotency key has a random client name, and a serial number that increases with each write. A serial is
 * *open* until the outcome of its write is known. Two further digits give the distance to the oldest open serial, so
 * that agents can drop the replies before that one.
 *
 * All times are in milliseconds.
 */

import { parse } from "./json.js";
import { LeaderSearch } from "./leader.js";

/**
 * The maximum number of serials from a name's oldest open serial to its newest serial, inclusive. Nodes remember only
 * the 64 highest serials of each name.
 */
export const WINDOW = 64;

/** The maximum number of client names to reuse. If a runtime drops a call, its name never has room again. */
const MAX_LANES = 4_096;

/** The backoff after the first round. It doubles with each round, up to `LONGEST_PAUSE`. */
const FIRST_PAUSE = 25;
const LONGEST_PAUSE = 1_000;

/**
 * The timeout of the first attempt. A short first timeout lets the call move on from a node that hangs. The timeout
 * doubles after each attempt with an unknown outcome, so that retries do not pile up on slow nodes.
 */
const FIRST_ATTEMPT_TIMEOUT = 4_000;

/** The maximum timeout for reconnecting a stream. After many failures, a silent node would otherwise stall it. */
const LONGEST_RECONNECT = 32_000;

/**
 * If the first attempt would use all of a call's time, it gets only half, so that another node can be tried. But it
 * gets at least this time, because a healthy node may need it.
 */
const SHORTEST_FIRST_ATTEMPT = 1_000;

/**
 * Reads that may be old move to another node after this many of them were aborted in a row. One abort is weak evidence,
 * and the other node may have older values.
 */
const ABORTS_BEFORE_MOVE = 2;

/**
 * The maximum margin by which the node's timeout is shorter than the attempt's timeout. The margin lets the node's
 * response arrive in time. It is `min(timeout / 10, LONGEST_RESERVE)`.
 */
const LONGEST_RESERVE = 200;

/** The minimum time for a retry. If less time would be left until the deadline, the call fails instead. */
const SHORTEST_TRY = 10;

/** If a retry had less than this time, its timeout says little. The call then fails with the previous error. */
const SHORT_TRY = 200;

/**
 * After a limit has refused a call, a retry needs `REFUSAL_MARGIN * the duration of that attempt`, but at most
 * `FIRST_ATTEMPT_TIMEOUT`. With less time, the retry could turn a clear refusal into an unknown outcome.
 */
const REFUSAL_MARGIN = 2;

/** The maximum request timeout that a node accepts. */
export const MAX_TIMEOUT = 3_600_000;

/** The retry delay after a permanent failure, such as an untrusted certificate. No call lasts longer. */
const PERMANENT_RETRY_AFTER = MAX_TIMEOUT;

/** The HTTP response to an attempt. */
export interface Answer {
  readonly status: number;
  readonly body: Uint8Array;
  readonly etag?: string | null;
  /** The header `X-Leader`. */
  readonly leader?: string | undefined;
  /** Where to retry after a 401, if the client can get a new token. */
  readonly withNewToken?: "here" | "elsewhere";
}

/** The result of an attempt that got no response. */
export interface Lost {
  readonly reason: string;
  /** The error code, if the client itself has held the request back. */
  readonly code?: "no_token" | "too_many_streams";
  /** Whether the node may have received the request. */
  readonly wasSent: boolean;
  /** Whether a retry within this call would fail in the same way, for instance because of an untrusted certificate. */
  readonly isPermanent?: boolean;
}

/** The plan for one attempt. `node` is the index of the node to send the request to. */
export interface Send {
  readonly node: number;
  /** How long to wait before the attempt. */
  readonly pause: number;
  /** The timeout of the attempt. */
  readonly timeout: number;
  /** The timeout to send to the node in `X-Timeout-Ms`. It is slightly shorter than `timeout`. */
  readonly nodeTimeout: number;
}

/**
 * Whether a failed request took effect.
 *
 * - "refused": the request did not take effect, and a retry would fail again.
 * - "not happened": the request did not take effect, but a retry may succeed.
 * - "unknown": the request may or may not have taken effect.
 * - "reply lost": the request took effect, but its reply is lost.
 */
export type Kind = "refused" | "not happened" | "unknown" | "reply lost";

/** Why a call or an attempt failed. */
export interface Problem {
  readonly kind: Kind;
  readonly code: string;
  readonly message: string;
  readonly status?: number;
  /** Whether a node or a proxy has refused a token because it has expired. */
  readonly hasTokenExpired?: true;
  /** How long to wait before a retry. Set if the node specified a delay, or if the failure is permanent. */
  readonly retryAfter?: number | undefined;
  /** With the code `refused`, the error that the agent's method has returned. */
  readonly refusal?: unknown;
  /** Whether the idempotency key has remembered this refusal or failure. */
  readonly isRemembered?: true;
  /** The agent at which a transaction has failed. */
  readonly agent?: string;
}

/** The next step of a call: another attempt, the successful response, or the final error. */
export type Step = { readonly send: Send } | { readonly answer: Answer } | { readonly problem: Problem };

/**
 * Where to retry a failed attempt, if at all.
 *
 * - "elsewhere": retry on the next node.
 * - "here": retry on the same node.
 * - "nowhere": do not retry. If an earlier attempt may have taken effect, the call's outcome is unknown.
 * - "settled": do not retry. The response also covers earlier attempts, because nodes store it under the idempotency
 *   key.
 */
type Next = "elsewhere" | "here" | "nowhere" | "settled";

/** The error codes of a 503 with which a node reports that it did not run the request. */
const NOT_RUN_CODES = new Set(["no_leader", "not_ready", "other_version", "not_run", "index_building"]);

/** Classifies a failed attempt according to the table at the top of this file. */
function classify(got: Answer | Lost): [Problem, Next] {
  if ("reason" in got) {
    const { reason: message, code = "unreachable", isPermanent } = got;
    if (got.wasSent) return [{ kind: "unknown", code: "connection_lost", message }, "elsewhere"];
    const retryAfter = isPermanent ? PERMANENT_RETRY_AFTER : undefined;
    return [{ kind: "not happened", code, message, retryAfter }, "elsewhere"];
  }
  const { status } = got;
  const error = readError(got);
  const { code } = error;
  const problem = (kind: Kind): Problem => ({ kind, status, ...error });
  // Trust a 503 only if it has a node's own error code. A proxy may return 503 although the request ran.
  if (status === 503 && NOT_RUN_CODES.has(code)) return [problem("not happened"), "elsewhere"];
  if (got.withNewToken !== undefined) return [problem("not happened"), got.withNewToken];
  if (code === "agent_failed" || error.isRemembered === true) return [problem("refused"), "settled"];
  if (status >= 500) return [problem("unknown"), "elsewhere"];
  if (status === 429) return [problem("not happened"), code === "overloaded" ? "elsewhere" : "here"];
  if (code === "refused") return [problem("refused"), "settled"];
  if (code === "already_done") return [problem("reply lost"), "settled"];
  if (code === "serial_too_old") return [problem("unknown"), "settled"];
  if (status === 412) return [problem("refused"), "settled"];
  return [problem("refused"), "nowhere"];
}

/** Whether a node that refuses a request in this way may have run the same request a moment earlier. */
function mayFollowSuccess({ kind, status, hasTokenExpired }: Problem): boolean {
  return status !== undefined && (kind === "not happened" || hasTokenExpired === true);
}

/**
 * Parses the code, the message and the retry delay of an error response. If the response does not come from a node, the
 * code is `http_STATUS`, and the message quotes the start of the body.
 */
export function readError({ status, body }: Answer): Omit<Problem, "kind" | "status"> {
  const text = new TextDecoder().decode(body);
  try {
    const fields = JSON.parse(text) as Record<string, unknown>;
    const { error: code, message, detail, retry_after_ms: retryAfter } = fields;
    if (typeof code === "string" && typeof message === "string") {
      // Unlike `JSON.parse`, `parse` keeps all digits of large integers.
      const refusal = code === "refused" ? { refusal: (parse(text) as Problem).refusal } : undefined;
      const agent = typeof fields["agent"] === "string" ? { agent: fields["agent"] } : undefined;
      if (fields["remembered"] === true) return { code, message, ...refusal, ...agent, isRemembered: true };
      if (refusal !== undefined || agent !== undefined) return { code, message, ...refusal, ...agent };
      if (detail === "token_expired" || isExpiredAtProxy(status, code, message)) {
        return { code, message, hasTokenExpired: true };
      }
      return typeof retryAfter === "number" ? { code, message, retryAfter } : { code, message };
    }
  } catch {
    // The body is not a node's error. The return below handles this case.
  }
  const message = `status ${status} is not from a node: ${text.slice(0, 200).trim()}`;
  const error = { code: `http_${status}`, message };
  return isExpiredAtProxy(status, error.code, message) ? { ...error, hasTokenExpired: true } : error;
}

/** Whether a proxy has refused an expired token. Unlike a node, a proxy reports that only in its text. */
function isExpiredAtProxy(status: number, code: string, message: string): boolean {
  return status === 401 && code !== "unauthenticated" && message.includes("expired");
}

/** Returns the timeout to send to the node for an attempt with this timeout. */
export function nodeTimeoutOf(timeout: number): number {
  return Math.max(1, Math.floor(timeout - Math.min(timeout / 10, LONGEST_RESERVE)));
}

/** The retry state of one request. The request is retried, round after round, until its deadline. */
export class Call {
  node: number;
  readonly #nodes: number;
  readonly #changes: boolean;
  readonly #endsAgent: boolean;
  readonly #isKeyless: boolean;
  readonly #isResentByRuntime: boolean;
  /** Whether a refusal may have been the response to a write that the runtime had sent twice. */
  #mayBeResent = false;
  /** Where to continue if the node on trial fails, or refuses: it may have other tokens or modules. */
  #fallback: number | undefined;
  #deadline: number;
  #attemptBegan = 0;
  #mayHaveHappened: boolean;
  #attemptTimeout = FIRST_ATTEMPT_TIMEOUT;
  #roundPause = FIRST_PAUSE;
  #asked = 0;
  /** The pause after this round: the minimum of `retryAfter || #roundPause` over the round's failed attempts. */
  #shortestPause = Infinity;
  /** The latest error in which a node specified a retry delay, and the time at which this delay ends. */
  #delay: { readonly problem: Problem; readonly end: number } | undefined;
  /** The error to report at a search's deadline. The last attempt is short, so it often only times out. */
  #indexBuilding: Problem | undefined;
  /** The latest error that may be temporary. */
  #previous: Problem | undefined;

  constructor(options: {
    nodes: number;
    first: number;
    trial?: number | undefined;
    deadline: number;
    changes: boolean;
    mayHaveHappened?: boolean;
    endsAgent?: boolean | undefined;
    isKeyless?: boolean | undefined;
    isResentByRuntime?: boolean;
  }) {
    this.node = options.trial ?? options.first;
    this.#fallback = this.node === options.first ? undefined : options.first;
    this.#nodes = options.nodes;
    this.#deadline = options.deadline;
    this.#changes = options.changes;
    this.#mayHaveHappened = options.mayHaveHappened ?? false;
    this.#endsAgent = options.endsAgent ?? false;
    this.#isKeyless = options.isKeyless ?? false;
    this.#isResentByRuntime = options.isResentByRuntime ?? false;
    if (this.#isKeyless) this.#attemptTimeout = MAX_TIMEOUT;
  }

  /** When the call must end. */
  get deadline(): number {
    return this.#deadline;
  }

  /** Returns the first attempt. */
  begin(now: number): Step {
    const left = this.#deadline - now;
    if (this.#nodes === 1 || this.#isKeyless || left > FIRST_ATTEMPT_TIMEOUT) return this.#send(now, 0);
    return this.#send(now, 0, Math.max(left / 2, SHORTEST_FIRST_ATTEMPT));
  }

  /** Takes the result of an attempt, and returns the next step. */
  after(now: number, got: Answer | Lost): Step {
    if ("status" in got && got.status >= 200 && got.status < 300) return { answer: got };
    const [problem, next] = classify(got);
    const isMissing = problem.status === 404 && problem.code === "agent_not_found";
    if (this.#endsAgent && isMissing && "status" in got) return { answer: got };
    if (next === "settled") return this.#end(problem, false);
    this.#mayBeResent ||= this.#isResentByRuntime && this.#changes && mayFollowSuccess(problem);
    // If a request is malformed, the runtime's first copy was malformed too.
    const isInDoubt = this.#mayBeResent && problem.status !== 400;
    if (next === "nowhere" && this.#fallback === undefined) {
      return this.#end(problem, this.#mayHaveHappened || isInDoubt);
    }
    if (problem.kind === "unknown") {
      this.#mayHaveHappened ||= this.#changes;
      if (this.#isKeyless) return this.#end(problem, true);
      const longest = this.#deadline === Infinity ? LONGEST_RECONNECT : MAX_TIMEOUT;
      this.#attemptTimeout = Math.min(this.#attemptTimeout * 2, longest);
    }
    // Without a minimum pause, streams that end right after their first event would cause a busy loop.
    const pause = Math.max(this.#chooseNode(problem, next), this.#deadline === Infinity ? FIRST_PAUSE : 0);
    if (problem.status !== undefined && problem.retryAfter) this.#delay = { problem, end: now + problem.retryAfter };
    if (problem.code === "index_building") this.#indexBuilding = problem;
    const isRefused = (next === "here" || (this.#isKeyless && problem.status === 429)) && !this.#mayHaveHappened;
    const needed = isRefused ? Math.min(REFUSAL_MARGIN * (now - this.#attemptBegan), FIRST_ATTEMPT_TIMEOUT) : 0;
    const isOver = now + pause + Math.max(needed, SHORTEST_TRY) >= this.#deadline;
    const isCutShort = now + SHORTEST_TRY >= this.#deadline && this.#attemptBegan + SHORT_TRY > this.#deadline;
    const last = !("status" in got) && got.code === undefined && isCutShort ? (this.#previous ?? problem) : problem;
    if (problem.kind !== "refused") this.#previous = problem;
    if (!isOver) return this.#send(now, pause);
    return this.#end(this.#indexBuilding ?? this.#withDelay(now, last), this.#mayHaveHappened || isInDoubt);
  }

  /**
   * Records that a stream has delivered an event. Removes the deadline, so that the call reconnects indefinitely, and
   * resets the backoff and the attempt timeout.
   */
  streamStarted(): void {
    this.#deadline = Infinity;
    [this.#attemptTimeout, this.#roundPause] = [FIRST_ATTEMPT_TIMEOUT, FIRST_PAUSE];
    this.#startRound();
  }

  #startRound(): void {
    [this.#asked, this.#shortestPause] = [0, Infinity];
  }

  /** Chooses the node for the next attempt, and returns the pause before that attempt. */
  #chooseNode(problem: Problem, next: "elsewhere" | "here" | "nowhere"): number {
    const fallback = this.#fallback;
    this.#fallback = undefined;
    if (next === "here") {
      this.#startRound();
      // After a 401, the next attempt waits for a new token instead.
      return problem.status === 401 ? 0 : problem.retryAfter || LONGEST_PAUSE;
    }
    if (fallback !== undefined) {
      this.node = fallback;
      return 0;
    }
    this.node = (this.node + 1) % this.#nodes;
    this.#asked += 1;
    this.#shortestPause = Math.min(this.#shortestPause, problem.retryAfter || this.#roundPause);
    if (this.#asked < this.#nodes) return 0;
    const pause = this.#shortestPause;
    this.#roundPause = Math.min(this.#roundPause * 2, LONGEST_PAUSE);
    this.#startRound();
    return pause;
  }

  /**
   * Returns the error to report at the deadline. If the last error has no retry delay, but an earlier delay has not
   * ended yet, returns the earlier error. Without this, the error from one unreachable node could hide that another
   * node has asked for a delay of hours.
   */
  #withDelay(now: number, last: Problem): Problem {
    if (last.retryAfter || this.#delay === undefined) return last;
    const { problem, end } = this.#delay;
    return end > now ? { ...problem, retryAfter: Math.ceil(end - now) } : last;
  }

  #send(now: number, pause: number, longest = this.#attemptTimeout): Step {
    this.#attemptBegan = now + pause;
    const timeout = Math.min(this.#deadline - now - pause, longest);
    const nodeTimeout = nodeTimeoutOf(timeout);
    return { send: { node: this.node, pause, timeout, nodeTimeout } };
  }

  #end(problem: Problem, isUnknown: boolean): Step {
    if (isUnknown || (problem.kind === "unknown" && this.#changes)) {
      const message = `the request may or may not have happened; last error: ${problem.code}: ${problem.message}`;
      return { problem: { ...problem, kind: "unknown", code: "unknown_outcome", message } };
    }
    return { problem: problem.kind === "unknown" ? { ...problem, kind: "not happened" } : problem };
  }
}

/**
 * One client name with its sliding window of serials. The lane is *stuck* if its window is full and its oldest open
 * serial is abandoned. A stuck lane is never used again.
 */
class Lane {
  next = 1;
  readonly open = new Set<number>();
  readonly abandoned = new Set<number>();

  constructor(readonly name: string) {}

  /** The oldest open serial. Serials are opened in ascending order, and a `Set` keeps the order of insertion. */
  get oldest(): number | undefined {
    return this.open.values().next().value;
  }

  get hasRoom(): boolean {
    return this.next - (this.oldest ?? this.next) < WINDOW;
  }

  get isStuck(): boolean {
    return !this.hasRoom && this.abandoned.has(this.oldest ?? 0);
  }
}

/** The generated idempotency key of one write. */
export class Serial {
  readonly key: string;
  /** Whether a cleanup sends the write again if its call is aborted. */
  isResumed = false;

  constructor(
    readonly lane: Lane,
    readonly number: number,
  ) {
    this.key = `_auto7_${lane.name}:${100 * number + number - (lane.oldest ?? number)}`;
  }

  /** Closes the serial. Call this when the outcome of the write is known. */
  close(): void {
    this.lane.open.delete(this.number);
    this.lane.abandoned.delete(this.number);
  }

  /**
   * Closes the serial of a cancelled call. An abandoned serial stays open, because the caller still has an earlier
   * `UnknownOutcome` and may call its `retry`.
   */
  interrupt(): void {
    if (this.isResumed && this.lane.open.has(this.number)) this.abandon();
    else if (!this.lane.abandoned.has(this.number)) this.close();
  }

  /**
   * Marks the serial as abandoned: its call has ended with `UnknownOutcome`. The serial stays open, because the caller
   * may retry the write later.
   */
  abandon(): void {
    this.lane.abandoned.add(this.number);
  }
}

/**
 * Generates the idempotency keys of writes. Uses as few client names as possible, because an agent remembers only a
 * limited number of names. Adds a name only if every existing name would otherwise push an open serial out of its
 * window.
 */
export class Names {
  readonly #newName: () => string;
  #lanes: Lane[] = [];
  #latest: Lane | undefined;

  constructor(newName: () => string) {
    this.#newName = newName;
  }

  /** Returns the idempotency key for a new write. */
  take(): Serial {
    let lane = this.#latest;
    if (!lane?.hasRoom) {
      this.#lanes = this.#lanes.filter((one) => !one.isStuck).slice(-MAX_LANES);
      lane = this.#lanes.find((one) => one.hasRoom);
    }
    if (lane === undefined) {
      lane = new Lane(this.#newName());
      this.#lanes.push(lane);
    }
    this.#latest = lane;
    const serial = new Serial(lane, lane.next);
    lane.open.add(lane.next);
    lane.next += 1;
    return serial;
  }
}

/**
 * Chooses the node at which each call begins. Reads that may be old stay with a node of their own, because another node
 * could return an older value.
 */
export class FirstNodes {
  readonly #nodes: number;
  readonly #search: LeaderSearch;
  #usual = 0;
  #forOldReads: number | undefined;
  #aborts = 0;

  constructor(nodes: number) {
    this.#nodes = nodes;
    this.#search = new LeaderSearch(nodes);
  }

  /** Returns the node at which a call's first round begins. */
  choose(mayBeOld: boolean): number {
    return (mayBeOld ? this.#forOldReads : undefined) ?? this.#usual;
  }

  /** Returns the node that is on trial, if a call with this timeout can afford that the node hangs. */
  trial(timeout: number, now: number): number | undefined {
    return timeout >= 2 * FIRST_ATTEMPT_TIMEOUT ? this.#search.trial(now) : undefined;
  }

  /** Records the result of an attempt. `undefined` stands for an attempt that was aborted. */
  after(node: number, mayBeOld: boolean, got: Answer | Lost | undefined, now: number): void {
    const answer = got !== undefined && "status" in got ? got : undefined;
    const status = answer?.status ?? 0;
    if ((status >= 200 && status < 300) || (mayBeOld && status === 404)) {
      if (mayBeOld) {
        [this.#forOldReads, this.#aborts] = [node, 0];
      } else {
        this.#usual = node;
        this.#search.succeeded(node, answer?.leader, now);
      }
      return;
    }
    this.#search.failed(node, now);
    if (got === undefined || classify(got)[1] === "elsewhere") {
      const next = (node + 1) % this.#nodes;
      if (this.#usual === node) this.#usual = next;
      if (!mayBeOld || this.#forOldReads !== node) return;
      this.#aborts += 1;
      if (got !== undefined || this.#aborts >= ABORTS_BEFORE_MOVE) [this.#forOldReads, this.#aborts] = [next, 0];
    }
  }
}
