/**
 * Gets a client's token from the application's function, and replaces the token when a node refuses it.
 *
 * The client never reads a token's expiry, because the clock of an end user's device may be wrong. Only calls that wait
 * for a token start the function, so an idle client has no timer. All times are in milliseconds.
 */

import { checkedToken } from "./checks.js";
import { readError, type Answer, type Lost } from "./core.js";
import { ENDS_WITH_REQUEST } from "./runtime.js";
import { now, sleep } from "./timers.js";

/** The minimum time between two calls of the function. It doubles with each call, until a node accepts a token. */
const FIRST_PAUSE = 250;

/** The limit of that time. If the function hangs, it is also called again after this time. */
const LONGEST_PAUSE = 5_000;

/** How often a call in a Worker checks for a new token. It cannot be woken by the call of another request. */
const POLL_PAUSE = 5;

/**
 * If the nodes refuse this many new tokens in a row, the refusal is final. Fewer refusals may be temporary: the
 * function may have a cache, or a node may not have loaded a new key yet.
 */
const MAX_REFUSED_TOKENS = 5;

/** One result of the function. */
export interface Token {
  readonly text: string;
  /** How many tokens directly before this one no node has accepted. */
  readonly refusedBefore: number;
  /** The indexes of the nodes that have accepted this token. */
  readonly acceptedBy: Set<number>;
}

/** The token of one client, which all its calls share. */
export class TokenSource {
  /** The token to send. */
  latest: Token | undefined;
  readonly #get: (() => string | Promise<string>) | undefined;
  /** Why there is no usable token, or `undefined` if requests can be sent. */
  #obstacle: string | undefined;
  #calledAt = -Infinity;
  #isRunning = false;
  /** How often the function was called since a node has last accepted a token. */
  #calls = 0;
  /** Wake the waiting calls when the function ends. */
  readonly #wakers = new Set<() => void>();

  constructor(given: string | (() => string | Promise<string>) | undefined) {
    if (given instanceof Promise) throw new TypeError("`token` is a promise: await it, or pass the function itself");
    if (typeof given === "function") [this.#get, this.#obstacle] = [given, "the function `token` has not returned"];
    else if (given !== undefined) this.#use(given);
  }

  /** Waits until requests can be sent. If the deadline comes first, returns the result of the unsent attempt. */
  async wait(deadline: number, signal: AbortSignal | undefined): Promise<Lost | undefined> {
    while (this.#get !== undefined && this.#obstacle !== undefined) {
      if (now() >= this.#nextCall) void this.#call(this.#get);
      const reason = this.#obstacle;
      const pause = Math.ceil(Math.min(deadline, this.#nextCall) - now());
      await (ENDS_WITH_REQUEST ? sleep(Math.min(pause, POLL_PAUSE), signal) : sleep(pause, signal, this.#wakers));
      if (now() >= deadline) return { code: "no_token", reason, wasSent: false };
    }
    return undefined;
  }

  /** Records that a node has accepted a token. */
  accept(token: Token | undefined, node: number): void {
    token?.acceptedBy.add(node);
    if (token === this.latest) this.#calls = 0;
  }

  /** Records a node's response to a request with this token. Marks a refusal if a new token may help. */
  after(token: Token | undefined, node: number, answer: Answer): Answer {
    // An overloaded node or a proxy may respond without checking the token.
    if (token === undefined || this.#get === undefined || answer.status === 429 || answer.status >= 500) return answer;
    if (answer.status !== 401) {
      this.accept(token, node);
      return answer;
    }
    if (token === this.latest) {
      this.#obstacle ??= `the function \`token\` has not replaced a refused token (${readError(answer).message})`;
    }
    if (refusedUpTo(token) >= MAX_REFUSED_TOKENS) return answer;
    return { ...answer, withNewToken: token.acceptedBy.has(node) ? "here" : "elsewhere" };
  }

  get #nextCall(): number {
    // In a Worker, the function may have been dropped with the request that called it.
    const isAwaited = this.#isRunning && !ENDS_WITH_REQUEST;
    const pause = isAwaited ? LONGEST_PAUSE : FIRST_PAUSE * 2 ** Math.max(0, this.#calls - 1);
    return this.#calledAt + Math.min(pause, LONGEST_PAUSE);
  }

  async #call(get: () => string | Promise<string>): Promise<void> {
    const began = now();
    [this.#calledAt, this.#isRunning] = [began, true];
    this.#calls += 1;
    try {
      const text: unknown = await get();
      if (typeof text !== "string") throw new TypeError(`its result has type ${typeof text}, but must be a string`);
      // Use a late result too. Otherwise a function that is always slow would never succeed.
      if (this.#obstacle !== undefined) this.#use(text);
    } catch (error) {
      this.#obstacle &&= `the function \`token\` has failed: ${String(error)}`;
    }
    if (this.#calledAt === began) this.#isRunning = false;
    for (const wake of this.#wakers) wake();
  }

  #use(text: string): void {
    this.latest = { text: checkedToken(text), refusedBefore: refusedUpTo(this.latest), acceptedBy: new Set() };
    this.#obstacle = undefined;
  }
}

/** Returns how many tokens in a row, up to and including this one, no node has accepted. */
function refusedUpTo(token: Token | undefined): number {
  return token === undefined || token.acceptedBy.size > 0 ? 0 : token.refusedBefore + 1;
}
