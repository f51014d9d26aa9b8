/** Tests callers that time out or abort, on fake nodes. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, HoldEnded, UnknownOutcome } from "../src/index.js";
import { connect, Servers, type Asked } from "./servers.js";

const [RESERVED, RELEASED] = [{ reply: { reserved: { left: {} } } }, { reply: { released: { left: {} } } }];

/** Returns the node of each request. The nodes are numbered in the order of their first requests. */
function order(asked: readonly Asked[]): number[] {
  const nodes = [...new Set(asked.map(({ server }) => server))];
  return asked.map(({ server }) => nodes.indexOf(server));
}

async function untilAsked(asked: readonly Asked[], count: number): Promise<void> {
  const signal = AbortSignal.timeout(60_000);
  while (asked.length < count) await sleep(5, undefined, { signal });
}

/** Starts a call, and aborts it when its request has arrived. */
async function abort(asked: readonly Asked[], call: (signal: AbortSignal) => Promise<unknown>): Promise<void> {
  const controller = new AbortController();
  const rejected = assert.rejects(call(controller.signal), { name: "AbortError" });
  await untilAsked(asked, asked.length + 1);
  controller.abort();
  await rejected;
}

test("aborted calls leave a silent node", async (context) => {
  const servers = await Servers.start([{ bytes: '{"answer":1}' }, "hang", "hang", "hang", "hang", "hang", "hang"]);
  context.after(() => servers.stop());
  const [agent, { asked }] = [new Client(servers.addresses).agent("acme", "counter", "c1"), servers];
  await agent.query("get", { maxAge: 5_000 });
  await abort(asked, (signal) => agent.command("add", { signal }));
  await abort(asked, (signal) => agent.listen({ signal }));
  await abort(asked, (signal) => agent.command("add", { signal }));
  for (let read = 0; read < 3; read++) await abort(asked, (signal) => agent.query("get", { maxAge: 5_000, signal }));
  assert.deepEqual(order(asked), [0, 0, 1, 2, 0, 0, 1]);
});

test("a short timeout leaves a silent node", async (context) => {
  const servers = await Servers.start(["hang", "hang", { reply: 1 }]);
  context.after(() => servers.stop());
  const agent = new Client(servers.addresses).agent("acme", "counter", "c1");
  await assert.rejects(agent.command("one attempt", { timeout: 500 }), UnknownOutcome);
  assert.equal(await agent.command("two attempts", { timeout: 2_000 }), 1);
  assert.deepEqual(order(servers.asked), [0, 1, 2]);
});

test("an aborted or late reserve is finished and released, unless its hold has a given name", async (context) => {
  const [client, asked] = await connect(context, ["hang", "hang", RESERVED, RELEASED, "break", RESERVED, RELEASED]);
  const budget = client.budget("default", "acme");
  await abort(asked, (signal) => budget.reserve({ seats: 1 }, { hold: "seat", signal }));
  await abort(asked, (signal) => budget.withHold({ tokens: 9 }, { signal }, () => assert.fail("the callback ran")));
  await untilAsked(asked, 4);
  await assert.rejects(budget.reserve({ tokens: 9 }, { duration: 1, atEnd: "charge" }), HoldEnded);
  await untilAsked(asked, 7);
  const sent = asked.flatMap(({ body }) => Object.entries(JSON.parse(body) as Record<string, { hold: string }>));
  const holds = [...new Set(sent.map(([, { hold }]) => hold))];
  assert.deepEqual(
    sent.map(([verb, { hold }]) => `${verb} ${holds.indexOf(hold)}`),
    ["reserve 0", "reserve 1", "reserve 1", "release 1", "reserve 2", "reserve 2", "release 2"],
  );
  assert.equal(asked[1]?.headers["idempotency-key"], asked[2]?.headers["idempotency-key"]);
});

test("a stopped stream is charged its recorded units", async (context) => {
  const [client, asked] = await connect(context, [{ reply: { settled: { left: {} } } }]);
  const stream = client.budget("default", "acme").hold("h").use((hold) => {
    hold.record({ input: 3, output: 1 });
    hold.record({ output: 9 });
    AbortSignal.abort().throwIfAborted();
  });
  await assert.rejects(stream, { name: "AbortError" });
  assert.deepEqual(asked.map(({ body }) => body), ['{"settle":{"hold":"h","units":{"input":3,"output":9}}}']);
});
