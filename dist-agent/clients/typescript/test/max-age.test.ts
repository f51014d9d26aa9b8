/** Tests reads that may be old on fake nodes. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, NotFound } from "../src/index.js";
import { connect, Servers } from "./servers.js";

const VALUE = { bytes: "new", etag: '"1"' };

test("the age is checked and sent in milliseconds", async (context) => {
  const [client, asked] = await connect(context, [VALUE, { bytes: '{"answer":1}' }, VALUE, VALUE]);
  const orders = client.keyspace("orders");
  for (const maxAge of [-1, 86_400_001, Number.NaN, Infinity]) {
    assert.throws(() => orders.get("o-17", { maxAge }), /0 to 24 hours/);
  }
  await orders.get("o-17", { maxAge: 5_000 });
  await client.agent("acme", "counter", "c1").query("get", { maxAge: 250.2 });
  await orders.get("o-17", { maxAge: 0 });
  await orders.get("o-17");
  assert.deepEqual(asked.map(({ headers }) => headers["x-max-age-ms"]), ["5000", "250", undefined, undefined]);
});

test("reads that may be old stay with one node until it fails", async (context) => {
  const [busy, missing] = [[503, "no_leader"], [404, "key_not_found"]] as const;
  const servers = await Servers.start([VALUE, busy, VALUE, VALUE, busy, busy, missing, VALUE]);
  context.after(() => servers.stop());
  const [orders, old] = [new Client(servers.addresses).keyspace("orders"), { maxAge: 5_000 }];
  await orders.get("o-17", old);
  // This read moves on to the second node. The next read with `maxAge` must stay on its own node.
  await orders.get("o-17");
  await orders.get("o-17", old);
  await assert.rejects(orders.get("o-17", old), NotFound);
  await orders.get("o-17", old);
  const asked = servers.asked.map(({ server }) => server);
  const nodes = [...new Set(asked)];
  assert.deepEqual(asked.map((server) => nodes.indexOf(server)), [0, 0, 1, 0, 0, 1, 2, 2]);
});
