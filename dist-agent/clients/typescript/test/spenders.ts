/**
 * The TypeScript callers of the Python test `test_budget_faults.py`. The program takes a `Plan` in JSON as its
 * argument, and prints a `Report` in JSON. `spenders.py` has the same callers in Python, and documents both types.
 */

import { setTimeout as sleep } from "node:timers/promises";

import { Client, Hold, HoldEnded, LimitReached, NotHappened, UnknownOutcome } from "../src/index.js";
import type { Budget, Units } from "../src/index.js";

interface Plan {
  readonly clients: readonly (readonly string[])[];
  readonly callers: number;
  readonly timeout: number;
  readonly drain_at: number;
  readonly end_at: number;
  readonly give_up_at: number;
  readonly short_hold: number;
  readonly long_hold: number;
}

/** How much earlier than by the wall clock a hold may end, because the cluster has its own clock. */
const CLOCK_MARGIN = 100;
/** The maximum timeout of a retry. */
const LONGEST_RETRY = 30_000;

const plan = JSON.parse(process.argv[2] ?? "") as Plan;
const report = {
  credits: 0,
  overdrafts: 0,
  has_run_out: false,
  requests: 0,
  seats: [] as [number, number][],
  refusals: {} as Record<string, number>,
  replies: 0,
  unknown_outcomes: 0,
  abandoned_holds: 0,
};
/** An estimate of the credits that are left. */
let creditsLeft = 0;

async function spend(budget: Budget): Promise<void> {
  while (Date.now() < (report.has_run_out ? plan.end_at : plan.give_up_at)) {
    await sleep(between(0, 40));
    const amount = between(1, Date.now() < plan.drain_at ? 3 : Math.max(3, Math.floor(creditsLeft / 2)));
    try {
      await choose([take, reserve, request, sit])(budget, amount);
    } catch (error) {
      if (!(error instanceof LimitReached)) throw error;
      report.replies += 1;
      report.refusals[error.limit] = (report.refusals[error.limit] ?? 0) + 1;
      if (error.limit === "credits") {
        creditsLeft /= 2;
        report.has_run_out ||= amount === 1;
      }
    }
  }
}

async function take(budget: Budget, amount: number): Promise<void> {
  // Sometimes time out within milliseconds. This loses the reply of a command that has run, which few faults do.
  const timeout = Math.random() < 0.2 ? between(1, 10) : undefined;
  await complete(() => budget.take({ credits: amount }), () => budget.take({ credits: amount }, { timeout }));
  report.credits += amount;
}

async function request(budget: Budget, amount: number): Promise<void> {
  // Sometimes take credits, too. If either limit refuses, neither may be charged.
  const units = choose<Units>([{ requests: 1 }, { requests: 1, credits: amount }]);
  await complete(() => budget.take(units));
  report.requests += 1;
  report.credits += units["credits"] ?? 0;
}

async function reserve(budget: Budget, amount: number): Promise<void> {
  const hold = await holdOf(budget, { credits: amount });
  if (hold === undefined) return;
  const ending = choose(["settle", "leave", "release"]);
  if (ending === "release") {
    await complete(() => hold.release());
    return;
  }
  const used = ending === "settle" ? between(0, amount) : amount;
  const settle = (): Promise<Units> => hold.settle({ credits: used });
  await complete(settle, () => hold.use<unknown>(() => (ending === "settle" ? settle() : hold)));
  report.credits += used;
}

async function sit(budget: Budget): Promise<void> {
  const sent = Date.now();
  const hold = await holdOf(budget, { seats: 1 });
  // Round up, because `Date.now` rounds down.
  const began = Date.now() + 1;
  if (hold === undefined) {
    report.seats.push([began, sent + plan.short_hold - CLOCK_MARGIN]);
    return;
  }
  await sleep(between(20, 100));
  report.seats.push([began, Date.now()]);
  await complete(() => hold.release());
}

/** Reserves units. Returns `undefined` if the caller simulates its death, and abandons the hold. */
async function holdOf(budget: Budget, units: Units): Promise<Hold | undefined> {
  const dies = Math.random() < 0.1;
  const duration = dies ? plan.short_hold : plan.long_hold;
  const hold = await complete(() => budget.reserve(units, { duration })).catch((error: unknown) => {
    // Retries may outlast a short hold.
    if (!(dies && error instanceof HoldEnded)) throw error;
  });
  report.abandoned_holds += Number(dies);
  return dies ? undefined : (hold as Hold);
}

/** Makes a call until it has a reply, and returns its result. `first` replaces the first use of `send`. */
async function complete(send: () => Promise<unknown>, first = send): Promise<unknown> {
  let [call, timeout] = [first(), plan.timeout];
  for (;;) {
    try {
      const result = await call;
      const left = result instanceof Hold ? result.left : (result as Units);
      report.replies += 1;
      report.overdrafts += Number(Object.values(left).some((units) => units < 0));
      creditsLeft = left["credits"] ?? creditsLeft;
      return result;
    } catch (error) {
      if (error instanceof UnknownOutcome) {
        report.unknown_outcomes += 1;
        // With a fixed timeout, slow nodes would spend their time on retries that nobody waits for.
        timeout = Math.min(timeout * 2, LONGEST_RETRY);
        call = error.retry({ timeout });
      } else if (error instanceof NotHappened) {
        call = sleep(50).then(send);
      } else {
        throw error;
      }
    }
  }
}

/** Returns a random integer from `least` to `most`, inclusive. */
function between(least: number, most: number): number {
  return least + Math.floor(Math.random() * (most - least + 1));
}

function choose<T>(choices: readonly T[]): T {
  return choices[between(0, choices.length - 1)] as T;
}

const budgets = plan.clients.map((nodes) => new Client(nodes, { timeout: plan.timeout }).budget("acme", "faults"));
await Promise.all(Array.from({ length: plan.callers }, (_, index) => spend(budgets[index % budgets.length] as Budget)));
console.log(JSON.stringify(report));
