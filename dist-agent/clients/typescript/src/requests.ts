/** Builds the requests of the HTTP interface, and parses their responses. Like `core.ts`, this module does no I/O. */

import type { Answer as NodeAnswer } from "./core.js";
import { Refused } from "./errors.js";
import { parse, typeOf, write, writeExact } from "./json.js";

/** An HTTP request, with the function that parses its response. */
export interface Request<T> {
  readonly method: "GET" | "POST" | "PUT" | "DELETE";
  readonly path: string;
  /**
   * Parses a 2xx response. Throws a `DistAgentError` if the response is valid, but means that the call has failed.
   * Throws any other error if a node would not send this response.
   */
  readonly read: (answer: NodeAnswer) => T;
  readonly body?: string | Uint8Array<ArrayBuffer>;
  readonly headers?: Readonly<Record<string, string>>;
  /** Whether the request may change state. Such a request needs an idempotency key, so that retries are safe. */
  readonly changes: boolean;
  /** The idempotency key, if the caller supplied one. */
  readonly key?: string | undefined;
  /** How long the nodes must remember the caller's idempotency key, if the caller supplied a time. */
  readonly keep?: number | undefined;
  /** Whether the request ends an agent. If so, `read` also gets the response 404 `agent_not_found`. */
  readonly endsAgent?: boolean;
  /** Whether the request is a write for which the nodes take no idempotency key. */
  readonly isKeyless?: boolean;
  /** The hold that the request reserves or extends, if any, and how long it lasts after the command has run. */
  readonly hold?: { readonly name: string; readonly duration: number };
  /** Whether the request is a read that allows an old answer. */
  readonly mayBeOld?: boolean;
  /** Whether the request is a command for an agent, and so can be part of a batch. */
  readonly isCommand?: boolean;
  /** Whether the nodes must remember the caller's idempotency key only if the command succeeds. */
  readonly forgetsRefusals?: boolean;
}

/** Allows a read to return an old answer. */
export interface MaxAge {
  /** How old the answer may be, in milliseconds: at most 24 hours. Any replica can then answer. Defaults to 0. */
  readonly maxAge?: number | undefined;
}

/** The caller's own idempotency key for a write. Without a key, the client generates one. */
export interface OwnKey {
  /**
   * A key such as `"order-4711"`. The write runs only once, even if another process sends it with the same key. The key
   * also remembers a refusal or a failure, so use a new one to try again.
   */
  readonly key?: string | undefined;
  /** How long the nodes remember `key`, in milliseconds: 1 minute to 90 days. Defaults to 24 hours. */
  readonly keep?: number | undefined;
}

/** The value of a key in a keyspace, with its ETag. */
export interface Value {
  readonly value: Uint8Array;
  /**
   * Identifies this version of the value, and changes with each write. Pass it as `ifMatch` to make a write
   * conditional.
   */
  readonly etag: string;
}

/**
 * One event of a watch: the agent's answer to the query at one point in time. `active` is false if the agent does not
 * exist. `version` changes with each write to the agent.
 */
export type Seen<Answer> =
  | { readonly active: true; readonly version: number; readonly answer: Answer }
  | { readonly active: false; readonly version?: undefined; readonly answer?: undefined };

/**
 * One item of a listener: a message of the agent, or a gap. If `missed` is true, the item is a gap: query the agent's
 * state again. The listener continues after the gap. A gap means that the agent no longer keeps all messages after the
 * listener's position. It can also stand for a message that the node cannot read, because the node's program defines
 * that message with a different type.
 *
 * `position` is the position just after this item. Pass it to `listen` to continue with the next item.
 */
export type Received<Message> =
  | { readonly missed: false; readonly value: Message; readonly position: string }
  | { readonly missed: true; readonly position: string };

/** The first event of each stream of messages, with the position at which the stream begins. */
export interface Ready {
  readonly position: string;
}

