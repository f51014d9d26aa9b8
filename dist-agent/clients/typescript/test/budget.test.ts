/** Tests budgets and holds on fake nodes. */

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Hold, UnknownOutcome, type Budget, type Units } from "../src/index.js";
import { write } from "../src/json.js";
import { connect, failure, UNKNOWN, type Answer, type Asked } from "./servers.js";

const FULL = [429, "overloaded", 60_000] as const;
const units = { tokens: 9 };

async function start(context: TestContext, answers: readonly Answer[]): Promise<[Budget, Asked[]]> {
  const [client, asked] = await connect(context, answers);
  return [client.budget("default", "acme"), asked];
}

function reply(kind: string, tokens: number | bigint = 5): Answer {
  return { reply: { [kind]: { left: { tokens } } } };
}

function bodies(asked: readonly Asked[]): object[] {
  return asked.map(({ body }) => JSON.parse(body) as object);
}

function verbs(asked: readonly Asked[]): string[] {
  return bodies(asked).flatMap((body) => Object.keys(body));
}

/** Counts the different pairs of body and idempotency key. */
function countWrites(asked: readonly Asked[]): number {
  return new Set(asked.map(({ body, headers }) => write([body, headers["idempotency-key"]]))).size;
}

test("each method sends its command", async (context) => {
  const limits = { tokens: { units: 60, every_ms: 60_000 } };
  const own = { key: "order-4711", keep: 60_000 };
  const [budget, asked] = await start(context, [
    ...["changed", "changed", "changed", "changed", "taken", "taken"].map((kind) => reply(kind)),
    reply("settled", -(2n ** 60n)),
    reply("reserved"),
    { reply: { extended: { ends_at_ms: 7 } } },
    reply("settled", -3),
    reply("released"),
    { noContent: {} },
  ]);
  assert.deepEqual(await budget.set(limits, own), { tokens: 5 });
  await budget.add(units, own);
  await budget.drop("a", own);
  await budget.drop(["a", "b"], own);
  assert.deepEqual(await budget.take(units, own), { tokens: 5 });
  await budget.take(units, { limits, ...own });
  assert.deepEqual(await budget.charge(units, own), { tokens: -(2 ** 60) });
  const hold = await budget.reserve(units, { duration: 1_500, hold: "h", atEnd: "charge", limits });
  assert.deepEqual([hold.name, hold.left], ["h", { tokens: 5 }]);
  assert.equal(await hold.extend(30_000), 7);
  assert.deepEqual([await hold.settle({ tokens: 0 }, own), hold.left], [{ tokens: -3 }, { tokens: -3 }]);
  await budget.hold("other").release(own);
  assert.equal(await budget.end(own), true);
  assert.deepEqual(bodies(asked.slice(0, -1)), [
    { set: limits },
    { add: units },
    { drop: ["a"] },
    { drop: ["a", "b"] },
    { take: units },
    { take: { units, limits } },
    { settle: { units } },
    { reserve: { hold: "h", units, for_ms: 1_500, at_end: "charge", limits } },
    { extend: { hold: "h", for_ms: 30_000 } },
    { settle: { hold: "h", units: { tokens: 0 } } },
    { release: { hold: "other" } },
  ]);
  const path = "/v1/agents/default/budget/acme";
  assert.deepEqual([...new Set(asked.map(({ target }) => target))], [`POST ${path}/command`, `DELETE ${path}`]);
  for (const { headers } of [...asked.slice(0, 7), ...asked.slice(9)]) {
    assert.deepEqual([headers["idempotency-key"], headers["idempotency-keep-ms"]], ["order-4711", "60000"]);
  }
});

test("usage and all pages of holds are read", async (context) => {
  const usage = { tokens: { limit: { units: 5 }, used: 1, held: 2, added: 0, left: 2, resets_at_ms: null } };
  const [a, b] = ["a", "b"].map((hold) => ({ hold, units, ends_at_ms: 7, at_end: "return" }));
  const pages = [{ holds: { holds: [a], next: "a" } }, { holds: { holds: [b], next: null } }];
  const answers = [{ usage }, ...pages, { usage: { tokens: {} } }];
  const [budget, asked] = await start(context, answers.map((answer) => ({ bytes: write({ answer }) })));
  assert.deepEqual(await budget.usage(), usage);
  const holds = [];
  for await (const hold of budget.holds()) holds.push(hold);
  assert.deepEqual(holds, [a, b]);
  assert.deepEqual(bodies(asked), ["usage", { holds: {} }, { holds: { after: "a" } }]);
  await assert.rejects(budget.usage(), { name: "NotHappened", message: /a node would not send/ });
});

