/** Builds the requests that search an index, and parses their responses. */

import type { Answer as NodeAnswer } from "./core.js";
import type { CallOptions } from "./errors.js";
import { parse } from "./json.js";
import { json, quoted, textOf, type AgentAnswer, type Request } from "./requests.js";

/** The largest `limit` that a node accepts. */
export const MAX_PAGE_ROWS = 1_000;

/** Selects entries of an index. The bounds apply to the member after the prefix. `null` is a value of an `Option`. */
export interface CountOptions<Bound = unknown> extends CallOptions {
  /** The first members of the value, such as `["ann"]`. A value that is no tuple has one member. */
  readonly prefix?: readonly unknown[] | undefined;
  /** The inclusive lower bound. */
  readonly from?: Bound | undefined;
  /** The exclusive lower bound. */
  readonly after?: Bound | undefined;
  /** The exclusive upper bound. */
  readonly before?: Bound | undefined;
  /** The inclusive upper bound. */
  readonly to?: Bound | undefined;
  /** Do not wait for an index that is being built. The result may then miss agents. */
  readonly allowIncomplete?: boolean | undefined;
}

/** The options of a search that returns rows. */
export interface FindOptions<Bound = unknown> extends CountOptions<Bound> {
  /** Begin with the highest value. */
  readonly reverse?: boolean | undefined;
  /** A query that each agent in the result answers. */
  readonly query?: unknown;
  /** The maximum number of rows that the call returns. For `findPage`, it is 1 to 1,000. */
  readonly limit?: number | undefined;
  /** The `next` of a page of the same search. The call continues after that page. */
  readonly cursor?: string | undefined;
}

/** One entry of an index. Its value and its answer come from the same state. Without a query, it has no `answer`. */
export type Found<Value = unknown, Answer = unknown> = AgentAnswer<Answer> & { readonly value: Value };

/** A part of a search's result. It may be short or empty although more pages follow. */
export interface FoundPage<Value = unknown, Answer = unknown> {
  readonly agents: readonly Found<Value, Answer>[];
  /** If more rows may follow, repeat the search with this as `cursor`. */
  readonly next: string | undefined;
}

interface CountPage {
  readonly count: number;
  readonly next: string | undefined;
}

/** Builds the request for one page of rows. `names` has the quota, the module and the index. */
export function findPage<V, A>(names: readonly string[], options: FindOptions): Request<FoundPage<V, A>> {
  return request(names, options, readPage<V, A>);
}

/** Builds the request for one part of a count. */
export function countPage(names: readonly string[], options: CountOptions, cursor?: string): Request<CountPage> {
  // `FindOptions` are valid `CountOptions` for the compiler, so drop the options that only concern rows.
  const counted = { ...options, reverse: undefined, query: undefined, limit: undefined, cursor };
  return request([...names, "count"], counted, readCount);
}

function request<T>(names: readonly string[], options: FindOptions, read: Request<T>["read"]): Request<T> {
  const { timeout: _timeout, signal: _signal, cursor, limit, allowIncomplete, ...others } = options;
  const asked = new URLSearchParams();
  if (cursor !== undefined) asked.set("cursor", cursor);
  if (limit !== undefined) asked.set("limit", String(limit));
  // Send unknown options too, so that the node refuses a misspelled bound.
  const body = json({ allow_incomplete: allowIncomplete, ...others });
  return { method: "POST", path: `/v1/find/${names.map(quoted).join("/")}?${asked}`, read, changes: false, ...body };
}

function readPage<V, A>(answer: NodeAnswer): FoundPage<V, A> {
  const { agents, next } = parse(textOf(answer)) as FoundPage<V, A>;
  if (!Array.isArray(agents)) throw new TypeError("the response has no agents");
  return { agents, next: next ?? undefined };
}

function readCount(answer: NodeAnswer): CountPage {
  const { count, next } = parse(textOf(answer)) as CountPage;
  if (!Number.isInteger(count)) throw new TypeError("the response has no count");
  return { count, next: next ?? undefined };
}
