/** Tests which commands `Client.commands` sends again, on fake nodes. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { Refused, UnknownOutcome, type BatchResult } from "../src/index.js";
import { connect, type Answer, type Asked } from "./servers.js";

const COMMANDS = ["a", "b", "b", "c"].map((key, add) => ({ module: "counter", key, command: { add } }));

function failed(status: number, error: string, retryAfter?: number): object {
  return { status, error, message: "as the test says", retry_after_ms: retryAfter };
}

function remembered(status: number, error: string): object {
  return { ...failed(status, error), remembered: true };
}

function results(...all: object[]): Answer {
  return { bytes: JSON.stringify({ results: all }) };
}

function keys(asked: Asked | undefined): string[] {
  const { commands } = JSON.parse(asked?.body ?? "") as { commands: { idempotency_key: string }[] };
  return commands.map((item) => item.idempotency_key);
}

function shown(all: readonly BatchResult[]): unknown[] {
  return all.map(({ reply, error }) => error?.name ?? reply);
}

test("only commands without an outcome are repeated under their keys", async (context) => {
  const first = results({ reply: 1 }, failed(504, "unknown_outcome"), failed(503, "not_run"), failed(400, "wrong"));
  const last = results({ reply: 2 }, { reply: 3 });
  const [client, asked] = await connect(context, [[503, "not_ready"], first, "break", last]);
  assert.deepEqual(shown(await client.commands("acme", COMMANDS)), [1, 2, 3, "Refused"]);
  const sent = keys(asked[0]);
  assert.equal(new Set(sent).size, 4);
  assert.deepEqual(asked.map(keys), [sent, sent, sent.slice(1, 3), sent.slice(1, 3)]);
});

test("a command never overtakes one that ended without an outcome", async (context) => {
  const late = failed(429, "rate_limited", 60_000);
  const first = results(failed(503, "no_leader"), late, failed(503, "not_run"), { reply: 4 });
  const [client, asked] = await connect(context, [first, results({ reply: 1 })]);
  assert.deepEqual(shown(await client.commands("acme", COMMANDS)), [1, "NotHappened", "NotHappened", 4]);
  assert.deepEqual(keys(asked[1]), keys(asked[0]).slice(0, 1));
});

test("an answer that is not from a node leaves the outcome unknown", async (context) => {
  const [client, asked] = await connect(context, [{ bytes: "<html>" }, { reply: 7 }]);
  const [result] = await client.commands("acme", COMMANDS.slice(0, 1));
  assert.ok(result?.error instanceof UnknownOutcome);
  assert.equal(await result.error.retry(), 7);
  assert.deepEqual([asked[1]?.headers["idempotency-key"]], keys(asked[0]));
  assert.deepEqual(await client.commands("acme", []), []);
});

test("a command can forget refusals, and a remembered error settles a lost answer", async (context) => {
  const answer = results({ reply: 1 }, remembered(409, "refused"), remembered(404, "agent_not_found"));
  const [client, asked] = await connect(context, ["break", answer]);
  const fix = { module: "counter", key: "a", command: { add: 7 }, idempotencyKey: "fix-7", forgetRefusals: true };
  const all = await client.commands("acme", [fix, ...COMMANDS.slice(2)]);
  assert.deepEqual(shown(all), [1, "Refused", "NotFound"]);
  const error = all[1]?.error;
  assert.ok(error instanceof Refused && error.isRemembered && error.refusal === undefined);
  const { commands } = JSON.parse(asked[0]?.body ?? "") as { commands: { idempotency_refusals?: string }[] };
  assert.deepEqual(commands.map((item) => item.idempotency_refusals), ["forget", undefined, undefined]);
});