/** The position before an agent's first message. Pass it to `listen` to begin at the oldest message that is kept. */
export const START = "0";

/** An effect that has failed permanently. */
export interface DeadLetter {
  /** A description of the effect. */
  readonly effect: string;
  /** Why the effect has failed. */
  readonly reason: string;
}

/** The result of `sendDeadLetters`. */
export interface SentLetters {
  /** How many dead letters have become waiting effects again. */
  readonly sent: number;
  /** How many dead letters remain, because the agent has too many waiting effects. Send them later. */
  readonly left: number;
}

/** An agent that has dead letters. */
export interface AgentWithDeadLetters {
  readonly module: string;
  readonly key: string;
  /** How many dead letters the agent has. */
  readonly letters: number;
  /** Why the latest of these effects has failed. */
  readonly lastReason: string;
}

/**
 * One agent's answer to `queryAll`. If the query has failed for this agent, `error` is the error code, such as
 * `agent_failed` or `too_large`. With the code `refused`, `refusal` is the error that the agent's method has returned.
 */
export type AgentAnswer<Answer> = { readonly refusal?: unknown } & (
  | { readonly key: string; readonly answer: Answer; readonly error?: undefined; readonly message?: undefined }
  | { readonly key: string; readonly answer?: undefined; readonly error: string; readonly message: string }
);

/** The conditions of a write. If a condition is not met, the write fails with `PreconditionFailed`. */
export interface Conditions {
  /** Write only if the current value has this ETag. With `"*"`, write only if the key exists. */
  readonly ifMatch?: string | undefined;
  /** With `"*"`, write only if the key does not exist. */
  readonly ifNoneMatch?: "*" | undefined;
}

/** The expiry of a key in a keyspace. */
export interface Expiry {
  /** Delete the key after this many milliseconds: 1 second to 3,650 days. */
  readonly expires?: number | undefined;
}

/** The limits of a quota. */
export interface QuotaLimits {
  /** The maximum number of agents, or `null` for any number. */
  readonly limit: number | null;
  /**
   * The rate limit of each agent, as `"MS_PER_TOKEN,MAX_TOKENS"`, such as `"100,30"`. `null` removes this limit. By
   * default, it stays unchanged.
   */
  readonly rateLimit?: string | null | undefined;
  /** The maximum size of all agents together. `null` removes this limit. By default, it stays unchanged. */
  readonly maxBytes?: number | null | undefined;
}

export const DAY = 24 * 3_600_000;

/** The maximum size of a request's body. */
export const MAX_BODY_BYTES = 1 << 20;

const JSON_TYPE = { "Content-Type": "application/json" };

// Accept JSON, too. A node treats a client that accepts only events as a browser's `EventSource`, and reports temporary
// errors to such a client only by ending the stream.
const EVENTS = { Accept: "text/event-stream, application/json" };

/** The header that makes a node refuse an integer instead of rounding it to a double. */
const EXACT = { "X-Exact-Integers": "true" };

/**
 * A valid idempotency key: printable ASCII, without a quote or a space at either end. A node strips surrounding quotes
 * and spaces from the key.
 */
const KEY = /^(?![ "])[ -~]{1,255}(?<![ "])$/;

const LONE_SURROGATE = /\p{Surrogate}/u;

/** Matches a valid header value. */
const HEADER = /^[\t\x20-\x7e\x80-\xff]*$/;

/** Returns the URL path of an agent. */
export function agentPath(quota: string, module: string, key: string): string {
  return `/v1/agents/${quoted(quota)}/${quoted(module)}/${quoted(key)}`;
}

/** Returns the URL path of a keyspace. */
export function keyspacePath(keyspace: string): string {
  return `/v1/kv/${quoted(keyspace)}`;
}

