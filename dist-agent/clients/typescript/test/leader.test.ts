/** Tests the search for the leader's node. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { answersOf } from "../src/batch.js";
import { FirstNodes } from "../src/core.js";
import { Client } from "../src/index.js";
import { HINTS_BEFORE_TRIAL, LeaderSearch } from "../src/leader.js";
import { Servers } from "./servers.js";

type Step = [second: number, count: number, node: number, result: string | null | false, trial: number | null];

const text = readFileSync(new URL("../../../cases.json", import.meta.url), "utf8");
const { leader_searches: searches } = JSON.parse(text) as { leader_searches: Record<string, Step[]> };

function times<T>(length: number, value: T): T[] {
  return Array.from({ length }, () => value);
}

for (const [name, steps] of Object.entries(searches)) {
  test(name, () => {
    const search = new LeaderSearch(3);
    for (const step of steps) {
      const [second, count, node, result, trial] = step;
      for (const now of times(count, second * 1_000)) {
        if (result === false) search.failed(node, now);
        else search.succeeded(node, result ?? undefined, now);
      }
      assert.equal(search.trial(second * 1_000) ?? null, trial, JSON.stringify(step));
    }
  });
}

test("batches start a trial that spares calls without time to retry", () => {
  const [first, body] = [new FirstNodes(3), new TextEncoder().encode('{"results":[{"reply":1},{"reply":2}]}')];
  for (const batch of times(HINTS_BEFORE_TRIAL, { status: 200, body, leader: "n2" })) {
    first.after(0, false, answersOf(batch, 2)[0], 0);
    first.after(0, true, { status: 200, body }, 0);
  }
  assert.deepEqual([first.trial(8_000, 0), first.trial(7_000, 0)], [1, undefined]);
});

test("a client stays at the leader until it fails", async (context) => {
  const [direct, forwarded] = [{ etag: '"1"' }, { noContent: { ETag: '"1"', "X-Leader": "n2" } }];
  const [hints, many] = [HINTS_BEFORE_TRIAL, HINTS_BEFORE_TRIAL + 1];
  const answers = [...times(hints, forwarded), ...times(many, direct), "break" as const, ...times(many, forwarded)];
  const servers = await Servers.start(answers);
  context.after(() => servers.stop());
  context.mock.method(Math, "random", () => 0);
  const orders = new Client(servers.addresses).keyspace("orders");
  for (const value of times(answers.length - 1, "new")) await orders.put("o-17", value);
  const asked = servers.asked.map(({ server }) => server);
  assert.deepEqual(asked, [...times(hints, 0), ...times(many + 1, 1), ...times(many, 2)]);
});

for (const failure of ["break", [404, null]] as const) {
  test(`a trial falls back to the usual node after ${JSON.stringify(failure)}`, async (context) => {
    const forwarded = { noContent: { ETag: '"1"', "X-Leader": "n2" } };
    const servers = await Servers.start([...times(HINTS_BEFORE_TRIAL, forwarded), failure, forwarded, forwarded]);
    context.after(() => servers.stop());
    context.mock.method(Math, "random", () => 0);
    const orders = new Client(servers.addresses).keyspace("orders");
    for (const value of times(HINTS_BEFORE_TRIAL + 2, "new")) await orders.put("o-17", value);
    const asked = servers.asked.map(({ server }) => server);
    assert.deepEqual(asked.slice(HINTS_BEFORE_TRIAL), [1, 0, 0]);
  });
}
