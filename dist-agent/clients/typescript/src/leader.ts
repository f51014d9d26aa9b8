/**
 * Searches for the leader's node among the client's addresses. The caller passes in the time, in milliseconds.
 *
 * A node that forwards a request names the leader in `X-Leader`. If many answers in a row name the same leader, a
 * *trial* begins: for a short time, calls start at the next address. After a success, the client stays there, as it
 * does after a failover. The search ends at a node that sends no hints. It never compares names with addresses, so it
 * also works through proxies.
 */

/** How many answers in a row must name the same leader. Calls that are spread over several leaders rarely do so. */
export const HINTS_BEFORE_TRIAL = 16;

/** How long a trial lasts. During this time, late answers from the previous address cannot draw the client back. */
const TRIAL_TIME = 4_000;

/** How long an address gets no trial after it was used. The pause doubles if the first attempt after it fails. */
const FIRST_TRIAL_PAUSE = 60_000;
const LONGEST_TRIAL_PAUSE = 3_600_000;

/** The state of the search. */
export class LeaderSearch {
  readonly #nodes: number;
  /** When each node was last used, and its pause. */
  readonly #used = new Map<number, { readonly at: number; readonly pause: number }>();
  #leader: string | undefined;
  #hints = 0;
  #trial = 0;
  #trialEnd = -Infinity;

  constructor(nodes: number) {
    this.#nodes = nodes;
  }

  /** Returns the node that is on trial. */
  trial(now: number): number | undefined {
    return now < this.#trialEnd ? this.#trial : undefined;
  }

  /** Records a successful answer. `leader` is its header `X-Leader`. */
  succeeded(node: number, leader: string | undefined, now: number): void {
    this.#used.set(node, { at: now, pause: FIRST_TRIAL_PAUSE });
    if ((this.trial(now) ?? node) !== node) return;
    const earlier = leader === this.#leader ? this.#hints : 0;
    [this.#leader, this.#hints] = [leader, leader === undefined ? 0 : earlier + 1];
    if (this.#hints < HINTS_BEFORE_TRIAL) return;
    this.#hints = 0;
    const others = Array.from({ length: this.#nodes - 1 }, (_, step) => (node + 1 + step) % this.#nodes);
    const next = others.find((other) => this.#isDue(other, now));
    if (next !== undefined) [this.#trial, this.#trialEnd] = [next, now + TRIAL_TIME];
  }

  /** Records an attempt with any other result. */
  failed(node: number, now: number): void {
    const pause = this.#used.get(node)?.pause ?? FIRST_TRIAL_PAUSE;
    this.#used.set(node, { at: now, pause: this.#isDue(node, now) ? Math.min(2 * pause, LONGEST_TRIAL_PAUSE) : pause });
    if (this.#trial === node) this.#trialEnd = -Infinity;
  }

  #isDue(node: number, now: number): boolean {
    const used = this.#used.get(node);
    return used === undefined || now >= used.at + used.pause;
  }
}