/** Builds the request that creates or changes a quota. */
export function putQuota(quota: string, { rateLimit, maxBytes, ...others }: QuotaLimits): Request<void> {
  // Send unknown fields too, so that the node refuses a misspelled limit.
  const body = json({ rate_limit: rateLimit, max_bytes: maxBytes, ...others });
  return { method: "PUT", path: `/v1/quotas/${quoted(quota)}`, read: noContent, changes: true, ...body };
}

/** Builds the request that creates a keyspace, or changes its policy. */
export function putKeyspace(keyspace: string, policy: object): Request<void> {
  const path = `/v1/keyspaces/${quoted(keyspace)}`;
  return { method: "PUT", path, read: createdOrChanged, changes: true, ...json(policy) };
}

function createdOrChanged(answer: NodeAnswer): void {
  if (answer.status !== 201) checkStatus(answer, 204);
}

/** Builds the request that sends a command to an agent. */
export function command<T>(path: string, body: unknown, own: OwnKey = {}): Request<T> {
  const read = member("reply") as Request<T>["read"];
  const kind = { method: "POST", changes: true, isCommand: true } as const;
  return { ...kind, path: `${path}/command`, read, ...checkedKey(own), ...json(body) };
}

/** Returns the names of the agent that gets a command. */
export function agentOf({ path }: Request<unknown>): Record<"quota" | "module" | "key", string> {
  const [quota = "", module = "", key = ""] = path.split("/").slice(-4, -1).map(decodeURIComponent);
  return { quota, module, key };
}

/** Builds the request with many commands. It needs no idempotency key, because each command has its own. */
export function commands(quota: string, body: string, isExact: boolean): Request<unknown> {
  const headers = isExact ? { ...JSON_TYPE, ...EXACT } : JSON_TYPE;
  const path = `/v1/agents/${quoted(quota)}`;
  return { method: "POST", path, read: member("results"), changes: false, body, headers };
}

/** One command or query for `Client.atomically`. `key` is the key of the agent. */
export type AtomicItem =
  | { readonly module: string; readonly key: string; readonly command: unknown; readonly if_exists?: boolean }
  | { readonly module: string; readonly key: string; readonly query: unknown };

/** Builds the request of an atomic batch. */
export function atomically<T>(quota: string, items: Iterable<AtomicItem>, own: OwnKey): Request<T> {
  const all = Array.from(items, (item) => ("query" in item ? { ...item, query: item.query ?? null } : item));
  const changes = own.key !== undefined || all.some((item) => "command" in item);
  const read = (answer: NodeAnswer) => (member("results")(answer) as { reply: unknown }[]).map((one) => one.reply) as T;
  const path = `/v1/agents/${quoted(quota)}`;
  return { method: "POST", path, read, changes, ...checkedKey(own), ...json({ atomic: true, commands: all }) };
}

/** Builds the request that ends an agent. Its result is whether the agent existed. */
export function end(agent: string, force: boolean, own: OwnKey): Request<boolean> {
  const path = force ? `${agent}?force=true` : agent;
  return { method: "DELETE", path, read: existed, changes: true, endsAgent: true, ...checkedKey(own) };
}

function existed(answer: NodeAnswer): boolean {
  if (answer.status === 404) return false;
  checkStatus(answer, 204);
  return true;
}

/** Builds the request that erases an agent. */
export function erase(path: string, force: boolean): Request<void> {
  const asked = force ? "?force=true" : "";
  return { method: "POST", path: `${path}/erase${asked}`, read: noContent, changes: true, isKeyless: true };
}

/** Builds the request that sends a query to an agent. */
export function query<T>(path: string, body: unknown): Request<T> {
  const read = member("answer") as Request<T>["read"];
  return { method: "POST", path: `${path}/query`, read, changes: false, ...json(body) };
}

/**
 * Builds the request for one page of a query to all agents. Its result has the answers, and the cursor of the next
 * page, if any. A page may be empty although more pages follow.
 */
