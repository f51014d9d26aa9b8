/** The client, and its handles for agents and keyspaces. */

import { Batch, type BatchCommand, type BatchResult } from "./batch.js";
import { IS_BROWSER } from "./browser.js";
import { Budget } from "./budget.js";
import { checkedAddress, checkedTimeout } from "./checks.js";
import { Call, FirstNodes, Names } from "./core.js";
import type { Answer as NodeAnswer, Lost, Problem, Send, Step } from "./core.js";
import { DistAgentError, errorOf, HoldEnded, type CallOptions } from "./errors.js";
import { countPage, findPage, groups, MAX_PAGE_ROWS } from "./find.js";
import type { CountOptions, FindOptions, Found, FoundPage, Group, GroupOptions } from "./find.js";
import { Gate } from "./gate.js";
import { historyPage, type Change, type HistoryOptions, type HistoryPage } from "./history.js";
import { answerOf, checkDecoded, isStream, outgoing, read, tooLarge } from "./http.js";
import { KeyChanges, type KeyChange } from "./key-changes.js";
import { Listener, type ListenOptions } from "./listener.js";
import * as requests from "./requests.js";
import type { AgentWithDeadLetters, Conditions, DeadLetter, Events, Expiry, OwnKey } from "./requests.js";
import type { AgentAnswer, MaxAge, QuotaLimits, Request, Seen, SentLetters, Value } from "./requests.js";
import { ENDS_WITH_REQUEST, resends } from "./runtime.js";
import type { Sending } from "./sender.js";
import { AttemptTimer, now, sleep } from "./timers.js";
import { TokenSource } from "./token-source.js";
import { Transport } from "./transport.js";

/**
 * How long after a call's deadline the nodes must remember a generated idempotency key. The time is short, because an
 * agent remembers only a limited number of keys, and many short-lived processes could otherwise reach this limit. A key
 * that the caller supplies is remembered for `keep`, which defaults to `KEPT_OWN_KEY`.
 */
const KEPT_AFTER_CALL = 300_000;
const KEPT_OWN_KEY = 24 * 3_600_000;

/**
 * The client stops retrying this long before the idempotency key expires, because the nodes' clocks may be ahead. If
 * the key is kept for less than twice this margin, the client stops halfway through the key's lifetime.
 */
const KEPT_MARGIN = 60_000;

/**
 * A watch or a listener reconnects to another node if it receives nothing for this long. Nodes send a keep-alive every
 * 15 s.
 */
const WATCH_IDLE_TIMEOUT = 40_000;

/** The settings of a `Client`. */
export interface ClientOptions {
  /**
   * The bearer token with which the client authenticates, or a function that returns a new token.
   *
   * The client calls the function before its first request, and whenever a node refuses the token. Concurrent calls
   * share the result. If the function fails or hangs, the client calls it again, for as long as a call or a stream
   * waits. All tokens must belong to the same user, because nodes recognize a retry only from the same user.
   */
  readonly token?: string | (() => string | Promise<string>) | undefined;
  /** The default timeout of a whole call, including retries, in milliseconds. Defaults to 10,000. */
  readonly timeout?: number | undefined;
  /** An `Agent` from the package `undici`, to trust your own CA or to send a client certificate. Node.js only. */
  readonly dispatcher?: object | undefined;
}

/** Returns the time since the first call of a request started. */
function ageOf({ wallStart, monotonicStart }: Sending<unknown>): number {
  return Math.max(Date.now() - wallStart, now() - monotonicStart);
}

/**
 * Parses a successful response. Throws `HoldEnded` if the response may be the stored reply to an earlier attempt, and
 * the hold may have expired since then. The hold's duration is counted from the first attempt, which is its earliest
 * possible start.
 */
function resultOf<T>(sending: Sending<T>, answer: NodeAnswer): T {
  const found = sending.request.read(answer);
  const { hold } = sending.request;
  if (hold !== undefined && sending.attempts > 1 && ageOf(sending) >= hold.duration) throw new HoldEnded(hold.name);
  return found;
}

/**
 * A client for a dist-agent cluster. Any node can serve any request, so the client retries on another node if one
 * fails.
 */
