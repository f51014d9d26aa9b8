/**
 * Limits the requests to one node, and combines concurrent commands into batches.
 *
 * Each attempt of a call enters the gate of its node as a *ticket*. A *flight* is one HTTP request, for one ticket or
 * for a batch of them. A ticket gets the result that it would have got alone, so each call keeps its own retry state.
 *
 * ```text
 * pass --> queued --> in a flight --> result
 *   |        |  ^          |
 *   |        |  +----------+  the node has refused the batch as a whole
 *   |        +--> not sent:   the ticket has waited too long, or the node has stopped answering
 *   +-----------> not sent:   the node was unreachable a moment ago
 * ```
 *
 * Tickets wait in *lanes*, which take turns. The commands of a quota have separate lanes for first attempts and for
 * retries, so that a command that keeps failing slowly does not delay new commands. All other tickets share one lane.
 *
 * All times are in milliseconds.
 */

import { answersOf, isExact, itemOf, KEY_BYTES } from "./batch.js";
import type { Host } from "./browser.js";
import { nodeTimeoutOf, type Answer, type FirstNodes, type Lost, type Send } from "./core.js";
import * as requests from "./requests.js";
import type { Sending } from "./sender.js";
import { now, onAbort } from "./timers.js";

/** The maximum number of open requests to one node. Streams do not count. */
const MAX_OPEN_REQUESTS = 64;

/** The maximum number of recent requests in a lane of commands. Further commands wait, and then share a request. */
const MAX_RECENT_REQUESTS = 4;

/**
 * How long a request counts as recent, unless it succeeds earlier. So a slow request delays other commands by at most
 * this time, and requests that fail immediately cannot follow each other without a pause.
 */
const RECENT = 50;

/** The maximum number of commands in one batch. */
const MAX_BATCH_COMMANDS = 256;

/** A lane of commands starts no request while this many of its commands are in flight. */
const MAX_OPEN_COMMANDS = 1_024;

/** A larger command is sent alone, because a batch would save little. */
const MAX_BATCHED_BYTES = 64 << 10;

/** The time between two attempts to connect to an unreachable node. */
const PROBE_PAUSE = 100;

/**
 * A ticket that has waited is sent only if it has twice the duration of the latest successful request left, or this
 * time. Otherwise, a long queue would send each call just before its deadline, and all outcomes would be unknown.
 */
const MAX_NEEDED_TIME = 1_000;

const WAITED: Lost = {
  reason: "the call has waited too long behind this client's other requests to the node",
  wasSent: false,
};

/** The lane of the tickets that are sent alone. */
const ALONE = "";

type Result = Answer | Lost;

/** Sends one request. Rejects only if the signal is aborted. */
type Transmit = (sending: Sending<unknown>, send: Send, signal: AbortSignal | undefined) => Promise<Result>;

/** One attempt of a call. */
class Ticket {
  readonly enteredAt = now();
  /** An upper bound for the bytes that a command takes in a batch. */
  readonly size: number;
  lane = ALONE;
  isDone = false;
  /** Ends the waiting in the queue. */
  timer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    readonly sending: Sending<unknown>,
    readonly send: Send,
    readonly deadline: number,
    readonly signal: AbortSignal | undefined,
    readonly resolve: (result: Result) => void,
    readonly reject: (error: unknown) => void,
  ) {
    const { request, attempts } = sending;
    // One UTF-16 code unit takes up to three bytes.
    this.size = 3 * (request.body?.length ?? 0) + 2 * request.path.length + KEY_BYTES;
    // The header `X-Exact-Integers` applies to a whole request, so commands that need it have lanes of their own.
    if (request.isCommand && this.size <= MAX_BATCHED_BYTES) {
      this.lane = `${requests.agentOf(request).quota} ${attempts > 0} ${isExact(request)}`;
    }
  }

  timeoutAt(time: number): number {
    return Math.min(this.send.timeout, this.deadline - time);
  }
}

/** One HTTP request. */
interface Flight {
  readonly tickets: readonly [Ticket, ...Ticket[]];
  readonly lane: string;
  readonly began: number;
  isOpen: boolean;
}

/**
 * The tickets and flights of one node.
 *
 * @internal
 */
export class Gate {
  readonly #first: FirstNodes;
  readonly #transmit: Transmit;
  readonly #host: Host | undefined;
  /** The queues that have tickets, in the order of their next turns. */
  readonly #lanes = new Map<string, Set<Ticket>>();
  /** The flights that are open or recent. */
  #flights: Flight[] = [];
  #turnTimer: ReturnType<typeof setTimeout> | undefined;
  #unreachable: Lost | undefined;
  #probeAt = -Infinity;
  #answeredAt = -Infinity;
  #neededTime = 0;