export function answerPage<T>(quota: string, module: string, body: unknown, cursor?: string): Request<AnswerPage<T>> {
  const asked = cursor === undefined ? "" : `?${new URLSearchParams({ cursor })}`;
  const path = `/v1/query_all/${quoted(quota)}/${quoted(module)}${asked}`;
  return { method: "POST", path, read: readAnswerPage<T>, changes: false, ...json(body) };
}

interface AnswerPage<T> {
  readonly agents: readonly AgentAnswer<T>[];
  readonly next?: string;
}

function readAnswerPage<T>(answer: NodeAnswer): AnswerPage<T> {
  const found = parse(textOf(answer)) as AnswerPage<T>;
  if (!Array.isArray(found.agents)) throw new TypeError("the response has no agents");
  return found;
}

/** Returns the body and the headers of a request with JSON. */
export function json(body: unknown): Pick<Request<unknown>, "body" | "headers"> {
  const { text, isExact } = writeExact(body);
  return { body: text, headers: isExact ? { ...JSON_TYPE, ...EXACT } : JSON_TYPE };
}

/** Builds the request that watches an agent. `Changes` parses the resulting event stream. */
export function watch(path: string, body: unknown): Request<void> {
  const { text, isExact } = writeExact(body);
  const asked = new URLSearchParams({ query: text });
  const headers = { ...EVENTS, ...(isExact ? EXACT : {}) };
  return { method: "GET", path: `${path}/watch?${asked}`, read: nothing, headers, changes: false };
}

/** Builds the request that listens to an agent. `Messages` adds the position, and parses the event stream. */
export function listen(path: string): Request<void> {
  return { method: "GET", path: `${path}/listen`, read: nothing, headers: EVENTS, changes: false };
}

/** Builds the request that reads an agent's dead letters. */
export function deadLetters(path: string): Request<DeadLetter[]> {
  const read = member("dead_letters") as Request<DeadLetter[]>["read"];
  return { method: "GET", path: `${path}/dead_letters`, read, changes: false };
}

/** Builds the request that sends an agent's dead letters again. */
export function sendDeadLetters(path: string, own: OwnKey): Request<SentLetters> {
  return { method: "POST", path: `${path}/dead_letters`, read: readSentLetters, changes: true, ...checkedKey(own) };
}

function readSentLetters(answer: NodeAnswer): SentLetters {
  return { sent: member("sent")(answer) as number, left: member("left")(answer) as number };
}

/** Builds the request that deletes an agent's dead letters. Its result is their number. */
export function dropDeadLetters(path: string, own: OwnKey): Request<number> {
  const read = member("dropped") as Request<number>["read"];
  return { method: "DELETE", path: `${path}/dead_letters`, read, changes: true, ...checkedKey(own) };
}

/**
 * Builds the request for one page of the agents that have dead letters. Its result also has the cursor of the next
 * page, if any. A page may be empty although more pages follow.
 */
export function deadLetterPage(quota: string, module?: string, cursor?: string): Request<DeadLetterPage> {
  const asked = new URLSearchParams({ dead_letters: "true" });
  if (module !== undefined) asked.set("module", textOfName(module));
  if (cursor !== undefined) asked.set("cursor", cursor);
  return { method: "GET", path: `/v1/agents/${quoted(quota)}?${asked}`, read: readDeadLetterPage, changes: false };
}

interface DeadLetterPage {
  readonly agents: readonly AgentWithDeadLetters[];
  readonly next: string | undefined;
}

function readDeadLetterPage(answer: NodeAnswer): DeadLetterPage {
  type Row = Omit<AgentWithDeadLetters, "lastReason"> & { readonly last_reason: string };
  const { agents: rows, next } = parse(textOf(answer)) as { agents: readonly Row[]; next?: string };
  return { agents: rows.map(({ last_reason: lastReason, ...row }) => ({ ...row, lastReason })), next };
}

/** Builds the request that reads a key. */
export function get(path: string, key: string): Request<Value> {
  return { method: "GET", path: `${path}/${quoted(key)}`, read: readValue, changes: false };
}