test("refusals are errors, and the callback does not run", async (context) => {
  const refusals = [1_500, null].map((delay) => ({ reply: { refused: { limit: "tokens", retry_after_ms: delay } } }));
  const [budget] = await start(context, [...refusals, { reply: { ended: { hold: "h" } } }]);
  const reached = { name: "LimitReached", limit: "tokens" };
  await assert.rejects(budget.take(units), { ...reached, retryAfter: 1_500 });
  await assert.rejects(budget.withHold(units, {}, () => assert.fail()), { ...reached, retryAfter: undefined });
  await assert.rejects(budget.hold("h").extend(1), { name: "HoldEnded", hold: "h" });
});

test("an unexpected reply is never a success", async (context) => {
  const wrong: unknown[] = [null, true, "taken", {}, { taken: null }, { taken: {} }, { changed: { left: {} } }];
  wrong.push(...[[], { tokens: "5" }, { tokens: true }, { tokens: 0.5 }].map((left) => ({ taken: { left } })));
  wrong.push({ taken: { left: {} }, refused: {} }, { refused: { limit: "tokens" } }, { extended: {} });
  const [budget] = await start(context, wrong.flatMap((one) => [{ reply: one }, { reply: one }]));
  const unknown = { name: "UnknownOutcome", message: /a node would not send/ };
  for (const one of wrong) {
    await assert.rejects(budget.take(units), unknown, write(one));
    await assert.rejects(budget.hold("h").extend(1), unknown, write(one));
  }
});

test("arguments that JSON would drop are refused before they are sent", async (context) => {
  const [budget, asked] = await start(context, []);
  for (const wrong of [{ tokens: undefined }, { tokens: 0.5 }, new Map([["tokens", 1]]), null] as unknown as Units[]) {
    assert.throws(() => budget.take(wrong), /the units/);
    assert.throws(() => budget.hold("h").settle(wrong), /the units/);
  }
  assert.throws(() => budget.hold(undefined as unknown as string), /must be a string/);
  assert.deepEqual(asked, []);
});

test("the name of a hold is random by default, and a key is refused", async (context) => {
  const [budget] = await start(context, [reply("reserved"), reply("reserved")]);
  assert.notEqual((await budget.reserve(units)).name, (await budget.reserve(units)).name);
  for (const own of [{ key: "order-4711" }, { keep: 60_000 }]) {
    const options = { timeout: 1_000, ...own };
    assert.throws(() => budget.reserve(units, options), /no `key` or `keep`/);
    assert.throws(() => budget.hold("h").extend(1, options), /no `key` or `keep`/);
    await assert.rejects(budget.withHold(units, options, () => assert.fail()), /no `key` or `keep`/);
  }
  assert.throws(() => budget.reserve(units, { duration: 0 }), /1 millisecond to 366 days/);
});

for (const verb of ["reserve", "extend"]) {
  test(`a retry of ${verb} fails if the time of the hold may be over`, async (context) => {
    const yes = verb === "reserve" ? reply("reserved") : { reply: { extended: { ends_at_ms: 7 } } };
    const [budget, asked] = await start(context, [yes, "break", yes, "break", yes, ...UNKNOWN, yes, ...UNKNOWN, yes]);
    const send = (duration: number): Promise<unknown> =>
      verb === "reserve" ? budget.reserve(units, { hold: "h", duration }) : budget.hold("h").extend(duration);
    const ended = { name: "HoldEnded", hold: "h" };

    // The reply to a single attempt is never a replay.
    await send(1);
    // The client pauses for 25 ms before the second attempt.
    await send(60_000);
    await assert.rejects(send(10), ended);

    const late = await failure(send(1_000), UnknownOutcome);
    await sleep(1_000);
    await assert.rejects(late.retry(), ended);

    // A second `retry` uses the stored reply, and must check the time, too.
    const early = await failure(send(1_000), UnknownOutcome);
    await early.retry();
    await sleep(1_000);
    await assert.rejects(early.retry(), ended);
    assert.equal(asked.length, 11);
  });
}

