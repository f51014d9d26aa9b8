/** Builds the request for a page of an agent's history, and parses its response. */

import type { Answer } from "./core.js";
import { parse } from "./json.js";
import type { Request } from "./requests.js";

/** One change in an agent's history. A value that does not exist, or that the node does not show, is `undefined`. */
export interface Change<Command = unknown, Reply = unknown, State = unknown> {
  /** Later changes have higher ids. */
  readonly id: number | bigint;
  readonly time: Date;
  /** Newer nodes may add causes. */
  readonly cause: "command" | "timer" | "expiry" | "end" | "restore" | "rewind" | (string & {});
  /** The time to which a rewind has returned the agent. */
  readonly to: Date | undefined;
  readonly caller: string | undefined;
  /** Up to 16 agents that have changed in the same transaction, each as `QUOTA/MODULE/KEY`. */
  readonly together?: readonly string[];
  /** The command's name. The node shows it even if the module hides its values. */
  readonly method?: string;
  readonly command?: Command;
  readonly reply?: Reply;
  /** Whether the agent existed before the change. */
  readonly existed: boolean;
  /** Whether the agent existed after the change. */
  readonly exists: boolean;
  /** The state before the change. */
  readonly before?: State;
  /** The state after the change. */
  readonly after?: State;
  /** The effects that the change has sent to agents and sinks. */
  readonly effects: readonly Readonly<{ target: string; content?: unknown }>[];
  /** When each changed timer was due before and after the change. */
  readonly timers: readonly Named<Date | undefined>[];
  /** The number of rows in each collection that has grown or shrunk. */
  readonly collections: readonly Named<number>[];
  /** The first rows that the change has written or deleted. */
  readonly rows: readonly Readonly<{ collection: string; key: unknown; before?: unknown; after?: unknown }>[];
  /** The number of further such rows. */
  readonly moreRows: number;
  /** Sentences that say which values are not shown, and why. */
  readonly missing: readonly string[];
}

type Named<T> = Readonly<{ name: string; before: T; after: T }>;

/** A part of an agent's history. */
export interface HistoryPage<Command = unknown, Reply = unknown, State = unknown> {
  /** The changes, the newest first. */
  readonly changes: readonly Change<Command, Reply, State>[];
  /** If older changes may follow, pass this as `cursor` to get them. */
  readonly next: string | undefined;
  /** The earliest time to which the agent can be rewound. It is `undefined` if the module's history is switched off. */
  readonly earliest: Date | undefined;
}

/** Selects a page of a history. */
export interface HistoryOptions {
  /** The `next` of the previous page. By default, you get the newest changes. */
  readonly cursor?: string | undefined;
  /** The maximum number of changes in the page: 1 to 1,000. */
  readonly limit?: number | undefined;
}

/** A change as a node sends it. */
interface SentChange<C, R, S> extends Omit<Change<C, R, S>, "time" | "to" | "caller" | "timers" | "moreRows"> {
  readonly time: string;
  readonly to?: string;
  readonly caller: string | null;
  readonly timers: readonly Named<string | null>[];
  readonly more_rows: number;
}

/** Builds the request for one page of an agent's history. */
export function historyPage<C, R, S>(path: string, { cursor, limit }: HistoryOptions): Request<HistoryPage<C, R, S>> {
  const asked = new URLSearchParams();
  if (cursor !== undefined) asked.set("cursor", cursor);
  if (limit !== undefined) asked.set("limit", String(limit));
  return { method: "GET", path: `${path}/history?${asked}`, read: readPage<C, R, S>, changes: false };
}

function readPage<C, R, S>({ body }: Answer): HistoryPage<C, R, S> {
  type Sent = { changes: SentChange<C, R, S>[]; next: string | null; earliest: string | null };
  const { changes, next, earliest } = parse(new TextDecoder().decode(body)) as Sent;
  return { changes: changes.map(changeOf), next: next ?? undefined, earliest: dateOf(earliest) };
}

function changeOf<C, R, S>({ more_rows: moreRows, ...sent }: SentChange<C, R, S>): Change<C, R, S> {
  const timers = sent.timers.map(({ name, before, after }) => ({ name, before: dateOf(before), after: dateOf(after) }));
  const times = { time: new Date(sent.time), to: dateOf(sent.to) };
  return { ...sent, ...times, caller: sent.caller ?? undefined, timers, moreRows };
}

function dateOf(text: string | null | undefined): Date | undefined {
  return typeof text === "string" ? new Date(text) : undefined;
}
