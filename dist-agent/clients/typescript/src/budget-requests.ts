/**
 * Builds the commands and queries for budgets (agents of the type `budget`), and parses their responses. This file does
 * no I/O.
 */

import { HoldEnded, LimitReached } from "./errors.js";
import { typeOf, write } from "./json.js";
import * as requests from "./requests.js";
import type { OwnKey, Request } from "./requests.js";

/** How long a hold lasts by default. */
const DEFAULT_DURATION = 120_000;

/** A number of units for each named limit. In a result, a count that a `number` would round is a `bigint`. */
export type Units = Readonly<Record<string, number>>;

/**
 * The definition of a limit.
 *
 * - `{ units: 5 }` is a plain limit, such as credits or seats.
 * - `{ units: 60, every_ms: 60_000 }` is a rate. Used units become available again steadily, here one per second. With
 *   `window: "fixed"`, they become available all together, when a window of `every_ms` ends.
 * - `{ units: 1_000_000, resets: "monthly" }` is an allowance for a calendar period.
 */
export interface Limit {
  readonly units: number;
  readonly every_ms?: number;
  readonly window?: "fixed";
  readonly resets?: "hourly" | "daily" | "weekly" | "monthly" | "yearly";
  /**
   * A sink that gets a notice, once per period, when the use reaches a percentage from 1 to 100. For example,
   * `{ sink: "mail", at_percent: [80, 100] }`. A rate can notify only if it has a fixed window. With `on_refusal`, the
   * first refusal in a period also sends a notice for 100 %.
   */
  readonly notify?: { readonly sink: string; readonly at_percent: readonly number[]; readonly on_refusal?: boolean };
  /** The start of any one period of `resets`, such as a billing day, in milliseconds since 1970. */
  readonly anchor_ms?: number;
  /** The idle time after which the limit is removed, once it has no used, held or purchased units. */
  readonly forget_after_ms?: number;
}

/** A definition for each named limit. */
export type Limits = Readonly<Record<string, Limit>>;

/** The state of one limit. */
export interface Usage {
  readonly limit: Limit;
  readonly used: number;
  /** The units that open holds have reserved. */
  readonly held: number;
  /** The extra units from `add`. */
  readonly added: number;
  /** The units that are available. The number is negative if more units were charged than the limit had. */
  readonly left: number;
  /** When the limit resets, in milliseconds since 1970, or `null` if no reset is scheduled. */
  readonly resets_at_ms: number | null;
  /** The used units that do not count, because a larger limit allowed them. Missing if there are none. */
  readonly waived?: number;
}

/** A hold (a reservation of units) that has not yet been settled or released, and has not expired. */
export interface OpenHold {
  /** The name of the hold. */
  readonly hold: string;
  readonly units: Units;
  /** When the hold ends, in milliseconds since 1970. */
  readonly ends_at_ms: number;
  readonly at_end: "return" | "charge";
}

/** The options of `Budget.take`, in addition to those of every call. */
export interface TakeOptions extends OwnKey {
  /** Limits to create if they do not exist. A refused call creates none. */
  readonly limits?: Limits | undefined;
}

/** The options of `Budget.reserve` and `Budget.withHold`, in addition to those of every call. */
export interface ReserveOptions extends Pick<TakeOptions, "limits"> {
  /**
   * How long the hold lasts, in milliseconds: 1 millisecond to 366 days. Defaults to 120,000. This time starts when the
   * cluster runs the command, so it starts before you get the reply.
   */
  readonly duration?: number | undefined;
  /**
   * The name that identifies the hold, 1 to 128 bytes. It defaults to a random name. If a hold with this name is still
   * open and has the same units, the call renews it.
   */
  readonly hold?: string | undefined;
  /** Whether the units are returned or charged if the hold is still open after `duration`. Defaults to "return". */
  readonly atEnd?: OpenHold["at_end"] | undefined;
}

/**
 * Returns a copy of the request that passes its result through `convert`. `UnknownOutcome.retry` returns the converted
 * result, too.
 */
export function converted<T, U>(request: Request<T>, convert: (result: T) => U): Request<U> {
  return { ...request, read: (answer) => convert(request.read(answer)) };
}

/** Builds the request that creates or changes limits. */
export function set(path: string, limits: Limits, own: OwnKey): Request<Units> {
  return command(path, { set: limits }, "changed", own);
}

/** Builds the request that adds extra units to limits. */
export function add(path: string, units: Units, own: OwnKey): Request<Units> {
  return command(path, { add: checkedUnits(units) }, "changed", own);
}

/** Builds the request that removes limits. */
export function drop(path: string, names: string | readonly string[], own: OwnKey): Request<Units> {
  return command(path, { drop: [names].flat() }, "changed", own);
}

/** Builds the request that takes units. */
export function take(path: string, given: Units, options: TakeOptions): Request<Units> {
  const [units, limits] = [checkedUnits(given), options.limits];
  return command(path, { take: limits === undefined ? units : { units, limits } }, "taken", options);
}

/** Chooses the name of a new hold. */
export function holdName({ hold }: ReserveOptions): string {
  return hold ?? requests.randomName(16);
}

/**
 * Throws if the options of `reserve` or `extend` have an idempotency key. This check is needed at run time, because
 * TypeScript reports an extra property only in an object literal.
 */
