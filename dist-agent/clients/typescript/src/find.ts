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
  /** Omit the agents that are not indexed yet, or whose fields cannot be read, instead of waiting or failing. */
  readonly allowIncomplete?: boolean | undefined;
  /** With the index `"-"`: examine only these agents, up to 1,000. */
  readonly keys?: readonly string[] | undefined;
  /** Conditions on fields that an agent must all meet, such as `[["status", "==", "open"]]`. */
  readonly where?: readonly (readonly [field: string, operator: Operator, operand: unknown])[] | undefined;
  /** The zone of periods, and of all stored or given times without their own zone, such as `Europe/Berlin`. */
  readonly zone?: string | undefined;
}

type Operator = "==" | "!=" | "<" | "<=" | ">" | ">=" | "in" | "contains" | "words";

/** The options of a search that returns groups. */
export interface GroupOptions extends CountOptions {
  /**
   * The fields by which agents are grouped. A time may have a period: `closed:hour`, `day`, `week`, `month`, `year`.
   */
  readonly by?: readonly string[] | undefined;
  /** The fields for which each group gets totals. */
  readonly of?: readonly string[] | undefined;
  /** Sort the groups by `count`, items of `by`, or totals, such as `"-cents:sum"`. A `-` reverses one. */
  readonly order?: string | undefined;
  /** With `order`: the maximum number of groups. */
  readonly limit?: number | undefined;
}

/** The agents that have the same values in the fields by which they were grouped. */
export interface Group {
  /** One value for each of these fields. A period is named by its first day, or by its first instant for `hour`. */
  readonly by: readonly unknown[];
  readonly count: number;
  /** The totals of the values that are not null. Times and decimals are texts, and times have no sum. */
  readonly of: Readonly<Record<string, { readonly count: number } & Readonly<Record<Total, unknown>>>>;
}

type Total = "sum" | "min" | "max" | "mean";

/** The options of a search that returns rows. */
export interface FindOptions<Bound = unknown> extends CountOptions<Bound> {
  /** Begin with the highest value. */
  readonly reverse?: boolean | undefined;
  /** A query that each agent in the result answers. */
  readonly query?: unknown;
  /** The fields that each row gets. `"*"` stands for all. */
  readonly fields?: readonly string[] | undefined;
  /** Sort by fields, such as `"-priority,created"`. A `-` reverses a field. */
  readonly order?: string | undefined;
  /** The maximum number of rows that the call returns. For `findPage`, it is 1 to 1,000. */
  readonly limit?: number | undefined;
  /** The `next` of a page of the same search. The call continues after that page. */
  readonly cursor?: string | undefined;
}

/** One entry of an index. Its value and its answer come from the same state. Without a query, it has no `answer`. */
export type Found<Value = unknown, Answer = unknown> = AgentAnswer<Answer> & {
  readonly value: Value;
  /** The fields that the search has named. */
  readonly fields?: Readonly<Record<string, unknown>>;
};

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
  return request([...names, "count"], { ...withoutRows(options), cursor }, readCount);
}

/** Builds the request for all groups. */
export function groups(names: readonly string[], options: GroupOptions): Request<readonly Group[]> {
  const grouped = { ...withoutRows(options), by: options.by ?? [], order: options.order };
  const limit = options.order === undefined ? undefined : options.limit;
  return request([...names, "count"], grouped, readGroups, { limit });
}

/** `FindOptions` are valid `CountOptions` for the compiler, so this drops the options that only concern rows. */
function withoutRows(options: CountOptions): FindOptions {
  const ofRows = { reverse: undefined, query: undefined, fields: undefined, order: undefined };
  return { ...options, ...ofRows, limit: undefined, cursor: undefined };
}

/** `more` has fields of the body whose names are those of parameters. */
function request<T>(names: readonly string[], options: FindOptions, read: Request<T>["read"], more = {}): Request<T> {
  const { timeout: _timeout, signal: _signal, cursor, limit, allowIncomplete, ...others } = options;
  const asked = new URLSearchParams();
  if (cursor !== undefined) asked.set("cursor", cursor);
  if (limit !== undefined) asked.set("limit", String(limit));
  // Send unknown options too, so that the node refuses a misspelled bound.
  const body = json({ allow_incomplete: allowIncomplete, ...others, ...more });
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

function readGroups(answer: NodeAnswer): readonly Group[] {
  const found = (parse(textOf(answer)) as { groups?: readonly Group[] }).groups;
  if (found === undefined) throw new TypeError("the response has no groups");
  return found.map((group) => {
    const totals = Object.entries(group.of).map(([name, one]) => [name, { ...one, mean: plainMean(one.mean) }]);
    return { ...group, of: Object.fromEntries(totals) as Group["of"] };
  });
}

/** Most means have endless digits, so each becomes a `number`, unless that would change its whole part. */
function plainMean(mean: unknown): unknown {
  return typeof mean === "string" && Math.abs(Number(mean)) <= Number.MAX_SAFE_INTEGER ? Number(mean) : mean;
}