  constructor(first: FirstNodes, transmit: Transmit, host: Host | undefined) {
    [this.#first, this.#transmit, this.#host] = [first, transmit, host];
  }

  /**
   * Waits for the turn of an attempt, and returns its result. If the signal is aborted, the other tickets of the batch
   * still get their results.
   */
  async pass(sending: Sending<unknown>, send: Send, deadline: number, signal?: AbortSignal): Promise<Result> {
    signal?.throwIfAborted();
    if (this.#unreachable !== undefined) {
      if (now() < this.#probeAt) return this.#unreachable;
      this.#probeAt = now() + PROBE_PAUSE;
    }
    let forget: (() => void) | undefined;
    try {
      return await new Promise<Result>((resolve, reject) => {
        const ticket = new Ticket(sending, send, deadline, signal, resolve, reject);
        forget = onAbort(signal, () => this.#fail(ticket, signal?.reason));
        const isFirst = !this.#lanes.has(ticket.lane);
        this.#queue(ticket);
        if (isFirst) this.#dispatch();
      });
    } finally {
      forget?.();
    }
  }

  /** Starts flights until all requests are in use, or all lanes must wait. */
  #dispatch(): void {
    clearTimeout(this.#turnTimer);
    const time = now();
    this.#flights = this.#flights.filter(({ isOpen, began }) => isOpen || time < began + RECENT);
    // A request that times out in a browser's own queue has an unknown outcome. So let the tickets wait here.
    const most = Math.min(MAX_OPEN_REQUESTS, this.#host?.freeSlots ?? Infinity);
    let room = most - this.#flights.filter(({ isOpen }) => isOpen).length;
    let nextTurn = Infinity;
    // A lane that has had its turn moves to the end of the map, where this loop visits it again.
    for (const [lane, queue] of this.#lanes) {
      const [head] = queue;
      if (room <= 0 || head === undefined) break;
      const isBatched = lane !== ALONE;
      const turn = isBatched ? this.#nextTurn(lane) : time;
      if (turn > time) {
        nextTurn = Math.min(nextTurn, turn);
        continue;
      }
      if (this.#isTooLate(head, time)) {
        // The ticket waits outside the queue until it times out. Its call would otherwise queue it again.
        this.#unqueue(head);
      } else {
        void this.#fly(isBatched ? this.#batchOf(head, queue, time) : [head], time);
        room -= 1;
      }
      if (this.#lanes.delete(lane)) this.#lanes.set(lane, queue);
    }
    if (nextTurn < Infinity) this.#turnTimer = setTimeout(() => this.#dispatch(), Math.ceil(nextTurn - time));
  }

  #isTooLate({ enteredAt, deadline }: Ticket, time: number): boolean {
    return time - enteredAt > RECENT && deadline - time <= this.#neededTime;
  }

  /** Returns when a lane of commands may start its next flight, unless a flight lands before. */
  #nextTurn(lane: string): number {
    const flights = this.#flights.filter((flight) => flight.lane === lane);
    const open = flights.reduce((sum, { isOpen, tickets }) => sum + (isOpen ? tickets.length : 0), 0);
    return open >= MAX_OPEN_COMMANDS ? Infinity : (flights.at(-MAX_RECENT_REQUESTS)?.began ?? -Infinity) + RECENT;
  }

  /**
   * Chooses the first ticket, and others with similar timeouts. A batch gets the shortest timeout of its tickets, which
   * is at least half of each ticket's own timeout.
   */
  #batchOf(head: Ticket, queue: ReadonlySet<Ticket>, time: number): Flight["tickets"] {
    const batch: [Ticket, ...Ticket[]] = [head];
    let [size, shortest, longest] = [head.size, head.timeoutAt(time), head.timeoutAt(time)];
    for (const ticket of queue) {
      if (batch.length === MAX_BATCH_COMMANDS || size + ticket.size > requests.MAX_BODY_BYTES) break;
      const timeout = ticket.timeoutAt(time);
      if (ticket === head || timeout < longest / 2 || timeout > 2 * shortest || this.#isTooLate(ticket, time)) continue;
      batch.push(ticket);
      [size, shortest, longest] = [size + ticket.size, Math.min(shortest, timeout), Math.max(longest, timeout)];
    }
    return batch;
  }

  async #fly(tickets: Flight["tickets"], began: number): Promise<void> {
    const [first] = tickets;
    const flight = { tickets, lane: first.lane, began, isOpen: true };
    this.#flights.push(flight);
    for (const ticket of tickets) {
      this.#unqueue(ticket);
      clearTimeout(ticket.timer);
      ticket.sending.attempts += 1;
    }
    const timeout = Math.min(...tickets.map((ticket) => ticket.timeoutAt(began)));
    const send = { ...first.send, timeout, nodeTimeout: nodeTimeoutOf(timeout) };
    const [sending, signal] = tickets.length === 1 ? [first.sending, first.signal] : [combined(tickets), undefined];
    this.#land(flight, await this.#transmit(sending, send, signal).catch(() => undefined));
  }

  /** Records the result of a flight. `undefined` stands for a request that was aborted. */
  #land(flight: Flight, whole: Result | undefined): void {
    const [{ tickets, lane, began }, time] = [flight, now()];
    const got = whole && this.#share(tickets, whole);
    this.#first.after(tickets[0].send.node, tickets[0].sending.request.mayBeOld === true, got, time);
    flight.isOpen = false;
    if (got === undefined || lane === ALONE || !isTemporary(got)) {
      this.#flights = this.#flights.filter((other) => other !== flight);
    }
    if (got !== undefined && "status" in got) {
      [this.#unreachable, this.#answeredAt] = [undefined, time];
      if (got.status < 300) this.#neededTime = Math.min(2 * (time - began), MAX_NEEDED_TIME);
    } else if (got !== undefined && this.#answeredAt <= began) {
      this.#turnAway(got);
    }
    this.#dispatch();
  }

  /** Gives each ticket its result. Returns the result that shows the node's state: a final one, if there is any. */
  #share(tickets: Flight["tickets"], got: Result): Result {
    if (tickets.length > 1 && "status" in got && got.status >= 300 && !isTemporary(got)) {
      this.#sendAlone(tickets);
      return got;
    }
    const results = tickets.length === 1 ? [got] : answersOf(got, tickets.length);
    for (const [at, ticket] of tickets.entries()) this.#finish(ticket, results[at] ?? got);
    return results.find((result) => !isTemporary(result)) ?? results[0] ?? got;
  }

  /**
   * Queues the tickets of a refused batch again. The refusal may not apply to single commands, because a proxy may have
   * rules of its own.
   */
  #sendAlone(tickets: readonly Ticket[]): void {
    for (const ticket of tickets.filter(({ isDone }) => !isDone)) {
      ticket.sending.attempts -= 1;
      ticket.lane = ALONE;
      this.#queue(ticket);
    }
  }