function readValue(answer: NodeAnswer): Value {
  checkStatus(answer, 200);
  return { value: answer.body, etag: etag(answer) };
}

/** Builds the request that writes a key. Its result is the new ETag. */
export function put(
  path: string,
  key: string,
  value: string | ArrayBuffer | ArrayBufferView,
  options: Conditions & Expiry,
): Request<string> {
  const { expires } = options;
  const headers: Record<string, string> = { "Content-Type": "application/octet-stream", ...given(options) };
  if (expires !== undefined) {
    headers["X-Expires-In-Ms"] = String(milliseconds("expires", expires, 1_000, 3_650 * DAY, "1 second to 3,650 days"));
  }
  return { method: "PUT", path: `${path}/${quoted(key)}`, read: newEtag, body: bodyOf(value), headers, changes: true };
}

/** Builds the request that deletes a key. */
export function remove(path: string, key: string, conditions: Conditions): Request<void> {
  const headers = given(conditions);
  return { method: "DELETE", path: `${path}/${quoted(key)}`, read: noContent, headers, changes: true };
}

/** Builds the request for one page of sorted keys. Its result also has the cursor of the next page, if any. */
export function page(path: string, prefix: string, cursor: string | undefined): Request<Page> {
  const asked = new URLSearchParams({ prefix: textOfName(prefix), ...(cursor === undefined ? {} : { cursor }) });
  return { method: "GET", path: `${path}?${asked}`, read: readPage, changes: false };
}

/** Builds the request that watches keys. `KeyChanges` parses the resulting event stream. */
export function watchKeys(path: string, prefix: string): Request<void> {
  return { ...listen(path), path: `${page(path, prefix, undefined).path}&watch=true` };
}

interface Page {
  readonly keys: readonly string[];
  readonly next?: string;
}

function readPage(answer: NodeAnswer): Page {
  const found = parse(textOf(answer)) as Page;
  if (!Array.isArray(found.keys)) throw new TypeError("the response has no keys");
  return found;
}

/** The stream contained an event that a node would not send, or that the client cannot parse. */
export class InvalidEvent extends Error {}

/** Parses server-sent events into items of type `T`. One parser reads all successive streams of a call. */
export abstract class Events<T> {
  /** Whether the current stream has delivered an event. */
  hasBegun = false;
  #decoder = new TextDecoder();
  #rest = "";
  #fields = new Map<string, string[]>();

  /** Returns the request that opens the next stream. */
  resume(request: Request<void>): Request<void> {
    return request;
  }