export class Client {
  readonly #nodes: readonly Transport[];
  readonly #tokens: TokenSource;
  readonly #timeout: number;
  readonly #names = new Names(() => requests.randomName(8));
  readonly #first: FirstNodes;
  readonly #gates = new Map<number, Gate>();

  /**
   * Creates a client. `nodes` is one or more node addresses, such as `https://n1:8101`. In a browser, pass `""` to use
   * the origin of the current page.
   */
  constructor(nodes: string | readonly string[], options: ClientOptions = {}) {
    const given = typeof nodes === "string" ? [nodes] : nodes;
    if (given.length === 0) throw new TypeError("no nodes given: pass at least one, such as http://127.0.0.1:8101");
    // Shuffle the nodes, so that the clients of a failed node do not all fail over to the same node.
    this.#nodes = shuffled(given.map((node) => new Transport(checkedAddress(node), options.dispatcher)));
    this.#first = new FirstNodes(given.length);
    this.#tokens = new TokenSource(options.token);
    this.#timeout = checkedTimeout(options.timeout ?? 10_000);
  }

  /**
   * Returns a handle to the agent with this quota (tenant), module (agent type) and key. Sends no request, and the
   * agent need not exist yet.
   */
  agent<Command = unknown, Reply = unknown, Query = unknown, Answer = unknown, Message = unknown>(
    quota: string,
    module: string,
    key: string,
  ): Agent<Command, Reply, Query, Answer, Message> {
    return new Agent(this, requests.agentPath(quota, module, key));
  }

  /**
   * Returns a handle to the budget with this quota (tenant) and key. Sends no request, and the budget need not exist
   * yet.
   */
  budget(quota: string, key: string): Budget {
    return new Budget(this, requests.agentPath(quota, "budget", key));
  }

  /** Returns a handle to a keyspace. Sends no request. Create the keyspace with `putKeyspace` before you use it. */
  keyspace(keyspace: string): Keyspace {
    return new Keyspace(this, requests.keyspacePath(keyspace));
  }

  /** Creates a quota (tenant). If the quota exists, changes the given limits. Needs the role `admin`. */
  putQuota(quota: string, limits: QuotaLimits, options: CallOptions = {}): Promise<void> {
    return this.run(requests.putQuota(quota, limits), options);
  }

  /**
   * Creates a keyspace. If the keyspace exists, changes the given fields of its policy. Needs the role `admin`.
   *
   * `policy` has the fields of the HTTP interface, such as `{ min_shards: 4 }`. By default, the number of a new
   * keyspace's shards adapts to the load.
   */
  putKeyspace(
    keyspace: string,
    policy: Readonly<Record<string, number>> = {},
    options: CallOptions = {},
  ): Promise<void> {
    return this.run(requests.putKeyspace(keyspace, policy), options);
  }

  /**
   * Sends many commands in few requests. Returns one result for each command, in the given order: its `reply` or its
   * `error`.
   *
   * Each command runs once, and the commands for one agent run in the given order. If a command fails with
   * `NotHappened` or `UnknownOutcome`, the client may leave later commands unsent. Their error is `NotHappened`. A
   * request has up to 1,000 commands, and `timeout` applies to each request with its retries.
   */
  commands<Command = unknown, Reply = unknown>(
    quota: string,
    commands: Iterable<BatchCommand<Command>>,
    options: CallOptions = {},
  ): Promise<BatchResult<Reply>[]> {
    return new Batch<Reply>(this, quota, options).run(commands);
  }

  /**
   * Runs up to 128 commands and queries as one transaction, and returns their results in the given order. The queries
   * see one moment.
   *
   * If an item is refused or fails, no agent changes, and the call rejects with its error. The error's `agent` names
   * that item's agent. `key` and `keep` work as in `Agent.command`, and apply to the whole batch.
   */
  async atomically<Results extends unknown[] = unknown[]>(
    quota: string,
    items: Iterable<requests.AtomicItem>,
    options: CallOptions & OwnKey = {},
  ): Promise<Results> {
    return this.run(requests.atomically<Results>(quota, items, options), options);
  }

