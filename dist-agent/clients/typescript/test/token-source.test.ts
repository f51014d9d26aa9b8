/** Tests how the client gets and renews its token. */

import assert from "node:assert/strict";
import { describe, test, type TestContext } from "node:test";

import { Client, UnknownOutcome } from "../src/index.js";
import { failure, Servers, type Answer, type Asked } from "./servers.js";

const REFUSED: Answer = [401, "unauthenticated"];
const times = (length: number, answer: Answer): Answer[] => Array.from({ length }, () => answer);
const never = (): Promise<string> => new Promise(() => {});
const offline = (): Promise<string> => Promise.reject(new Error("offline"));

/** `get` receives the number of its call, from 1. `calls` has the time of each call. */
async function start(context: TestContext, answers: Answer[], get: (call: number) => string | Promise<string>) {
  const [servers, calls] = [await Servers.start(answers), [] as number[]];
  context.after(() => servers.stop());
  const client = new Client(servers.addresses, { token: () => get(calls.push(performance.now())), timeout: 60_000 });
  return { client, agent: client.agent("acme", "counter", "c1"), asked: servers.asked, calls };
}

function refuseFirstToken({ headers, body }: Asked): Answer {
  if (headers.authorization === "Bearer 1") return REFUSED;
  const { commands } = JSON.parse(body) as { commands?: unknown[] };
  return { bytes: JSON.stringify(commands ? { results: commands.map(() => ({ reply: 1 })) } : { reply: 1 }) };
}

void describe("a function for the token", { concurrency: true }, () => {
  test("is called once for many refused calls, which stay in batches", async (context) => {
    const { client, agent, calls } = await start(context, times(200, refuseFirstToken), String);
    const batch = client.commands("acme", [{ module: "counter", key: "c1", command: "add" }]);
    await Promise.all(Array.from({ length: 1_000 }, () => agent.command("add")));
    assert.deepEqual([await batch, calls.length], [[{ reply: 1 }], 2]);
  });

  test("keeps the node and the idempotency key after an expiry", async (context) => {
    const { agent, asked } = await start(context, [{ reply: 1 }, REFUSED, { reply: 2 }], String);
    assert.deepEqual([await agent.command("add"), await agent.command("add")], [1, 2]);
    const [, refused, renewed] = asked.map(({ server, headers }) => [server, headers["idempotency-key"]]);
    assert.deepEqual([renewed, asked[2]?.headers.authorization], [refused, "Bearer 2"]);
  });

  test("is called with growing pauses, until five tokens were refused", async (context) => {
    const { agent, asked, calls } = await start(context, times(9, REFUSED), () => "the same");
    await assert.rejects(agent.listen(), { name: "Refused", code: "unauthenticated" });
    assert.deepEqual([calls.length, asked.length, new Set(asked.map(({ server }) => server)).size], [5, 5, 3]);
    assert.ok((calls[4] ?? 0) - (calls[0] ?? 0) > 3_000);
  });

  for (const [name, get, message] of [
    ["fails", offline, /offline/],
    ["hangs", never, /has not returned/],
    ["returns nothing", () => undefined as never, /type undefined/],
  ] as const) {
    test(`is called again if it ${name}`, async (context) => {
      let works = false;
      const { agent, asked, calls } = await start(context, [{ reply: 1 }], () => (works ? "good" : get()));
      await assert.rejects(agent.listen({ signal: AbortSignal.timeout(10) }), { name: "TimeoutError" });
      await assert.rejects(agent.command("add", { timeout: 600 }), { name: "NotHappened", code: "no_token", message });
      assert.ok(calls.length <= 4 && asked.length === 0);
      works = true;
      assert.equal(await agent.command("add"), 1);
    });
  }

  test("leaves an outcome unknown if all later tokens are refused", async (context) => {
    const { agent } = await start(context, ["break", ...times(5, REFUSED)], String);
    await assert.rejects(agent.command("add"), { name: "UnknownOutcome", status: 401 });
  });

  test("leaves an outcome unknown if it fails", async (context) => {
    const { agent } = await start(context, ["break", REFUSED], (call) => (call === 1 ? "first" : offline()));
    const error = await failure(agent.command("add", { timeout: 4_000 }), UnknownOutcome);
    await assert.rejects(error.retry({ timeout: 100 }), UnknownOutcome);
  });
});
