/** Tests reading a history and erasing an agent on fake nodes. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, UnknownOutcome } from "../src/index.js";
import { connect, failure, Servers } from "./servers.js";

test("a history continues after an empty page", async (context) => {
  const pages = ["7", null].map((next) => ({ bytes: JSON.stringify({ changes: [], next, earliest: null }) }));
  const [client, asked] = await connect(context, pages);
  assert.ok((await client.agent("acme", "counter", "c1").history().next()).done);
  assert.deepEqual(asked.map(({ target }) => target.endsWith("/history?cursor=7")), [false, true]);
});

test("an erase is retried only if it has certainly not run", async (context) => {
  for (const unclear of ["break", [504, "unknown_outcome"]] as const) {
    const servers = await Servers.start([[503, "no_leader"], unclear, { noContent: {} }]);
    context.after(() => servers.stop());
    const agent = new Client(servers.addresses, { timeout: 60_000 }).agent("acme", "counter", "c1");
    const unknown = await failure(agent.erase(), UnknownOutcome);
    assert.equal(servers.asked.length, 2);
    await unknown.retry();
    for (const { headers } of servers.asked) {
      assert.ok(Number(headers["x-timeout-ms"]) > 30_000);
      assert.equal(headers["idempotency-key"], undefined);
    }
  }
});
