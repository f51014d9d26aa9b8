/** Tests the pages and retries of searches on fake nodes. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { connect, type Answer } from "./servers.js";

const INDEX = ["acme", "order", "by_customer"] as const;

const json = (body: object): Answer => ({ bytes: JSON.stringify(body) });
const page = (length: number, next: string): Answer =>
  json({ agents: Array.from({ length }, () => ({ key: "k", value: 1 })), next });

test("a search continues after failures and empty pages, until its limit", async (context) => {
  const answers: Answer[] = [page(0, "a"), "break", [503, "index_building"], page(1_000, "b"), page(2, "c")];
  const [client, asked] = await connect(context, answers);
  const options = { from: 0, limit: 1_002, timeout: 60_000, signal: new AbortController().signal };
  let rows = 0;
  for await (const { value } of client.find<number>(...INDEX, options)) rows += value;
  assert.equal(rows, 1_002);
  const again = "cursor=a&limit=1000";
  const targets = asked.map(({ target }) => target.split("?")[1]);
  assert.deepEqual(targets, ["limit=1000", again, again, again, "cursor=b&limit=2"]);
  assert.ok(asked.every(({ body, headers }) => body === '{"from":0}' && !("idempotency-key" in headers)));
});

test("a count adds each page once", async (context) => {
  const [client, asked] = await connect(context, [json({ count: 5, next: "a" }), "break", json({ count: 2 })]);
  assert.equal(await client.count(...INDEX), 7);
  assert.equal(asked.at(-1)?.target, "POST /v1/find/acme/order/by_customer/count?cursor=a");
});

test("a later failure does not hide that the index is being built", async (context) => {
  const [client] = await connect(context, [[503, "index_building"], [504, "timeout", 60_000]]);
  await assert.rejects(client.count(...INDEX), { name: "NotHappened", code: "index_building" });
});