  /**
   * Sends a query to every agent of one module in a quota, and yields their answers, in no useful order.
   *
   * The answers are fetched in pages, and `timeout` applies to each page. Each page is read at a different moment. An
   * agent that exists during the whole loop appears exactly once. If an agent's query fails, its row has `error`.
   */
  async *queryAll<Answer = unknown>(
    quota: string,
    module: string,
    query: unknown = null,
    options: CallOptions = {},
  ): AsyncGenerator<AgentAnswer<Answer>, void, undefined> {
    const fetchPage = (cursor?: string) => this.run(requests.answerPage<Answer>(quota, module, query, cursor), options);
    for await (const page of pages(fetchPage)) yield* page.agents;
  }

  /**
   * Yields the entries of an index, sorted by value and then by key. Stops after `limit` rows.
   *
   * The rows are fetched in pages, and `timeout` applies to each page. A page reflects every command that was
   * acknowledged before its request. An entry that changes during the loop may be missed or repeated.
   *
   * While the index is being built, the call waits, and then fails with `NotHappened` and the code `index_building`.
   */
  async *find<IndexValue = unknown, Answer = unknown>(
    quota: string,
    module: string,
    index: string,
    options: FindOptions = {},
  ): AsyncGenerator<Found<IndexValue, Answer>, void, undefined> {
    let { cursor, limit: left } = options;
    while (left !== 0) {
      const limit = left === undefined ? undefined : Math.min(left, MAX_PAGE_ROWS);
      const page = await this.findPage<IndexValue, Answer>(quota, module, index, { ...options, cursor, limit });
      yield* page.agents;
      cursor = page.next;
      if (cursor === undefined) return;
      if (left !== undefined) left -= page.agents.length;
    }
  }

  /** Returns one page of `find`. To get more rows, repeat the call with the page's `next` as `cursor`. */
  findPage<IndexValue = unknown, Answer = unknown>(
    quota: string,
    module: string,
    index: string,
    options: FindOptions = {},
  ): Promise<FoundPage<IndexValue, Answer>> {
    return this.run(findPage<IndexValue, Answer>([quota, module, index], options), options);
  }

  /**
   * Returns the number of rows that `find` would yield. Only `where` reads agents. A large count is the sum of pages that
   * are read at different moments, and `timeout` applies to each page.
   */
  async count(quota: string, module: string, index: string, options: CountOptions = {}): Promise<number> {
    let total = 0;
    const fetchPage = (cursor?: string) => this.run(countPage([quota, module, index], options, cursor), options);
    for await (const page of pages(fetchPage)) total += page.count;
    return total;
  }

  /** Groups the agents of a search by some fields, and computes totals. The index `"-"` stands for all agents. */
  groups(quota: string, module: string, index: string, options: GroupOptions = {}): Promise<readonly Group[]> {
    return this.run(groups([quota, module, index], options), options);
  }

  /**
   * Yields each agent in a quota that has dead letters. With `module`, yields only the agents of this module. The
   * nodes examine all agents, in pages of up to 1,000, and `timeout` applies to each page.
   */
  async *agentsWithDeadLetters(
    quota: string,
    options: CallOptions & { readonly module?: string | undefined } = {},
  ): AsyncGenerator<AgentWithDeadLetters, void, undefined> {
    const fetchPage = (cursor?: string) => this.run(requests.deadLetterPage(quota, options.module, cursor), options);
    for await (const page of pages(fetchPage)) yield* page.agents;
  }

  /** @internal */
  async run<T>(request: Request<T>, options: CallOptions): Promise<T> {
    return await this.runAgain(this.prepare(request, options), options);
  }

  /** @internal */
  prepare<T>(request: Request<T>, options: CallOptions): Sending<T> {
    const { key, keep = KEPT_OWN_KEY } = request;
    const kept = key === undefined ? this.timeoutOf(options) + KEPT_AFTER_CALL : keep;
    const serial = request.changes && key === undefined && !request.isKeyless ? this.#names.take() : undefined;
    const times = { wallStart: Date.now(), monotonicStart: now(), kept };
    return { request, serial, ...times, mayHaveHappened: false, isFinished: false, attempts: 0 };
  }

