/** Tests the requests that bypass `fetch`, with the undici of Node.js and with that of the package. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type RequestListener } from "node:http";
import type { AddressInfo } from "node:net";
import { test, type TestContext } from "node:test";
import { gzipSync } from "node:zlib";
import { dispatch, dispatcherOf, isFetchOfNode } from "../src/dispatching.js";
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

for (const [name, dispatcher] of [["Node.js", builtIn], ["the package", dispatcherOf(new Agent())]] as const) {
  test(`the dispatcher of ${name} reads chunks, compressed bodies and headers`, async (context) => {
    const text = "é".repeat(300_000);
    const address = await serve(context, (asked, out) => {
      const body = asked.url === "/a/zip?b" ? gzipSync(text) : Buffer.from(text);
      out.writeHead(201, { "X-Leader": "n1", ...(asked.url === "/a/zip?b" ? { "Content-Encoding": "gzip" } : {}) });
      out.write(body.subarray(0, 7));
      out.end(body.subarray(7));
    });
    assert.ok(dispatcher !== undefined);
    for (const path of ["/a/plain", "/a/zip?b"]) {
      const timer = new AttemptTimer(10_000, undefined);
      const got = await dispatch(dispatcher, address + path, { method: "POST", headers: {}, body: "1" }, timer);
      timer.end();
      assert.deepEqual([got.status, got.headers.get("x-leader"), timer.hasBegun], [201, "n1", true]);
      assert.ok(new TextDecoder().decode(got.body) === text);
    }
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
