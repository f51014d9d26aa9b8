/** The handles for budgets and their holds. */

import * as requests from "./budget-requests.js";
import type { Limits, OpenHold, ReserveOptions, TakeOptions, Units, Usage } from "./budget-requests.js";
import { DistAgentError, HoldEnded, LimitReached, type CallOptions } from "./errors.js";
import { end, type OwnKey, type Request } from "./requests.js";
import type { Sender, Sending } from "./sender.js";

/**
 * The maximum timeout, in milliseconds, of the request that cleans up after the callback of `Hold.use`. The time is
 * short, because this request delays the callback's error. The time is still long enough to try another node if one
 * node hangs.
 */
const CLEANUP_TIMEOUT = 5_000;

/** The timeout, in milliseconds, of each request that cleans up in the background. It outlasts an election. */
const BACKGROUND_TIMEOUT = 10_000;

/**
 * A handle to one budget: a set of named limits, such as credits, rates and seats.
 *
 * `set`, `add`, `drop`, `take` and `charge` return a map from limit names to the units that are left. If you name a
 * limit that does not exist, the call rejects with `Refused`.
 */
export class Budget {
  readonly #client: Sender;
  readonly #path: string;

  /** @internal */
  constructor(client: Sender, path: string) {
    [this.#client, this.#path] = [client, path];
  }

  /** Creates or changes the named limits. */
  set(limits: Limits, options: CallOptions & OwnKey = {}): Promise<Units> {
    return this.#client.run(requests.set(this.#path, limits, options), options);
  }

  /** Adds extra units to the named limits, such as credits that a customer has bought. */
  add(units: Units, options: CallOptions & OwnKey = {}): Promise<Units> {
    return this.#client.run(requests.add(this.#path, units, options), options);
  }

  /** Removes the named limits. */
  drop(names: string | readonly string[], options: CallOptions & OwnKey = {}): Promise<Units> {
    return this.#client.run(requests.drop(this.#path, names, options), options);
  }

  /** Takes units from all named limits, or rejects with `LimitReached` and takes nothing. */
  take(units: Units, options: CallOptions & TakeOptions = {}): Promise<Units> {
    return this.#client.run(requests.take(this.#path, units, options), options);
  }

  /** Charges units that have already been used, even if this exceeds a limit. */
  charge(units: Units, options: CallOptions & OwnKey = {}): Promise<Units> {
    return this.#client.run(requests.charge(this.#path, units, options), options);
  }

  /**
   * Reserves units from all named limits, or rejects with `LimitReached` and reserves nothing. The reservation is
   * called a *hold*.
   *
   * If the call rejects with `UnknownOutcome`, call the error's `retry` method to get the hold. If the client needed
   * more than one attempt, and `duration` has passed since the call began, the hold may already have ended. The call or
   * its `retry` then rejects with `HoldEnded` instead of returning the hold.
   *
   * If the call is aborted or rejects with `HoldEnded`, the client releases the hold in the background, unless you have
   * named the hold.
   *
   * This method accepts no idempotency `key`, because a repeated call with the same key would report success even after
   * the hold has ended.
   */
  reserve(units: Units, options: CallOptions & ReserveOptions = {}): Promise<Hold> {
    requests.checkNoKey(options);
    const hold = this.hold(requests.holdName(options));
    const request = requests.reserve(this.#path, hold.name, units, options);
    return hold.reserve(request, options);
  }

  /**
   * Calls `reserve`, and then `Hold.use` with the callback. Returns the callback's result.
   *
   * ```typescript
   * await budget.withHold({ tokens: 900 }, {}, async (hold) => hold.settle({ tokens: await callTheModel() }));
   * ```
   *
   * `options` apply only to `reserve`. If `reserve` fails, the callback does not run. If `reserve` fails with
   * `UnknownOutcome`, the error's `retry` returns the hold, and you can call `use` on that hold.
   */
  async withHold<T>(
    units: Units,
    options: CallOptions & ReserveOptions,
    callback: (hold: Hold) => T | Promise<T>,
  ): Promise<T> {
    const hold = await this.reserve(units, options);
    return await hold.use(callback);
  }

  /** Returns a handle to a hold, such as one that another process has reserved. Sends no request. */
  hold(name: string): Hold {
    // Without a name, `settle` would charge the units unconditionally, and the hold would stay open.
    if (typeof name !== "string") throw new TypeError(`the name of the hold is ${String(name)}, but must be a string`);
    return new Hold(this.#client, this.#path, name);
  }

  /** Returns the state of each limit. Rejects with `NotFound` if the budget does not exist. */
  usage(options: CallOptions = {}): Promise<Record<string, Usage>> {
    return this.#client.run(requests.usage(this.#path), options);
  }

  /**
   * Yields all open holds, sorted by name. The holds are fetched in pages of up to 1,000, and `timeout` applies to each
   * page.
   */
  async *holds(options: CallOptions = {}): AsyncGenerator<OpenHold, void, undefined> {
    let after: string | undefined;
    do {
      const [page, next] = await this.#client.run(requests.holds(this.#path, after), options);
      yield* page;
      after = next;
    } while (after !== undefined);
  }

  /** Deletes the budget with its limits and holds, and returns whether the budget existed. */
  end(options: CallOptions & OwnKey & { readonly force?: boolean | undefined } = {}): Promise<boolean> {
    return this.#client.run(end(this.#path, options.force === true, options), options);
  }
}

/** A handle to a hold: units that are reserved in a budget. */
export class Hold {
  /** The name of the hold. Another process can pass it to `Budget.hold`. */
  readonly name: string;
  readonly #client: Sender;
  readonly #path: string;
  #left: Units = {};
  /** Whether `settle` or `release` has been called, even if the call failed. */
  #isClosed = false;
  /** The latest request to settle or release the hold. */
  #closing: Sending<Units> | undefined;
  #recorded: Units | undefined;

  /** @internal */
  constructor(client: Sender, path: string, name: string) {
    [this.#client, this.#path, this.name] = [client, path, name];
  }

  /**
   * The units left in the limits, from the latest reply to `reserve`, `settle` or `release`. The handle from
   * `Budget.hold` starts with an empty object.
   */
  get left(): Units {
    return this.#left;
  }

  /**
   * Records the units that you have used so far, and sends nothing. Each number replaces the earlier one of its limit.
   * `use` then settles the hold with these units even if its callback throws, as when a user stops a stream. `settle`
   * uses them for each limit that its own `units` omit.
   */
  record(units: Units): void {
    this.#recorded = { ...this.#recorded, ...requests.checkedUnits(units) };
  }

  /**
   * Closes the hold, charges the units that you have really used, and returns the units that are left.
   *
   * If `units` omits a limit of the hold, that limit is charged the reserved amount. The units are charged even if they
   * exceed a limit, or if the hold has ended. So after `UnknownOutcome`, call the error's `retry`: another `settle`
   * could charge twice. After `NotHappened`, call `settle` again.
   */
  settle(units?: Units, options: CallOptions & OwnKey = {}): Promise<Units> {
    this.#isClosed = true;
    const used = units === undefined ? this.#recorded : { ...this.#recorded, ...requests.checkedUnits(units) };
    return this.#close(requests.settle(this.#path, this.name, used, options), options);
  }

  /**
   * Closes the hold without a charge, and returns the units that are left. You can call this even if the hold has
   * already ended.
   */
  release(options: CallOptions & OwnKey = {}): Promise<Units> {
    this.#isClosed = true;
    return this.#close(requests.release(this.#path, this.name, options), options);
  }

  /**
   * Makes the hold last for `duration` milliseconds from the moment when the cluster runs the command. Returns the
   * hold's new end time, in milliseconds since 1970.
   *
   * Rejects with `HoldEnded` if the hold is no longer open. If the client needed more than one attempt, and `duration`
   * has passed since the call began, the hold may already have ended. The call then rejects with `HoldEnded`, too, and
   * so does `UnknownOutcome.retry`.
   */
  extend(duration: number, options: CallOptions = {}): Promise<number> {
    requests.checkNoKey(options);
    return this.#client.run(requests.extend(this.#path, this.name, duration), options);
  }

  /**
   * Runs the callback, closes the hold, and returns the callback's result. When the callback ends, the first matching
   * rule applies:
   *
   * - If you have called `settle` or `release`, the hold is not charged or released automatically, even if your call
   *   failed. If your call was aborted or its outcome is unknown, the client sends that call once more. The client uses
   *   the same idempotency key, so the call still takes effect only once.
   * - If the callback threw an error, the hold is released. But if you have called `record`, the hold is settled with
   *   the recorded units.
   * - Otherwise, the recorded or reserved units are charged. If this fails, you get the same errors as from `settle`.
   *
   * In the first two cases, the cleanup takes at most 5 seconds, and throws no error of its own. If the cleanup request
   * fails, the hold stays open until it expires.
   */
  async use<T>(callback: (hold: Hold) => T | Promise<T>): Promise<T> {
    try {
      const result = await callback(this);
      if (!this.#isClosed) await this.settle();
      return result;
    } finally {
      // A failed cleanup must not replace the callback's error.
      await this.#cleanUp().catch(() => {});
    }
  }

  /** @internal */
  async reserve(request: Request<Units>, options: CallOptions & ReserveOptions): Promise<Hold> {
    const reserving = this.#client.prepare(requests.converted(request, (left) => this.#withLeft(left)), options);
    try {
      return await this.#client.runAgain(resumed(reserving), options);
    } catch (error) {
      // After `UnknownOutcome`, the error's `retry` returns the hold.
      const isOrphaned = reserving.attempts > 0 && (error instanceof HoldEnded || !(error instanceof DistAgentError));
      if (isOrphaned && options.hold !== this.name) this.#abandon(reserving).catch(() => {});
      throw error;
    }
  }

  /** Finishes a `reserve`, and releases its hold. An earlier release could overtake the `reserve`. */
  async #abandon(reserving: Sending<unknown>): Promise<void> {
    const options = { timeout: BACKGROUND_TIMEOUT };
    try {
      if (!reserving.isFinished) await this.#client.runAgain(reserving, options);
    } catch (error) {
      if (error instanceof LimitReached) return;
    }
    await this.release(options);
  }

  #withLeft(left: Units): this {
    this.#left = left;
    return this;
  }

  async #close(request: Request<Units>, options: CallOptions): Promise<Units> {
    this.#closing = this.#client.prepare(requests.converted(request, (left) => this.#withLeft(left).left), options);
    return await this.#client.runAgain(resumed(this.#closing), options);
  }

  /**
   * If neither `settle` nor `release` has been called, settles the recorded units, or otherwise releases the hold.
   *
   * If the outcome of a `settle` or `release` is unknown, sends that request again with the same idempotency key. A
   * different request would be wrong: a release would leave used units uncharged, and a new `settle` could charge
   * twice.
   *
   * If that request has certainly failed, nothing is sent. An error has already informed the caller that nothing was
   * charged, and the caller may rely on this.
   */
  async #cleanUp(): Promise<void> {
    const options = { timeout: Math.min(this.#client.timeoutOf({}), CLEANUP_TIMEOUT) };
    if (!this.#isClosed) await (this.#recorded ? this.settle(undefined, options) : this.release(options));
    else if (this.#closing?.isFinished === false) await this.#client.runAgain(this.#closing, options);
  }
}

/** Keeps the idempotency key valid for a cleanup, even if the call is aborted. */
function resumed<T>(sending: Sending<T>): Sending<T> {
  if (sending.serial !== undefined) sending.serial.isResumed = true;
  return sending;
}