  /** Ends the waiting of all tickets, so that their calls can try another node. */
  #turnAway(failure: Lost): void {
    const unsent = { ...failure, wasSent: false };
    if (!failure.wasSent) [this.#unreachable, this.#probeAt] = [unsent, now() + PROBE_PAUSE];
    for (const queue of this.#lanes.values()) for (const ticket of queue) this.#finish(ticket, unsent);
  }

  #queue(ticket: Ticket): void {
    this.#lanes.set(ticket.lane, (this.#lanes.get(ticket.lane) ?? new Set<Ticket>()).add(ticket));
    ticket.timer = setTimeout(() => this.#check(ticket), Math.max(0, Math.ceil(this.#timeToWait(ticket))));
  }

  /** Returns how much longer a ticket may wait. A ticket keeps its place while the node answers other requests. */
  #timeToWait({ deadline, enteredAt, send }: Ticket): number {
    return Math.min(deadline, Math.max(enteredAt, this.#answeredAt) + send.timeout) - now();
  }

  #check(ticket: Ticket): void {
    const left = this.#timeToWait(ticket);
    if (left > 0) ticket.timer = setTimeout(() => this.#check(ticket), Math.ceil(left));
    else this.#finish(ticket, WAITED);
  }

  #unqueue(ticket: Ticket): void {
    const queue = this.#lanes.get(ticket.lane);
    if (queue?.delete(ticket) && queue.size === 0) this.#lanes.delete(ticket.lane);
  }

  #remove(ticket: Ticket): void {
    this.#unqueue(ticket);
    clearTimeout(ticket.timer);
    ticket.isDone = true;
  }

  #finish(ticket: Ticket, result: Result): void {
    this.#remove(ticket);
    ticket.resolve(result);
  }

  #fail(ticket: Ticket, error: unknown): void {
    this.#remove(ticket);
    ticket.reject(error);
  }
}

/** Returns the request for a batch. */
function combined(tickets: Flight["tickets"]): Sending<unknown> {
  const [{ sending }] = tickets;
  const body = `{"ordered":false,"commands":[${tickets.map((ticket) => itemOf(ticket.sending)).join(",")}]}`;
  const request = requests.commands(requests.agentOf(sending.request).quota, body, isExact(sending.request));
  return { ...sending, request, serial: undefined };
}

/** Whether the result is a failure that may be temporary. */
function isTemporary(got: Result): boolean {
  return "reason" in got || got.status === 429 || got.status >= 500 || got.withNewToken !== undefined;
}
