/** Runs the cases in `cases.json`. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { Client, DistAgentError } from "../src/index.js";
import { parse } from "../src/json.js";
import { Servers, type Answer } from "./servers.js";

interface Case {
  readonly name: string;
  readonly call: readonly [string, ...unknown[]];
  readonly timeout_ms?: number;
  readonly down?: readonly number[];
  readonly answers: readonly Answer[];
  readonly asked: readonly number[];
  readonly pauses_ms?: readonly number[];
  readonly targets?: readonly string[];
  readonly key?: string;
  readonly body?: string;
  readonly end: unknown;
}

const text = readFileSync(new URL("../../../cases.json", import.meta.url), "utf8");
const { cases } = parse(text) as { cases: readonly Case[] };
const WRITES = new Set(["command", "put", "send_dead_letters", "drop_dead_letters"]);
const STREAMS = new Set(["watch", "listen"]);

async function call(client: Client, [what, ...given]: Case["call"]): Promise<unknown> {
  const agent = client.agent("acme", "counter", "c1");
  const orders = client.keyspace("orders");
  switch (what) {
    case "command":
      return agent.command(given[0], { key: given[1] as string | undefined });
    case "number":
      return agent.command(Number(given[0]));
    case "query":
      return agent.query(given[0]);
    case "watch": {
      const answers: unknown[] = [];
      for await (const seen of agent.watch(given[0])) {
        answers.push(seen.answer ?? null);
        if (answers.length === given[1]) break;
      }
      return answers;
    }
    case "listen": {
      const listener = await agent.listen({ after: given[0] as string | null });
      const rows: unknown[] = [listener.position];
      if (given[1] === 0) listener.close();
      for await (const item of listener) {
        rows.push(item.missed ? [item.position] : [item.position, item.value]);
        if (rows.length > Number(given[1])) break;
      }
      return rows;
    }
    case "dead_letters":
      return (await agent.deadLetters()).map(({ effect, reason }) => [effect, reason]);
    case "send_dead_letters":
      return agent.sendDeadLetters({ key: given[0] as string | undefined });
    case "drop_dead_letters":
      return agent.dropDeadLetters({ key: given[0] as string | undefined });
    case "agents_with_dead_letters": {
      const rows: unknown[] = [];
      const found = client.agentsWithDeadLetters("acme", { module: (given[0] as string | null) ?? undefined });
      for await (const { module, key, letters, lastReason } of found) rows.push([module, key, letters, lastReason]);
      return rows;
    }
    case "get": {
      const { value, etag } = await orders.get(given[0] as string);
      return [new TextDecoder().decode(value), etag];
    }
    case "put":
      return orders.put(given[0] as string, given[1] as string, { ifMatch: given[2] as string });
    default:
      throw new Error(`no such call: ${what}`);
  }
}

for (const one of cases) {
  test(one.name, async (context) => {
    // Disable the shuffling, so that the client tries the nodes in the given order.
    context.mock.method(Math, "random", () => 0);
    const timeout = one.timeout_ms ?? 5_000;
    const servers = await Servers.start(one.answers, one.down);
    context.after(() => servers.stop());
    let end: unknown;
    try {
      end = await call(new Client(servers.addresses, { timeout }), one.call);
    } catch (error) {
      if (error instanceof DistAgentError) end = [error.name, error.code];
      else if (error instanceof TypeError && servers.asked.length === 0) end = ["mistake"];
      else throw error;
    }
    const { asked } = servers;
    assert.deepEqual([end, asked.map(({ server }) => server)], [one.end, one.asked]);
    if (asked.length === 0) return;
    if (one.body !== undefined) for (const { body } of asked) assert.equal(body, one.body);
    if (one.targets !== undefined) assert.deepEqual(asked.map(({ target }) => target), one.targets);
    const keys = [...new Set(asked.map(({ headers }) => headers["idempotency-key"]))];
    assert.equal(keys.length, 1, "all attempts must have the same idempotency key");
    assert.equal(keys[0] !== undefined, WRITES.has(one.call[0]));
    if (one.key !== undefined) assert.equal(keys[0], one.key);
    const hasOwnKey = one.key !== undefined || (one.call[0] === "command" && one.call[2] !== undefined);
    const kept = keys[0] === undefined || hasOwnKey ? undefined : String(timeout + 300_000);
    for (const { headers } of asked) assert.equal(headers["idempotency-keep-ms"], kept);
    for (const [index, { at, headers }] of asked.entries()) {
      const nodeTimeout = Number(headers["x-timeout-ms"]);
      // A stream has no deadline after its first event, so its later attempts may exceed the call's timeout.
      assert.ok(nodeTimeout > 0 && (nodeTimeout <= timeout || STREAMS.has(one.call[0])), `${nodeTimeout}`);
      const before = asked[index - 1];
      // A timer may fire a millisecond early.
      if (before !== undefined) assert.ok(at - before.at >= (one.pauses_ms?.[index] ?? 0) - 1.5, `${at - before.at}`);
    }
  });
}
