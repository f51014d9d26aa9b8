/** Tests the browser's limit on connections over HTTPS: with a node's own HTTP/2, and with a proxy for HTTP/1.1. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, request, type Server } from "node:https";
import type { AddressInfo } from "node:net";
import { dirname, join } from "node:path";
import { after, afterEach, before, beforeEach, describe, test } from "node:test";
import { chromium, type Browser, type BrowserContext, type Page } from "playwright-core";

import type { Agent } from "../src/index.js";
import { Nodes, skip } from "./nodes.js";
import { Site } from "./site.js";

// These variables exist in the page. They are the same agent, in two clients.
declare const topic: Agent<unknown, number, unknown, number, { value: number }>;
declare const twin: typeof topic;

/** The timeout of each step. Only a step that hangs reaches it. */
const timeout = 120_000;

/** Returns a proxy that serves only HTTP/1.1 with the node's certificate. */
function proxyFor(node: string, caFile: string): Server {
  const [ca, cert, key] = ["ca.pem", "n1.pem", "n1.key"].map((name) => readFileSync(join(dirname(caFile), name)));
  return createServer({ cert, key }, (asked, answer) => {
    const { headers } = asked;
    const passed = request(`${node}${asked.url}`, { method: asked.method, headers, ca, agent: false }, (given) => {
      for (const name of ["connection", "keep-alive", "transfer-encoding"]) delete given.headers[name];
      given.on("error", () => answer.destroy()).pipe(answer.writeHead(given.statusCode ?? 502, given.headers));
      answer.flushHeaders();
    });
    answer.on("close", () => passed.destroy());
    asked.pipe(passed).on("error", () => answer.destroy());
  });
}

async function listen(page: Page, count: number): Promise<void> {
  await page.evaluateHandle((length) => Promise.all(Array.from({ length }, () => topic.listen())), count);
}

void describe("a page that uses HTTPS", { skip }, () => {
  let browser: Browser, tabs: BrowserContext, nodes: Nodes, site: Site, proxy: Server;
  let [origin, node, http1] = ["", "", ""];

  before(async () => {
    site = await new Site().start();
    origin = `http://127.0.0.1:${site.port}`;
    const args = ["--ignore-certificate-errors", "--no-proxy-server"];
    browser = await chromium.launch({ executablePath: process.env["CHROMIUM"] ?? "", args });
    // Each time that Chromium answers a request for a client certificate, it retires its HTTP/2 connections. Streams
    // keep them open, so six of them can block all further requests.
    nodes = await Nodes.start("--secure", "--browsers", "--", "--allowed-origins", origin);
    node = nodes.known.nodes[0] ?? "";
    proxy = proxyFor(node, nodes.known.ca);
    await once(proxy.listen(0, "127.0.0.1"), "listening");
    http1 = `https://127.0.0.1:${(proxy.address() as AddressInfo).port}`;
  });
  after(async () => {
    site?.stop();
    proxy?.close();
    await Promise.all([browser?.close(), nodes?.stop()]);
  });
  beforeEach(async () => {
    tabs = await browser.newContext();
    tabs.setDefaultTimeout(timeout);
  });
  afterEach(() => tabs.close());

  async function open(address: string, key: string): Promise<Page> {
    const page = await tabs.newPage();
    await page.goto(origin);
    // Unlike a script tag, `import` reports a module that does not load.
    await page.evaluate(`import("dist-agent").then(({ Client }) => {
      const connect = () => new Client("${address}", ${JSON.stringify({ token: nodes.known.token, timeout })});
      for (const name of ["twin", "topic"]) globalThis[name] = connect().agent("acme", "topic", "${key}");
    })`);
    return page;
  }

  test("keeps a connection for commands with HTTP/1.1", async () => {
    const page = await open(http1, "one");
    await listen(page, 5);
    for (const number of [1, 2]) {
      const sixth = await page.evaluate(() => topic.listen({ timeout: 500 }).then(() => "opened", String));
      assert.match(sixth, /^NotHappened: too_many_streams/);
      assert.equal(await page.evaluate(() => topic.command({ publish: 1 })), number);
    }
  });

  test("keeps room for commands with HTTP/2, across its clients", async () => {
    const page = await open(node, "two");
    const first = await page.evaluateHandle(() => twin.listen());
    await listen(page, 254);
    const errors = await page.evaluate(() => {
      const calls = [topic.listen({ timeout: 2_000 }), twin.watch("count", { timeout: 2_000 }).next()];
      return Promise.all(calls.map((call) => call.then(() => "opened", String)));
    });
    for (const error of errors) assert.match(error, /^NotHappened: too_many_streams: .* 255 streams .* 256 .*close/);
    const replies = await page.evaluate(() =>
      Promise.all([topic, twin].flatMap((one) => Array.from({ length: 10 }, () => one.command({ publish: 1 })))),
    );
    assert.equal(new Set(replies).size, 20);

    // A closed stream frees its slot, and so does a stream that the node refuses.
    await first.evaluate((listener) => listener.close());
    assert.match(await page.evaluate(() => twin.watch("unknown").next().then(() => "opened", String)), /^Refused/);
    await listen(page, 1);
    assert.equal(await page.evaluate(() => twin.command({ publish: 1 })), 21);
  });

  test("gets a hint if other tabs fill the HTTP/2 connection", async () => {
    const [page, other] = [await open(node, "full"), await open(node, "full")];
    await listen(page, 128);
    await listen(other, 128);
    const error = await page.evaluate(() => topic.command({ publish: 1 }, { timeout: 1_000 }).then(String, String));
    assert.match(error, /^UnknownOutcome.*all tabs.* 256 /);
  });

  test("listens and sends commands in twenty tabs through one node", async () => {
    const numbers = Array.from({ length: 20 }, (_, index) => index);
    const pages = await Promise.all(numbers.map(() => open(node, "twenty")));
    const listeners = await Promise.all(pages.map((page) => page.evaluateHandle(() => topic.listen())));
    await Promise.all(pages.map((page, number) => page.evaluate((publish) => topic.command({ publish }), number)));
    for (const listener of listeners) {
      const received = await listener.evaluate(async (messages, count) => {
        const all: unknown[] = [];
        for await (const one of messages) if (!one.missed && all.push(one.value.value) === count) break;
        return all;
      }, numbers.length);
      assert.deepEqual(new Set(received), new Set(numbers));
    }
  });

  test("sends large bodies at the same time with HTTP/2", async () => {
    const page = await open(node, "large");
    const url = `${node}/v1/agents/acme/topic/large/command`;
    const headers = { authorization: `Bearer ${nodes.known.token}`, "x-timeout-ms": String(timeout) };
    const statuses = await page.evaluate(
      (to) => {
        const options = { method: "POST", headers: to.headers, body: '{"publish":1}'.padEnd(500_000) };
        return Promise.all(Array.from({ length: 12 }, async () => (await fetch(to.url, options)).status));
      },
      { url, headers },
    );
    assert.deepEqual(new Set(statuses), new Set([200]));
  });

  test("gets a hint if other tabs occupy the connections", async () => {
    const [page, other] = [await open(http1, "tabs"), await open(http1, "tabs")];
    await Promise.all([listen(page, 1), listen(other, 5)]);
    const error = await page.evaluate(() => topic.command({ publish: 1 }, { timeout: 1_000 }).then(String, String));
    assert.match(error, /^UnknownOutcome.*all tabs.*HTTP\/2/);
  });
});
