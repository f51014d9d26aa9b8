/** Tests the options and headers of writes on fake nodes. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { Refused, UnknownOutcome } from "../src/index.js";
import { connect, failure, UNKNOWN, type Answer } from "./servers.js";

test("no request forgets refusals by default", async (context) => {
  const answers = ["break", { reply: 1 }, { reply: 2 }, { bytes: '{"answer":2}' }, { etag: '"8"' }] as const;
  const [client, asked] = await connect(context, answers);
  const agent = client.agent("acme", "counter", "c1");
  await agent.command({ add: 1 });
  await agent.command({ add: 1 }, { key: "order-4711" });
  await agent.query("get");
  await client.keyspace("orders").put("o-17", "paid");
  const sent = asked.map(({ headers }) => headers["idempotency-refusals"]);
  assert.deepEqual(sent, [undefined, undefined, undefined, undefined, undefined]);
});

for (const [keep, lastRetry] of [[60_000, 30_000], [600_000, 540_000], [7_776_000_000, 7_775_940_000]] as const) {
  test(`retry ends before a keep of ${keep} ms`, async (context) => {
    const [client, asked] = await connect(context, [...UNKNOWN, { reply: 1 }]);
    const began = Date.now();
    const call = client.agent("acme", "counter", "c1").command({ add: 1 }, { key: "order-4711", keep });
    const unknown = await failure(call, UnknownOutcome);
    const clock = context.mock.method(Date, "now", () => began + lastRetry + 5_000);
    await assert.rejects(unknown.retry(), /twice/);
    clock.mock.mockImplementation(() => began + lastRetry - 5_000);
    assert.equal(await unknown.retry(), 1);
    assert.deepEqual(asked.map(({ headers }) => Number(headers["idempotency-keep-ms"])), [keep, keep, keep]);
  });
}

test("an invalid keep is refused before it is sent", async (context) => {
  const [client, asked] = await connect(context, []);
  const agent = client.agent("acme", "counter", "c1");
  assert.throws(() => agent.command(1, { keep: 600_000 }), /pass `key`, too/);
  for (const keep of [0, 59_999, 7_776_000_001, Number.NaN]) {
    assert.throws(() => agent.command(1, { key: "order-4711", keep }), /1 minute to 90 days/);
  }
  assert.deepEqual(asked, []);
});

test("end returns whether the agent existed", async (context) => {
  const missing = [404, "agent_not_found"] as const;
  const answers: Answer[] = ["break", { noContent: {} }, missing, "break", missing];
  const [client, asked] = await connect(context, [...answers, [404, "quota_not_found"], { bytes: "Log in" }]);
  const agent = client.agent("acme", "counter", "c1");
  assert.equal(await agent.end(), true);
  assert.equal(await agent.end({ key: "end-1", keep: 60_000 }), false);
  assert.equal(await agent.end(), false);
  await assert.rejects(agent.end(), { name: "NotFound", code: "quota_not_found" });
  await assert.rejects(agent.end(), { name: "UnknownOutcome", message: /a node would send 204/ });
  for (const { target } of asked) assert.equal(target, "DELETE /v1/agents/acme/counter/c1");
  const [first, again, own] = asked.map(({ headers }) => headers["idempotency-key"]);
  assert.deepEqual([again, own], [first, "end-1"]);
});

test("the expiry of a key is checked and sent", async (context) => {
  const [client, asked] = await connect(context, [{ etag: '"8"' }]);
  const orders = client.keyspace("orders");
  assert.equal(await orders.put("o-17", "new", { expires: 1_500.2 }), '"8"');
  for (const expires of [0, 999, 3_650 * 86_400_000 + 1, Number.NaN]) {
    assert.throws(() => orders.put("o-17", "new", { expires }), /1 second to 3,650 days/);
  }
  assert.deepEqual(asked.map(({ headers }) => headers["x-expires-in-ms"]), ["1500"]);
});

test("a delay of hours ends the call immediately and is reported", { timeout: 30_000 }, async (context) => {
  const full = [429, "overloaded", 7_200_000] as const;
  const [client] = await connect(context, [full, "break", full]);
  for (const name of ["NotHappened", "UnknownOutcome"]) {
    const call = client.agent("acme", "counter", "c1").command({ add: 1 }, { timeout: 60_000 });
    await assert.rejects(call, { name, retryAfter: 7_200_000 });
  }
});

test("an atomic batch is retried with its key, and its refusal names the agent", async (context) => {
  const results = { bytes: '{"results":[{"reply":1},{"reply":2}]}' };
  const refusal = { bytes: '{"error":"refused","message":"no","refusal":7,"agent":"acme/wallet/bob"}', httpStatus: 409 };
  const [client, asked] = await connect(context, ["break", results, refusal]);
  const items = [{ module: "wallet", key: "ann", command: { add: 1 } }, { module: "wallet", key: "bob", query: "get" }];
  assert.deepEqual(await client.atomically("acme", items), [1, 2]);
  assert.ok(asked[0]?.headers["idempotency-key"]);
  assert.equal(asked[0].headers["idempotency-key"], asked[1]?.headers["idempotency-key"]);
  const refused = await failure(client.atomically("acme", items), Refused);
  assert.deepEqual([refused.agent, refused.refusal], ["acme/wallet/bob", 7]);
});