  /** Resets the parser for a new stream. Discards any incomplete event, which the new stream replaces. */
  connect(): void {
    [this.hasBegun, this.#decoder, this.#rest, this.#fields] = [false, new TextDecoder(), "", new Map()];
  }

  /** Parses the next chunk of the stream, and returns the new items. Throws `InvalidEvent` for a bad event. */
  read(chunk: Uint8Array): T[] {
    const lines = (this.#rest + this.#decoder.decode(chunk, { stream: true })).split("\n");
    this.#rest = lines.pop() ?? "";
    const found: T[] = [];
    for (const line of lines) {
      const fields = this.#fields;
      if (line.trim() !== "") {
        const [name = ""] = line.split(":", 1);
        fields.set(name, [...(fields.get(name) ?? []), line.slice(name.length + 1).trim()]);
        continue;
      }
      this.#fields = new Map();
      const data = fields.get("data")?.join("\n");
      if (data === undefined) continue;
      try {
        found.push(...this.items(data, fields.get("event")?.at(-1) ?? "", fields.get("id")?.at(-1) ?? ""));
      } catch (error) {
        throw error instanceof Refused ? error : new InvalidEvent(String(error));
      }
      this.hasBegun = true;
    }
    return found;
  }

  /** Returns the item of one event, or an empty array to skip the event. */
  protected abstract items(data: string, kind: string, id: string): T[];
}

/** Parses the events of a watch, and drops duplicates, even across reconnects. */
export class Changes<Answer> extends Events<Seen<Answer>> {
  /** The `active` and `answer` fields of the last event, as JSON. Used to detect duplicates. */
  #shown: string | undefined;

  protected items(data: string): Seen<Answer>[] {
    const [seen, before] = [parse(data) as Seen<Answer>, this.#shown];
    if ("refusal" in seen) {
      const message = "the agent has refused the query of the watch";
      throw new Refused({ code: "refused", message, status: 409, refusal: seen.refusal });
    }
    this.#shown = write({ active: seen.active, answer: seen.answer });
    // Skip an event that repeats the last answer. A new stream starts with the current answer, which may be unchanged
    // even if the agent's version has changed.
    return this.#shown === before ? [] : [seen];
  }
}

/** Parses the events of a listener. Each new stream continues after the last complete event. */
export class Messages<Message> extends Events<Ready | Received<Message>> {
  #position: string | undefined;

  constructor(after: string | undefined) {
    super();
    this.#position = after;
  }

  override resume(request: Request<void>): Request<void> {
    if (this.#position === undefined) return request;
    return { ...request, path: `${request.path}?${new URLSearchParams({ after: this.#position })}` };
  }

  protected items(data: string, kind: string, position: string): (Ready | Received<Message>)[] {
    // Skip the kinds of events that newer nodes may add.
    if (this.hasBegun && kind !== "" && kind !== "missed") return [];
    if (!this.hasBegun && kind !== "ready") throw new TypeError("the stream does not begin with the event `ready`");
    if (position === "") throw new TypeError("the event has no id");
    this.#position = position;
    if (kind === "ready") return [{ position }];
    if (kind === "missed") return [{ missed: true, position }];
    return [{ missed: false, value: parse(data) as Message, position }];
  }
}

/** Returns `length` random bytes in hexadecimal. */
export function randomName(length: number): string {
  const bytes = crypto.getRandomValues(new Uint8Array(length));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/**
 * Rounds the option `name` to whole milliseconds. Its value must be from `least` to `most`, and `allowed` describes
 * this range in the error message.
 */
export function milliseconds(name: string, time: number, least: number, most: number, allowed: string): number {
  if (time >= least && time <= most) return Math.round(time);
  throw new TypeError(`\`${name}\` is ${time} milliseconds, but must be ${allowed}`);
}

/** Allows the answer to a read to be up to `maxAge` milliseconds old. */
export function withMaxAge<T>(request: Request<T>, { maxAge }: MaxAge): Request<T> {
  const age = milliseconds("maxAge", maxAge ?? 0, 0, DAY, "0 to 24 hours");
  if (age === 0) return request;
  return { ...request, headers: { ...request.headers, "X-Max-Age-Ms": String(age) }, mayBeOld: true };
}

function checkedKey({ key, keep }: OwnKey): OwnKey {
  if (keep === undefined) return key === undefined ? {} : { key: ownKey(key) };
  if (key === undefined) {
    throw new TypeError(`\`keep\` is ${keep}, but applies only to your own idempotency key: pass \`key\`, too`);
  }
  return { key: ownKey(key), keep: milliseconds("keep", keep, 60_000, 90 * DAY, "1 minute to 90 days") };
}

function ownKey(name: unknown): string {
  const key = textOfName(name);
  if (KEY.test(key)) return key;
  const allowed = "1 to 255 printable ASCII characters, without a quote or a space at either end";
  throw new TypeError(`the key ${JSON.stringify(key)} must be ${allowed}`);
}

/** Returns the body of a response as text. */
export function textOf(answer: NodeAnswer): string {
  return new TextDecoder().decode(answer.body);
}

function member(name: string): (answer: NodeAnswer) => unknown {
  return (answer) => {
    const found = parse(textOf(answer)) as Record<string, unknown>;
    if (!(name in found)) throw new TypeError(`the response has no ${name}`);
    return found[name];
  };
}

/** Converts a value to a request body. Copies mutable buffers, because each attempt must send the same bytes. */
function bodyOf(value: unknown): string | Uint8Array<ArrayBuffer> {
  if (typeof value === "string") {
    if (!LONE_SURROGATE.test(value)) return value;
    throw new TypeError("the text has an unpaired surrogate, which UTF-8 cannot encode: pass bytes as a Uint8Array");
  }
  if (ArrayBuffer.isView(value)) {
    return new Uint8Array(new Uint8Array(value.buffer, value.byteOffset, value.byteLength));
  }
  // Compare the type's name, because `instanceof` is false for a buffer from another window or `vm` context.
  const type = typeOf(value);
  if (type === "ArrayBuffer") return new Uint8Array(new Uint8Array(value as ArrayBuffer));
  throw new TypeError(
    `the value has type ${type}, but must be a string, an ArrayBuffer or a view of one, such as Uint8Array: ` +
      "pass `await blob.arrayBuffer()` for a Blob, or `JSON.stringify(value)` for JSON; to remove a key, call `delete`",
  );
}

function etag(answer: NodeAnswer): string {
  if (typeof answer.etag !== "string") throw new TypeError("the response has no ETag");
  return answer.etag;
}

function newEtag(answer: NodeAnswer): string {
  checkStatus(answer, 204);
  const found = etag(answer);
  // Reject a weak ETag. Nodes never send one, but web frameworks add weak ETags to pages such as a login form.
  if (!found.startsWith('"')) throw new TypeError(`the ETag ${JSON.stringify(found)} is not a strong ETag`);
  return found;
}

function noContent(answer: NodeAnswer): void {
  checkStatus(answer, 204);
}

/** Checks the exact status, because a proxy may respond with a different 2xx, such as 200 with its own page. */
function checkStatus({ status }: NodeAnswer, expected: number): void {
  if (status !== expected) throw new TypeError(`the status is ${status}, but a node would send ${expected}`);
}

function nothing(): void {
  // There is nothing to read.
}

function given({ ifMatch, ifNoneMatch }: Conditions): Record<string, string> {
  // Check the ETag here. Otherwise, `fetch` would fail with an error that looks like an unreachable node.
  if (ifMatch !== undefined && !HEADER.test(ifMatch.trim())) {
    throw new TypeError(`the ETag ${JSON.stringify(ifMatch)} is invalid: pass it as get() or put() returned it`);
  }
  return {
    ...(ifMatch === undefined ? {} : { "If-Match": ifMatch }),
    ...(ifNoneMatch === undefined ? {} : { "If-None-Match": ifNoneMatch }),
  };
}

/** Encodes a name as one segment of a URL path. */
export function quoted(name: string): string {
  if (name === "") throw new TypeError("the name or key is empty, but must have at least 1 byte");
  if (name === "." || name === "..") throw new TypeError(`cannot use "${name}": fetch would remove it from the path`);
  return encodeURIComponent(textOfName(name));
}

/**
 * Converts a name, key or prefix to a string. Refuses values that JavaScript would silently convert to an unintended
 * name, such as "undefined".
 */
export function textOfName(name: unknown): string {
  if (typeof name !== "string" && typeof name !== "number" && typeof name !== "bigint") {
    throw new TypeError(`the name, key or prefix has type ${typeOf(name)}, but must be a string`);
  }
  if (typeof name === "number" && !(Math.abs(name) <= Number.MAX_SAFE_INTEGER)) {
    throw new TypeError(`the name, key or prefix ${name} is a number that may have lost digits: pass a string`);
  }
  const text = String(name);
  if (!LONE_SURROGATE.test(text)) return text;
  const shown = JSON.stringify(text);
  throw new TypeError(`the name, key or prefix ${shown} has an unpaired surrogate: use only whole characters`);
}
