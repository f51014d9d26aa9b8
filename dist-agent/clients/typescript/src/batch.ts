/**
 * Sends many commands in few requests. Each command has its own idempotency key and its own retry state, as if it were
 * sent alone. A request contains only the commands that have no outcome yet.
 */

import type { Answer, Call, Lost, Send, Step } from "./core.js";
import { DistAgentError, NotHappened, UnknownOutcome, type CallOptions } from "./errors.js";
import { objectsInList } from "./json.js";
import * as requests from "./requests.js";
import type { Sender, Sending } from "./sender.js";

/** One command for `Client.commands`. */
export interface BatchCommand<Command = unknown> {
  readonly module: string;
  /** The key of the agent. */
  readonly key: string;
  readonly command: Command;
  /** Your own idempotency key, like `key` in `Agent.command`. */
  readonly idempotencyKey?: string | undefined;
  /** How long the nodes remember `idempotencyKey`, in milliseconds. */
  readonly keep?: number | undefined;
  /**
   * Lets the command run when `idempotencyKey` is sent again after a refusal or a failure, as a data fix needs. A
   * delayed attempt may then run, too.
   */
  readonly forgetRefusals?: boolean | undefined;
}

/** The result of one command: its reply, or the error with which `Agent.command` would have rejected. */
export type BatchResult<Reply = unknown> =
  | { readonly reply: Reply; readonly error?: undefined }
  | { readonly reply?: undefined; readonly error: DistAgentError };

/** The maximum number of commands in one request. */
const MAX_COMMANDS = 1_000;

/** The bytes that a request reserves for one command's idempotency key and the key's settings. */
export const KEY_BYTES = 640;

const EXACT = "X-Exact-Integers";

const HELD_BACK = "the command was not sent, because an earlier command has no outcome: send it again";

interface Checked<Reply> {
  readonly position: number;
  /** The request that sends this command alone. Its path identifies the agent. */
  readonly request: requests.Request<Reply>;
}

/** A command that has no result yet. */
interface Open<Reply> extends Checked<Reply> {
  readonly sending: Sending<Reply>;
  readonly call: Call;
  step: Step;
}

/**
 * One call of `Client.commands`. The commands are split into *parts*, each of which fits into a request.
 *
 * @internal
 */
export class Batch<Reply> {
  readonly #client: Sender;
  readonly #quota: string;
  readonly #options: CallOptions;
  readonly #results: BatchResult<Reply>[] = [];
  /**
   * The agents for which a command has failed with `NotHappened` or `UnknownOutcome`. Their later commands are not
   * sent. Once this set has an agent, no further part is sent either.
   */
  readonly #stuck = new Set<string>();
  #open: Open<Reply>[] = [];