  /** @internal */
  async *stream<T>(
    request: Request<void>,
    events: Events<T>,
    options: CallOptions,
  ): AsyncGenerator<T, void, undefined> {
    const { signal } = options;
    const sending = this.prepare(request, options);
    const call = this.callOf(sending, options);
    let step = call.begin(now());
    while ("send" in step) {
      await sleep(step.send.pause, signal);
      const { node } = step.send;
      const transport = this.#transportOf(node);
      const unsent = (await this.#tokens.wait(call.deadline, signal)) ?? transport.host?.refuseStream();
      signal?.throwIfAborted();
      if (unsent !== undefined) {
        step = call.after(now(), unsent);
        continue;
      }
      const timer = new AttemptTimer(Math.min(step.send.timeout, call.deadline - now()), signal);
      transport.host?.countStream(timer.signal);
      const token = this.#tokens.latest;
      let got: NodeAnswer | Lost = { reason: "the stream ended", wasSent: true };
      let response: Response | undefined;
      try {
        response = await transport.fetch(events.resume(request).path, outgoing(sending, step.send, token?.text), timer);
        if (response.body !== null && isStream(response)) {
          this.#tokens.accept(token, node);
          events.connect();
          const reader = response.body.getReader();
          for (;;) {
            timer.renew(WATCH_IDLE_TIMEOUT);
            const { done, value } = await reader.read();
            if (done) break;
            // Stop the timer while the caller handles the events, so that a slow caller does not cause a timeout.
            timer.hold();
            if (!events.hasBegun) checkDecoded(response, value);
            const found = events.read(value);
            if (events.hasBegun) call.streamStarted();
            yield* found;
          }
        } else {
          got = this.#tokens.after(token, node, answerOf(await read(response)));
        }
      } catch (error) {
        signal?.throwIfAborted();
        if (error instanceof DistAgentError) throw error;
        if (error instanceof requests.InvalidEvent) {
          throw errorOf(this.#notFromNode(request, call, 200, error.message), () => Promise.resolve());
        }
        got = transport.lost(error, timer);
      } finally {
        timer.abort();
        if (response === undefined || response.status >= 500) this.#first.after(node, false, undefined, now());
      }
      step = call.after(now(), got);
    }
    const problem =
      "problem" in step ? step.problem : this.#notFromNode(request, call, step.answer.status, "not an event stream");
    throw errorOf(problem, () => Promise.resolve());
  }

  /** Returns the `Problem` for a 2xx response that a node would not send, such as a proxy's login page. */
  #notFromNode({ changes }: Request<unknown>, call: Call, status: number, reason: string): Problem {
    const message = `${this.#nodes[call.node]?.address} sent a response that a node would not send: ${reason}`;
    return { kind: changes ? "unknown" : "not happened", code: `http_${status}`, message, status };
  }

  /** @internal */
  async runAgain<T>(sending: Sending<T>, options: CallOptions): Promise<T> {
    if (sending.answer !== undefined) return resultOf(sending, sending.answer);
    if (sending.refusal !== undefined) throw sending.refusal;
    let call: Call;
    let step: Step;
    try {
      call = this.callOf(sending, options);
      step = call.begin(now());
      while ("send" in step) {
        const got = await this.attempt(sending, step.send, options.signal, call.deadline);
        step = call.after(now(), got);
      }
    } catch (error) {
      sending.serial?.interrupt();
      throw error;
    }
    return this.settle(sending, call, step);
  }

  /**
   * Finishes a call: closes or abandons its serial, and then returns the result or throws the error.
   *
   * @internal
   */
  settle<T>(sending: Sending<T>, call: Call, step: Exclude<Step, { send: Send }>): T {
    let end: "close" | "abandon" = "close";
    try {
      let problem: Problem;
      if ("answer" in step) {
        try {
          const found = resultOf(sending, step.answer);
          sending.answer = step.answer;
          return found;
        } catch (error) {
          if (error instanceof DistAgentError) throw error;
          problem = this.#notFromNode(sending.request, call, step.answer.status, String(error));
        }
      } else {
        problem = step.problem;
      }
      end = problem.kind === "unknown" ? "abandon" : "close";
      sending.mayHaveHappened ||= problem.kind === "unknown";
      throw errorOf(problem, (again = {}) => this.runAgain(sending, again));
    } catch (error) {
      if (end === "close") sending.refusal = error;
      throw error;
    } finally {
      sending.isFinished ||= end === "close";
      sending.serial?.[end]();
    }
  }

  /** @internal */
  async attempt(
    sending: Sending<unknown>,
    send: Send,
    signal: AbortSignal | undefined,
    deadline = now() + send.pause + send.timeout,
  ): Promise<NodeAnswer | Lost> {
    await sleep(send.pause, signal);
    const unsent = tooLarge(sending.request) ?? (await this.#tokens.wait(deadline, signal));
    return unsent ?? (await this.#gateOf(send.node).pass(sending, send, deadline, signal));
  }

  #gateOf(node: number): Gate {
    let gate = this.#gates.get(node);
    if (gate === undefined) {
      gate = new Gate(this.#first, (...given) => this.#transmit(...given), this.#transportOf(node).host);
      this.#gates.set(node, gate);
      // The calls in a gate do each other's work. So in a Worker, only calls that begin together may share one, as in
      // `Promise.all`. These belong to the same request.
      if (ENDS_WITH_REQUEST) queueMicrotask(() => this.#gates.delete(node));
    }
    return gate;
  }

  #transportOf(node: number): Transport {
    return this.#nodes[node] as Transport;
  }

  async #transmit(sending: Sending<unknown>, send: Send, signal: AbortSignal | undefined): Promise<NodeAnswer | Lost> {
    const timer = new AttemptTimer(send.timeout, signal);
    const [token, transport] = [this.#tokens.latest, this.#transportOf(send.node)];
    try {
      const response = await transport.exchange(sending.request.path, outgoing(sending, send, token?.text), timer);
      return this.#tokens.after(token, send.node, answerOf(response));
    } catch (error) {
      signal?.throwIfAborted();
      return transport.lost(error, timer);
    } finally {
      timer.end();
    }
  }

  /** @internal */
  timeoutOf({ timeout }: CallOptions): number {
    return timeout === undefined ? this.#timeout : checkedTimeout(timeout);
  }

  /** @internal */
  callOf(sending: Sending<unknown>, options: CallOptions, { isOrdered = false } = {}): Call {
    options.signal?.throwIfAborted();
    const { request, kept, mayHaveHappened } = sending;
    const { changes, endsAgent, isKeyless } = request;
    const left = changes ? kept - Math.min(KEPT_MARGIN, kept / 2) - ageOf(sending) : Infinity;
    if (left <= 0) throw new TypeError("too late to retry: the request could run twice; check whether it took effect");
    const [start, timeout] = [now(), Math.min(this.timeoutOf(options), left)];
    const deadline = start + timeout;
    const first = this.#first.choose(request.mayBeOld === true);
    // A trial retries refusals. In an ordered batch, a refused command could then run after later ones.
    const trial = isOrdered || request.mayBeOld || isKeyless ? undefined : this.#first.trial(timeout, start);
    const kind = { changes, endsAgent, isKeyless, isResentByRuntime: IS_BROWSER || resends(request.method) };
    return new Call({ nodes: this.#nodes.length, first, trial, deadline, mayHaveHappened, ...kind });
  }
}

/** A handle to one agent. Commands and queries are sent as JSON, in the format that the agent's module defines. */
export class Agent<Command, Reply, Query, Answer, Message = unknown> {
  readonly #client: Client;
  readonly #path: string;

  /** @internal */
  constructor(client: Client, path: string) {
    [this.#client, this.#path] = [client, path];
  }

  /**
   * Sends a command to the agent, and returns the agent's reply.
   *
   * If a node or a connection fails, the client retries, and the command still runs only once. To detect duplicates
   * across processes, too, pass your own idempotency key as `key`, such as `"order-4711"`. The command then runs only
   * once even if another process sends it with the same key within `keep`, which defaults to a day.
   */
  command(command: Command, options: CallOptions & OwnKey = {}): Promise<Reply> {
    return this.#client.run(requests.command<Reply>(this.#path, command, options), options);
  }

  /** Returns the agent's current answer to a query. Rejects with `NotFound` if the agent does not exist. */
  query(query: Query, options: CallOptions & MaxAge = {}): Promise<Answer> {
    return this.#client.run(requests.withMaxAge(requests.query<Answer>(this.#path, query), options), options);
  }

  /**
   * Yields the agent's current answer to the query, and then the new answer after each change.
   *
   * If several changes happen in quick succession, you may get only the last answer. If a node fails, the watch
   * reconnects to another node, and continues until you leave the loop. `timeout` applies only to starting the watch.
   * If the agent's method refuses the query, the watch ends with `Refused`.
   */
  watch(query: Query, options: CallOptions = {}): AsyncGenerator<Seen<Answer>, void, undefined> {
    return this.#client.stream(requests.watch(this.#path, query), new requests.Changes<Answer>(), options);
  }

  /**
   * Watches the query until its answer meets the condition, and returns that answer.
   *
   * `timeout` applies to the whole wait, which then rejects with a `DOMException` named `TimeoutError`. A watch may
   * skip rapid changes, so choose a condition that stays true. The wait continues while the agent does not exist, and
   * if a node fails. Otherwise, it fails like `watch`.
   */
  async until(query: Query, condition: (answer: Answer) => boolean, options: CallOptions = {}): Promise<Answer> {
    options.signal?.throwIfAborted();
    const timeout = this.#client.timeoutOf(options);
    const timer = new AttemptTimer(timeout, options.signal);
    try {
      for await (const seen of this.watch(query, { timeout, signal: timer.signal })) {
        if (seen.active && condition(seen.answer)) return seen.answer;
      }
    } catch (error) {
      options.signal?.throwIfAborted();
      if (!timer.signal.aborted) throw error;
    } finally {
      timer.end();
    }
    throw new DOMException(`no answer has met the condition within ${timeout} ms`, "TimeoutError");
  }

  /**
   * Begins to listen to the agent's messages, and returns an iterator over them. The agent need not exist yet.
   *
   * ```typescript
   * const listener = await room.listen();
   * const state = await room.query("get");
   * for await (const item of listener) console.log(item.missed ? "messages may be missing" : item.value);
   * ```
   *
   * When the promise resolves, the listening has begun. So if you then query the state, you miss no later message. The
   * first messages may describe changes that this state already contains.
   *
   * If a node fails, the listener continues on another node, and you still get each message once and in order.
   * `timeout` applies only to starting the listener. `signal` also aborts the iteration.
   */
  listen(options: ListenOptions = {}): Promise<Listener<Message>> {
    const [request, events] = [requests.listen(this.#path), new requests.Messages<Message>(options.after ?? undefined)];
    return Listener.begin((signal) => this.#client.stream(request, events, { ...options, signal }), options.signal);
  }

  /** Returns the agent's dead letters, oldest first. A dead letter is an effect that has failed permanently. */
  deadLetters(options: CallOptions = {}): Promise<DeadLetter[]> {
    return this.#client.run(requests.deadLetters(this.#path), options);
  }

  /** Turns the agent's dead letters into waiting effects again. Does not wait for their delivery. */
  sendDeadLetters(options: CallOptions & OwnKey = {}): Promise<SentLetters> {
    return this.#client.run(requests.sendDeadLetters(this.#path, options), options);
  }

  /** Deletes the agent's dead letters, and returns their number. */
  dropDeadLetters(options: CallOptions & OwnKey = {}): Promise<number> {
    return this.#client.run(requests.dropDeadLetters(this.#path, options), options);
  }

  /**
   * Deletes the agent with its state, and returns whether the agent existed. A later command creates a new agent.
   *
   * The call waits for the agent's pending effects. It rejects with `Refused` if they take too long, or if the agent has
   * dead letters. With `force`, both are dropped.
   */
  end(options: CallOptions & OwnKey & { readonly force?: boolean | undefined } = {}): Promise<boolean> {
    return this.#client.run(requests.end(this.#path, options.force === true, options), options);
  }

  /**
   * Removes the agent with its rows, history, messages and remembered replies. This cannot be undone.
   *
   * The call succeeds even if nothing is stored. It waits for the agent's pending effects, and rejects with
   * `NotHappened` if they take too long. It rejects with `Refused` while the agent has dead letters. With `force`, both
   * are dropped.
   *
   * If an attempt may have run, the client rejects with `UnknownOutcome` and does not retry, because a command may have
   * created a new agent since then. To erase that one too, call `erase` again, or the error's `retry`.
   */
  erase(options: CallOptions & { readonly force?: boolean | undefined } = {}): Promise<void> {
    return this.#client.run(requests.erase(this.#path, options.force === true), options);
  }

  /**
   * Yields the agent's recorded changes, the newest first. Yields nothing if the module's history is switched off.
   * Needs the role `admin`. The changes are fetched in pages, and `timeout` applies to each page.
   */
  async *history<State = unknown>(
    options: CallOptions = {},
  ): AsyncGenerator<Change<Command, Reply, State>, void, undefined> {
    for await (const page of pages((cursor) => this.historyPage<State>({ ...options, cursor }))) yield* page.changes;
  }

  /** Returns one page of `history`. To get older changes, pass the page's `next` as `cursor`. */
  historyPage<State = unknown>(
    options: CallOptions & HistoryOptions = {},
  ): Promise<HistoryPage<Command, Reply, State>> {
    return this.#client.run(historyPage<Command, Reply, State>(this.#path, options), options);
  }
}

/** A handle to a keyspace, which maps string keys to binary values. */
export class Keyspace {
  readonly #client: Client;
  readonly #path: string;

  /** @internal */
  constructor(client: Client, path: string) {
    [this.#client, this.#path] = [client, path];
  }

  /** Returns the key's value and its ETag. Rejects with `NotFound` if the key does not exist. */
  get(key: string, options: CallOptions & MaxAge = {}): Promise<Value> {
    return this.#client.run(requests.withMaxAge(requests.get(this.#path, key), options), options);
  }

  /**
   * Stores a value under the key, and returns the new ETag. Rejects with `PreconditionFailed` if the `ifMatch` or
   * `ifNoneMatch` condition is not met.
   *
   * A string is stored as UTF-8. For a view such as a `Uint8Array`, only the bytes within the view are stored.
   */
  put(
    key: string,
    value: string | ArrayBuffer | ArrayBufferView,
    options: CallOptions & Conditions & Expiry = {},
  ): Promise<string> {
    return this.#client.run(requests.put(this.#path, key, value, options), options);
  }

  /**
   * Deletes the key if it exists. With `ifMatch`, rejects with `PreconditionFailed` unless the current value has this
   * ETag.
   */
  delete(key: string, options: CallOptions & Pick<Conditions, "ifMatch"> = {}): Promise<void> {
    return this.#client.run(requests.remove(this.#path, key, options), options);
  }

  /**
   * Yields all keys that start with `prefix`, sorted bytewise. The keys are fetched in pages of up to 1,000, and
   * `timeout` applies to each page.
   */
  async *keys(prefix = "", options: CallOptions = {}): AsyncGenerator<string, void, undefined> {
    const fetchPage = (cursor?: string) => this.#client.run(requests.page(this.#path, prefix, cursor), options);
    for await (const page of pages(fetchPage)) yield* page.keys;
  }

  /**
   * Yields a `put` for each key that starts with `prefix`, then `ready`, and then each change.
   *
   * If a key changes several times in quick succession, you may get only its last state. If a node fails, the watch
   * reconnects, and yields what has changed meanwhile, including removals.
   * `timeout` applies only to starting the watch.
   */
  watch(prefix = "", options: CallOptions = {}): AsyncGenerator<KeyChange, void, undefined> {
    return this.#client.stream(requests.watchKeys(this.#path, prefix), new KeyChanges(), options);
  }
}

function shuffled<T>(given: readonly T[]): T[] {
  const order = given.map((one) => ({ one, place: Math.random() }));
  return order.toSorted((left, right) => left.place - right.place).map(({ one }) => one);
}

/** Fetches the first page, and then follows the cursor of each page to the next one. */
async function* pages<Page extends { readonly next?: string | undefined }>(
  fetchPage: (cursor?: string) => Promise<Page>,
): AsyncGenerator<Page, void, undefined> {
  let cursor: string | undefined;
  do {
    const page = await fetchPage(cursor);
    yield page;
    cursor = page.next;
  } while (cursor !== undefined);
}
