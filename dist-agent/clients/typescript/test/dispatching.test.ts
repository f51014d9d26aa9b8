/** Tests the requests that bypass `fetch`, with the undici of Node.js and with that of the package. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type RequestListener } from "node:http";
import type { AddressInfo } from "node:net";
import { test, type TestContext } from "node:test";
import { brotliCompressSync } from "node:zlib";
import { dispatch, dispatcherOf, isFetchOfNode, type Dispatcher } from "../src/dispatching.js";
import { Client } from "../src/index.js";
import { AttemptTimer } from "../src/timers.js";

// Node.js creates its dispatcher on first use. The package would otherwise install its own.
await new Response("").text();
const builtIn = dispatcherOf(undefined);
const { Agent } = await import("undici");

async function serve(context: TestContext, listener: RequestListener): Promise<string> {
  const server = createServer(listener).listen(0, "127.0.0.1");
  context.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

test("a replaced fetch sees all requests", async (context) => {
  const agent = new Client(await serve(context, (_, out) => void out.end('{"reply":1}'))).agent("q", "m", "k");
  assert.ok(isFetchOfNode());
  const spy = context.mock.method(globalThis, "fetch");
  assert.deepEqual([await agent.command(1), await agent.command(2), spy.mock.callCount()], [1, 1, 2]);
});

test("a compressed response is asked for again with fetch", async (context) => {
  const [body, keys] = [brotliCompressSync('{"reply":7}'), new Array<unknown>()];
  const address = await serve(context, (asked, out) => {
    keys.push(asked.headers["idempotency-key"]);
    out.writeHead(200, { "Content-Encoding": "br" }).end(body);
  });
  const agent = new Client(address).agent("q", "m", "k");
  assert.deepEqual([await agent.command(1), await agent.command(2)], [7, 7]);
  assert.deepEqual([keys.length, keys[0]], [3, keys[1]]);
});

for (const [name, dispatcher] of [["Node.js", builtIn], ["the package", dispatcherOf(new Agent())]] as const) {
  test(`the dispatcher of ${name} reads chunks and headers`, async (context) => {
    const text = "é".repeat(300_000);
    const address = await serve(context, (asked, out) => {
      out.writeHead(201, { "X-Leader": asked.url });
      out.write(Buffer.from(text).subarray(0, 7));
      out.end(Buffer.from(text).subarray(7));
    });
    assert.ok(dispatcher !== undefined);
    const timer = new AttemptTimer(10_000, undefined);
    const got = await dispatch(dispatcher, `${address}/a?b`, { method: "POST", headers: {}, body: "1" }, timer);
    timer.end();
    assert.deepEqual([got.status, got.headers.get("x-leader"), timer.hasBegun], [201, "/a?b", true]);
    assert.ok(new TextDecoder().decode(got.body) === text);
  });

  test(`the dispatcher of ${name} closes the connection of an aborted call`, async (context) => {
    const [controller, closed] = [new AbortController(), new Array<Promise<unknown>>()];
    const address = await serve(context, (asked) => {
      closed.push(once(asked.socket, "close"));
      controller.abort(new Error("gave up"));
    });
    const agent = new Client(address, { dispatcher }).agent("q", "m", "k");
    await assert.rejects(agent.command(1, { signal: controller.signal }), /gave up/);
    assert.equal((await Promise.all(closed)).length, 1);
  });
}

test("streams work with a dispatcher that has only the interface of undici 8", async (context) => {
  const [real, answer] = [dispatcherOf(new Agent()), "é".repeat(300_000)];
  const dispatcher: Dispatcher = {
    dispatch(options, handler) {
      if (typeof handler["onRequestStart"] !== "function") throw new Error("invalid onRequestStart method");
      const later = Object.entries(handler).filter(([name]) => /^on(Request|Response)/.test(name));
      const bound = later.map(([name, method]) => [name, (method as () => void).bind(handler)] as const);
      return real?.dispatch(options, Object.fromEntries(bound));
    },
  };
  const closed = new Array<Promise<unknown>>();
  const address = await serve(context, (asked, out) => {
    closed.push(once(asked.socket, "close").catch(() => {}));
    out.writeHead(200, { "Content-Type": "text/event-stream" });
    out.write(`data: {"active":true,"version":1,"answer":"${answer}"}\n\n`);
  });
  const agent = new Client(address, { dispatcher }).agent("q", "m", "k");
  assert.ok((await agent.until("get", () => true)) === answer);
  assert.equal((await Promise.all(closed)).length, 1);
});

test("a body that fetch cannot decode is an error", async (context) => {
  const address = await serve(context, (_, out) => {
    out.writeHead(200, { "Content-Encoding": "compress", "Content-Type": "text/event-stream", ETag: '"1"' }).end("x");
  });
  const client = new Client(address, { timeout: 1_000 });
  const expected = { name: "NotHappened", message: /encoded the response as "compress"/ };
  await Promise.all([
    assert.rejects(client.keyspace("orders").get("a"), expected),
    assert.rejects(client.agent("q", "m", "k").watch("get").next(), expected),
  ]);
});

test("a call ends at its deadline even if fetch ignores the signal", async (context) => {
  context.mock.method(globalThis, "fetch", () => new Promise(() => {}));
  const agent = new Client("http://127.0.0.1:1", { timeout: 50 }).agent("q", "m", "k");
  await assert.rejects(agent.command(1), { name: "UnknownOutcome" });
});
