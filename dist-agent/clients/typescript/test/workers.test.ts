/** Tests a client that the requests of a Cloudflare Worker share. The runtime drops the I/O of a request that ends. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextRequest } from "node:timers/promises";

Reflect.set(globalThis, "WebSocketPair", Object);
const { Client } = await import("../src/index.js");

const NODE = "http://127.0.0.1:1";

function dropped<T>(): Promise<T> {
  return new Promise(() => {});
}

/** Replies to each command of a request with 1. */
function reply(_: unknown, { body }: RequestInit = {}): Promise<Response> {
  const { commands } = JSON.parse(body as string) as { commands?: unknown[] };
  return Promise.resolve(Response.json(commands ? { results: commands.map(() => ({ reply: 1 })) } : { reply: 1 }));
}

test("calls do not wait for those of requests that have ended", async (context) => {
  const agent = new Client(NODE).agent("q", "m", "k");
  const spy = context.mock.method(globalThis, "fetch", dropped<Response>);
  context.mock.timers.enable({ apis: ["setTimeout"] });
  for (let request = 0; request < 100; request += 1) {
    void agent.command(1);
    void agent.query(1);
    await nextRequest();
  }
  context.mock.timers.reset();
  context.mock.method(globalThis, "fetch", reply);
  assert.deepEqual([await agent.command(1), spy.mock.callCount()], [1, 200]);
});

test("calls that begin together still share requests", async (context) => {
  const [agent, spy] = [new Client(NODE).agent("q", "m", "k"), context.mock.method(globalThis, "fetch", reply)];
  await Promise.all(Array.from({ length: 200 }, () => agent.command(1)));
  assert.equal(spy.mock.callCount(), 5);
});

test("a call does not wait long for a token that another request has asked for", async (context) => {
  context.mock.method(globalThis, "fetch", reply);
  const tokens = [dropped<string>(), "token"];
  const agent = new Client(NODE, { token: () => tokens.shift() ?? "" }).agent("q", "m", "k");
  await assert.rejects(agent.command(1, { timeout: 20 }), { code: "no_token" });
  assert.equal(await agent.command(1, { timeout: 4_000 }), 1);
});