  constructor(client: Sender, quota: string, options: CallOptions) {
    [this.#client, this.#quota, this.#options] = [client, quota, options];
  }

  async run(commands: Iterable<BatchCommand>): Promise<BatchResult<Reply>[]> {
    const all = Array.from(commands, (command, position) => checked<Reply>(this.#quota, command, position));
    try {
      for (const part of split(all)) {
        if (this.#stuck.size > 0) break;
        for (const one of part) this.#begin(one);
        while (this.#open.length > 0) await this.#send();
      }
    } finally {
      for (const { sending } of this.#open) sending.serial?.interrupt();
    }
    const unsent = { kind: "not happened", code: "not_run", message: HELD_BACK } as const;
    return all.map(({ position }) => this.#results[position] ?? { error: new NotHappened(unsent) });
  }

  #begin(command: Checked<Reply>): void {
    this.#options.signal?.throwIfAborted();
    const sending = this.#client.prepare(command.request, this.#options);
    const call = this.#client.callOf(sending, this.#options, { isOrdered: true });
    this.#open.push({ ...command, sending, call, step: call.begin(performance.now()) });
  }

  async #send(): Promise<void> {
    // Each agent needs the pause that its first open command asks for. Wait for the longest of these pauses.
    const firsts = new Map(this.#open.toReversed().map(({ request, step }) => [request.path, step]));
    const sends = [...firsts.values()].flatMap((step): Send[] => ("send" in step ? [step.send] : []));
    const send = sends.reduce((longest, other) => (other.pause > longest.pause ? other : longest));
    const body = `{"commands":[${this.#open.map((one) => itemOf(one.sending)).join(",")}]}`;
    const request = requests.commands(this.#quota, body, this.#open.some((one) => isExact(one.request)));
    const got = await this.#client.attempt(this.#client.prepare(request, this.#options), send, this.#options.signal);
    const [sent, now] = [this.#open, performance.now()];
    const answers = answersOf(got, sent.length);
    this.#open = [];
    for (const [at, one] of sent.entries()) {
      one.call.node = send.node;
      one.step = one.call.after(now, answers[at] ?? got);
      if ("send" in one.step && !this.#stuck.has(one.request.path)) this.#open.push(one);
      else this.#finish(one);
    }
  }

  /** Ends a command. If a retry is still pending, the command ends as if its deadline had passed. */
  #finish(one: Open<Reply>): void {
    let { step } = one;
    const notRun = { status: 503, error: "not_run", message: HELD_BACK };
    while ("send" in step) step = one.call.after(Infinity, answerOf(notRun));
    try {
      this.#results[one.position] = { reply: this.#client.settle(one.sending, one.call, step) };
    } catch (error) {
      if (!(error instanceof DistAgentError)) throw error;
      this.#results[one.position] = { error };
      if (error instanceof NotHappened || error instanceof UnknownOutcome) this.#stuck.add(one.request.path);
    }
  }
}

function checked<Reply>(quota: string, given: BatchCommand, position: number): Checked<Reply> {
  const path = requests.agentPath(quota, given.module, given.key);
  const request = requests.command<Reply>(path, given.command, { key: given.idempotencyKey, keep: given.keep });
  if (given.forgetRefusals !== true) return { position, request };
  if (given.idempotencyKey === undefined) {
    throw new TypeError("`forgetRefusals` applies only to your own idempotency key: pass `idempotencyKey`, too");
  }
  const headers = { ...request.headers, "Idempotency-Refusals": "forget" };
  return { position, request: { ...request, headers, forgetsRefusals: true } };
}

/** Whether the request has the header `X-Exact-Integers`. */
export function isExact(request: requests.Request<unknown>): boolean {
  return request.headers?.[EXACT] !== undefined;
}

/**
 * Splits the commands into parts. The header `X-Exact-Integers` applies to a whole request, so commands that need it
 * never share a part with commands that do not.
 */
function* split<Reply>(commands: readonly Checked<Reply>[]): Generator<Checked<Reply>[], void, undefined> {
  const encoder = new TextEncoder();
  let [part, size]: [Checked<Reply>[], number] = [[], 0];
  for (const command of commands) {
    const [first] = part;
    const more = encoder.encode(fieldsOf(command.request)).length + KEY_BYTES;
    const isFull = part.length === MAX_COMMANDS || size + more > requests.MAX_BODY_BYTES;
    if (first !== undefined && (isFull || isExact(first.request) !== isExact(command.request))) {
      yield part;
      [part, size] = [[], 0];
    }
    part.push(command);
    size += more;
  }
  yield part;
}

/** Returns the JSON fields with the agent and the command. */
function fieldsOf(request: requests.Request<unknown>): string {
  const { module, key } = requests.agentOf(request);
  return `"module":${JSON.stringify(module)},"key":${JSON.stringify(key)},"command":${request.body as string}`;
}

/**
 * Returns a command as an item of a batch.
 *
 * @internal
 */
export function itemOf({ request, serial, kept }: Sending<unknown>): string {
  const key = {
    idempotency_key: serial?.key ?? request.key,
    idempotency_keep_ms: Math.ceil(kept),
    idempotency_refusals: request.forgetsRefusals === true ? "forget" : undefined,
  };
  return `{${fieldsOf(request)},${JSON.stringify(key).slice(1)}`;
}

/** Splits a response into one response per command, as if each command had been sent alone. */
export function answersOf(got: Answer | Lost, count: number): (Answer | Lost)[] {
  const forAll = (answer: Answer | Lost): (Answer | Lost)[] => Array.from({ length: count }, () => answer);
  if ("reason" in got || got.status < 200 || got.status >= 300) return forAll(got);
  try {
    const text = new TextDecoder().decode(got.body);
    const { results } = JSON.parse(text) as { results: Record<string, unknown>[] };
    // Keep the text of each result, because parsing it and writing it again would change some numbers.
    const texts = objectsInList(text);
    if (results.length === count && texts.length === count) {
      return results.map((one, at) => answerOf(one, texts[at], got.leader));
    }
  } catch {
    // The return below handles this case.
  }
  // The response is not from a node. An empty body makes each command fail with an unknown outcome.
  return forAll({ status: got.status, body: new Uint8Array() });
}

function answerOf(result: Readonly<Record<string, unknown>>, text = JSON.stringify(result), leader?: string): Answer {
  const { status } = result;
  return { status: typeof status === "number" ? status : 200, body: new TextEncoder().encode(text), leader };
}