test("retry of reserve returns the hold, and the end of the callback charges it", async (context) => {
  const [budget, asked] = await start(context, [...UNKNOWN, reply("reserved"), reply("settled")]);
  const unknown = await failure(budget.withHold(units, {}, () => assert.fail()), UnknownOutcome);
  const hold = await unknown.retry();
  assert.ok(hold instanceof Hold);
  assert.equal(await hold.use(() => "result"), "result");
  const reserve = { reserve: { hold: hold.name, units, for_ms: 120_000, at_end: "return" } };
  assert.deepEqual(bodies(asked), [reserve, reserve, reserve, { settle: { hold: hold.name } }]);
});

test("nothing is sent after a callback that has closed its hold", async (context) => {
  const [budget, asked] = await start(context, ["reserved", "settled", "reserved", "released"].map((to) => reply(to)));
  await budget.withHold(units, {}, (hold) => hold.settle());
  await budget.withHold(units, {}, (hold) => hold.release());
  assert.deepEqual(verbs(asked), ["reserve", "settle", "reserve", "release"]);
});

test("an error or an abort releases the hold and is never masked", async (context) => {
  for (const release of [reply("released"), FULL, { reply: null }]) {
    const [budget, asked] = await start(context, [reply("reserved"), release]);
    const controller = new AbortController();
    const { signal } = controller;
    const call = budget.withHold(units, { signal }, () => {
      controller.abort(new RangeError());
      signal.throwIfAborted();
    });
    await assert.rejects(call, RangeError);
    assert.deepEqual(verbs(asked), ["reserve", "release"]);
    assert.ok(Number(asked[1]?.headers["x-timeout-ms"]) <= 5_000);
  }
});

test("a settle with an unknown outcome is repeated after the callback", async (context) => {
  for (const callback of [(hold: Hold): unknown => hold.settle({ tokens: 7 }), (): unknown => undefined]) {
    for (const failures of [[], [FULL]]) {
      const [budget, asked] = await start(context, [reply("reserved"), ...UNKNOWN, ...failures, reply("settled", 3)]);
      const unknown = await failure(budget.withHold(units, {}, callback), UnknownOutcome);
      assert.deepEqual(verbs(asked), ["reserve", "settle", "settle", "settle"]);
      // If the repeated request has succeeded, `retry` returns its result without a request.
      assert.deepEqual(await unknown.retry(), { tokens: 3 });
      assert.deepEqual([asked.length, countWrites(asked.slice(1))], [4 + failures.length, 1]);
    }
  }
});

test("an aborted settle is repeated after the callback", async (context) => {
  const [budget, asked] = await start(context, [reply("reserved"), "hang", reply("settled")]);
  const controller = new AbortController();
  const call = budget.withHold(units, {}, (hold) => hold.settle({ tokens: 7 }, { signal: controller.signal }));
  while (asked.length < 2) await new Promise(setImmediate);
  controller.abort(new RangeError());
  await assert.rejects(call, RangeError);
  assert.deepEqual([verbs(asked), countWrites(asked.slice(1))], [["reserve", "settle", "settle"], 1]);
});

test("nothing is sent after a settle that certainly failed", async (context) => {
  for (const [answer, name] of [[FULL, "NotHappened"], [[400, "invalid_request"], "Refused"]] as const) {
    const [budget, asked] = await start(context, [reply("reserved"), answer, reply("reserved"), answer]);
    await assert.rejects(budget.withHold(units, {}, (hold) => hold.settle({ tokens: 7 })), { name });
    await budget.withHold(units, {}, (hold) => assert.rejects(hold.settle({ tokens: 7 }), { name }));
    assert.deepEqual(verbs(asked), ["reserve", "settle", "reserve", "settle"]);
  }
});