export function checkNoKey(options: object): void {
  const { key, keep }: OwnKey = options;
  if (key === undefined && keep === undefined) return;
  throw new TypeError("`reserve` and `extend` accept no `key` or `keep`: remove them, the hold's name identifies it");
}

/** Builds the request that reserves units. */
export function reserve(path: string, hold: string, units: Units, options: ReserveOptions): Request<Units> {
  const { duration = DEFAULT_DURATION, atEnd = "return", limits } = options;
  const forMs = checkedDuration(duration);
  const content = { hold, units: checkedUnits(units), for_ms: forMs, at_end: atEnd, limits };
  return { ...command(path, { reserve: content }, "reserved", {}), hold: { name: hold, duration: forMs } };
}

/** Builds the request that settles a hold. */
export function settle(path: string, hold: string, units: Units | undefined, own: OwnKey): Request<Units> {
  const content = units === undefined ? { hold } : { hold, units: checkedUnits(units) };
  return command(path, { settle: content }, "settled", own);
}

/** Builds the request that charges units, even if this exceeds a limit. */
export function charge(path: string, units: Units, own: OwnKey): Request<Units> {
  return command(path, { settle: { units: checkedUnits(units) } }, "settled", own);
}

/** Builds the request that releases a hold. */
export function release(path: string, hold: string, own: OwnKey): Request<Units> {
  return command(path, { release: { hold } }, "released", own);
}

/** Builds the request that extends a hold. Its result is the new `ends_at_ms`. */
export function extend(path: string, hold: string, duration: number): Request<number> {
  const forMs = checkedDuration(duration);
  const request = requests.command(path, { extend: { hold, for_ms: forMs } });
  return converted({ ...request, hold: { name: hold, duration: forMs } }, (reply) => {
    const [kind, content] = variant(reply);
    if (kind === "extended") return integer(content["ends_at_ms"]);
    if (kind === "ended" && typeof content["hold"] === "string") throw new HoldEnded(content["hold"]);
    throw unexpected(reply);
  });
}

/** Builds the request that reads the state of all limits. */
export function usage(path: string): Request<Record<string, Usage>> {
  return converted(requests.query(path, "usage"), (answer) => {
    const [kind, content] = variant(answer);
    if (kind !== "usage") throw unexpected(answer);
    return mapValues(content, (one) => {
      const { used, held, added, left } = object(one);
      return { ...(one as Usage), ...mapValues({ used, held, added, left }, integer) };
    });
  });
}

/**
 * Builds the request for one page of open holds. Its result is the page, and the value to pass as `after` for the next
 * page, if there is one.
 */
export function holds(path: string, after: string | undefined): Request<[OpenHold[], string | undefined]> {
  return converted(requests.query(path, { holds: { after } }), (answer) => {
    const [kind, { holds: page, next }] = variant(answer);
    const isValid = kind === "holds" && Array.isArray(page) && (next === null || typeof next === "string");
    if (!isValid) throw unexpected(answer);
    return [page as OpenHold[], next ?? undefined];
  });
}

/**
 * Builds a command whose successful reply is `{ [success]: { left } }`. The request's result is the value of `left`.
 */
function command(path: string, body: unknown, success: string, own: OwnKey): Request<Units> {
  return converted(requests.command(path, body, own), (reply) => {
    const [kind, { left, limit, retry_after_ms: delay }] = variant(reply);
    if (kind === success) return mapValues(object(left), integer);
    if (kind !== "refused" || typeof limit !== "string") throw unexpected(reply);
    throw new LimitReached(limit, delay === null ? undefined : integer(delay), own.key !== undefined);
  });
}

/**
 * Throws if `units` is a `Map` or has an `undefined` value. JSON would silently drop such units, so that nothing would
 * be charged.
 */
export function checkedUnits(units: Units): Units {
  const type = typeOf(units);
  if (type !== "Object") throw new TypeError(`the units have type ${type}, but must be an object such as { calls: 1 }`);
  for (const [name, count] of Object.entries(units)) {
    if (Number.isSafeInteger(count)) continue;
    throw new TypeError(`the units of ${JSON.stringify(name)} are ${count}, but must be a whole \`number\` below 2^53`);
  }
  return units;
}

function checkedDuration(duration: number): number {
  return requests.milliseconds("duration", duration, 1, 366 * requests.DAY, "1 millisecond to 366 days");
}

/** Returns the name and the value of the only property in a command's reply or a query's answer. */
function variant(value: unknown): [string, Record<string, unknown>] {
  const [only, ...others] = Object.entries(object(value));
  if (only === undefined || others.length > 0) throw unexpected(value);
  return [only[0], object(only[1])];
}

function object(value: unknown): Record<string, unknown> {
  if (typeOf(value) !== "Object") throw unexpected(value);
  return value as Record<string, unknown>;
}

/** Converts an integer to a `number`, unless that would round it. */
function integer(value: unknown): number {
  if (typeof value !== "bigint" && !Number.isInteger(value)) throw unexpected(value);
  return BigInt(Number(value)) === value ? Number(value) : (value as number);
}

function mapValues<T>(values: Record<string, unknown>, convert: (value: unknown) => T): Record<string, T> {
  return Object.fromEntries(Object.entries(values).map(([name, value]) => [name, convert(value)]));
}

function unexpected(value: unknown): TypeError {
  if (value === undefined) return new TypeError("a field is missing");
  return new TypeError(`a budget would not send ${write(value).slice(0, 200)}`);
}
