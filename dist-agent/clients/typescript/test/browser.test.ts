/** Runs the client, and the scripts of the manual, in the browser that `CHROMIUM` names, with three real nodes. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { after, afterEach, before, beforeEach, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { decodeJwt, SignJWT } from "jose";
import { chromium, type Browser, type Page } from "playwright-core";

import { Call, type Answer, type Kind, type Lost } from "../src/core.js";
import { Client, type Agent, type Listener, type UnknownOutcome } from "../src/index.js";
import { ADMIN, folder, Nodes, SIGNER, skip, tokensFile } from "./nodes.js";
import { Proxy, Site } from "./site.js";

// These variables exist in the page.
declare const inbox: Agent<unknown, number, unknown, number>;
declare const shown: unknown[];

/** The timeout of each step. Only a step that hangs reaches it. */
const timeout = 120_000;

/** The lifetime of a token that should expire during a test. */
const SHORT = 3_000;

const manual = readFileSync(join(process.env["MANUAL"] ?? join(folder, "../../../docs"), "build/browsers.md"), "utf8");
const [withClient = "", withEventSource = ""] = Array.from(manual.matchAll(/```js\n(.*?)```/gs), (found) => found[1]);
const [setup = "", listening = ""] = withClient.split(/(?=const listener)/);

async function until(condition: () => boolean): Promise<void> {
  const signal = AbortSignal.timeout(timeout);
  while (!condition()) await sleep(20, undefined, { signal });
}

function refusal(status: number, error = "other"): Answer {
  return { status, body: Buffer.from(JSON.stringify({ error, message: error })) };
}

test("in a browser, a refusal proves nothing about a write if its cause may be new", () => {
  const [renewable, expired] = [{ ...refusal(401), withNewToken: "here" } as const, refusal(401, "expired")];
  const cases: [Kind, ...(Answer | Lost)[]][] = [
    ["unknown", expired],
    ["unknown", { status: 401, body: Buffer.from("Jwt is expired") }],
    ["unknown", { status: 401, body: Buffer.from('{"error": "other", "message": "", "detail": "token_expired"}') }],
    ["unknown", renewable, refusal(403)],
    ["unknown", refusal(429, "rate_limited")],
    ["unknown", refusal(503, "no_leader")],
    ["refused", renewable, refusal(400)],
    ["refused", renewable, refusal(409, "refused")],
    ["refused", refusal(401)],
    ["refused", { status: 401, body: Buffer.from('{"error": "unauthenticated", "message": "no signer is expired"}') }],
    ["refused", refusal(403)],
    ["not happened", { code: "no_token", reason: "", wasSent: false }],
  ];
  for (const [index, [kind, ...results]] of cases.entries()) {
    const deadline = results.length * 1_000;
    const call = new Call({ nodes: 1, first: 0, deadline, changes: true, isResentByRuntime: true });
    call.begin(1_000);
    const last = results.map((result, at) => call.after((at + 1) * 1_000, result)).at(-1);
    assert.equal(last && "problem" in last && last.problem.kind, kind, `case ${index}`);
  }
});

void describe("a page of another origin", { skip }, () => {
  let browser: Browser, nodes: Nodes, site: Site, proxy: Proxy, page: Page, server: Client;
  let [origin, user, users] = ["", "", 0];
  const errors: Error[] = [];

  before(async () => {
    site = await new Site().start();
    // With this name, the page is not a secure context.
    origin = `http://app.test:${site.port}`;
    const args = ["--host-resolver-rules=MAP app.test 127.0.0.1", "--no-proxy-server"];
    browser = await chromium.launch({ executablePath: process.env["CHROMIUM"] ?? "", args });
    nodes = await Nodes.start("--", "--allowed-origins", origin, "--tokens", tokensFile());
    server = new Client(nodes.known.nodes, { token: ADMIN, timeout });
  });
  after(async () => {
    site?.stop();
    await Promise.all([browser?.close(), nodes?.stop()]);
  });
  beforeEach(async () => {
    user = `user/é ${(users += 1)}`;
    [site.user, site.expires, site.tokens.length] = [user, undefined, 0];
    proxy = await new Proxy(nodes.known.nodes[0] ?? "").start();
    page = await browser.newPage();
    page.setDefaultTimeout(timeout);
    page.on("pageerror", (error) => errors.push(error));
  });
  afterEach(async () => {
    await page.close();
    proxy.stop();
    assert.deepEqual(errors.splice(0), []);
  });

  /** Opens the page, creates `inbox` as the manual does, and starts the script. */
  async function open(addresses: readonly string[], script = "", address = origin): Promise<void> {
    await page.goto(address);
    const content = `
      const [userId, node, shown] = ${JSON.stringify([user, addresses[0], []])};
      const show = (message) => shown.push(message.value ?? message);
      ${setup.replace("(nodes, { token })", `(${JSON.stringify(addresses)}, { token, timeout: ${timeout} })`)}
      Object.assign(globalThis, { inbox, shown });
      ${script}`;
    await page.addScriptTag({ type: "module", content });
    await page.waitForFunction(() => "inbox" in globalThis);
  }

  async function shows(...expected: unknown[]): Promise<void> {
    await page.waitForFunction((last) => shown.includes(last), expected.at(-1));
    assert.deepEqual(await page.evaluate(() => shown), expected);
  }

  function publish(value: unknown): Promise<unknown> {
    return server.agent("default", "topic", user).command({ publish: value });
  }

  /** Waits until all tokens so far have expired. Later tokens last long. */
  async function expiry(): Promise<void> {
    site.expires = undefined;
    const { exp = 0 } = decodeJwt(site.tokens.at(-1) ?? "");
    await until(() => Date.now() >= (exp + 1) * 1_000);
  }

  /** Returns a growing list with the number of the node of each stream that the page opens. */
  function streams(): number[] {
    const numbers: number[] = [];
    page.on("response", (response) => {
      const url = new URL(response.url());
      if (url.pathname.endsWith("/listen") && response.ok()) numbers.push(nodes.known.nodes.indexOf(url.origin) + 1);
    });
    return numbers;
  }

  test("gets each message once, through an expired token and a killed node", async () => {
    site.expires = SHORT;
    const opened = streams();
    await open(nodes.known.nodes, listening);
    assert.equal(await page.evaluate(() => isSecureContext), false);
    await shows("hello");

    site.user = undefined;
    await expiry();
    await publish("without a token");
    assert.deepEqual(await page.evaluate(() => shown), ["hello"]);
    site.user = user;
    await shows("hello", "without a token");

    const [victim, numbers] = [opened.at(-1), Array.from({ length: 30 }, (_, number) => number)];
    const sent = page.evaluate(async (all) => {
      for (const number of all) await inbox.command({ publish: number });
    }, numbers);
    await page.waitForFunction(() => shown.includes(0));
    await Promise.all([nodes.send(`kill ${victim}`), sent]);
    assert.equal(await page.evaluate(() => inbox.command({ publish: "last" })), 33);
    await shows("hello", "without a token", ...numbers, "last");
    assert.notEqual(opened.at(-1), victim);
    assert.match(String(await page.evaluate(() => inbox.query("count").catch(String))), /^Refused: forbidden/);
    await nodes.send(`start ${victim}`);
  });

  test("leaves a silent node", async () => {
    const opened = streams();
    await page.clock.install();
    await open(nodes.known.nodes, listening);
    await shows("hello");
    const victim = opened.at(-1);
    await nodes.send(`pause ${victim}`);
    try {
      await page.clock.fastForward(40_000);
      await publish("later");
      await shows("hello", "later");
    } finally {
      await nodes.send(`resume ${victim}`);
    }
  });

  for (const [name, script] of Object.entries({ "a bundle": listening, "an EventSource": withEventSource })) {
    test(`continues with ${name} after an expired token, and after a 502 with or without CORS headers`, async () => {
      site.expires = SHORT;
      await open([proxy.address], script, `${origin}/bundled`);
      if (script === withEventSource) await publish("hello");
      await shows("hello");
      await expiry();
      await publish("renewed");
      await shows("hello", "renewed");
      proxy.failures.push({}, { "Access-Control-Allow-Origin": origin });
      proxy.breakConnections();
      await publish("meanwhile");
      await shows("hello", "renewed", "meanwhile");
      assert.deepEqual(proxy.failures, []);
    });
  }

  test("gets UnknownOutcome if the browser itself repeats a command, and the token has expired meanwhile", async () => {
    const jwt = new SignJWT({ sub: user, exp: 1, agents: [] }).setProtectedHeader({ alg: "HS256", kid: SIGNER.signer });
    const expired = await jwt.sign(Buffer.from(SIGNER.secret));
    proxy.insteadOfNextReply = () => ([site.user, proxy.token] = [undefined, expired]);
    // Stop the page's clock, so that no attempt times out.
    await page.clock.install({ time: 0 });
    await open([proxy.address]);
    await page.clock.pauseAt(timeout);
    const failed: string[] = [];
    page.on("requestfailed", (request) => failed.push(request.url()));
    const refused = page.waitForResponse((response) => response.status() === 401);
    const call = page.evaluateHandle(() => inbox.command({ publish: "once" }).catch((thrown: unknown) => thrown));
    await refused;
    assert.ok(!failed.join().includes("/command"), "the page has not seen the broken connection");
    await Promise.all([page.waitForResponse((response) => response.status() === 403), page.clock.resume()]);
    await page.clock.fastForward(timeout);
    const error = await call;
    assert.match(await error.evaluate((thrown) => String(thrown)), /^UnknownOutcome.*no_token/);
    [site.user, proxy.token] = [user, undefined];
    assert.equal(await error.evaluate((thrown) => (thrown as UnknownOutcome).retry()), 1);
  });

  test("keeps a connection for commands, and needs few preflights", async () => {
    await open([proxy.address]);
    const [error, replies] = await page.evaluate(async () => {
      const listeners: Listener<unknown>[] = await Promise.all(Array.from({ length: 5 }, () => inbox.listen()));
      const sixth = await inbox.listen({ timeout: 100 }).then(() => "opened", String);
      const all = await Promise.all(Array.from({ length: 300 }, () => inbox.command({ publish: 1 })));
      listeners[0]?.close();
      await inbox.listen();
      return [sixth, all] as const;
    });
    assert.match(error, /^NotHappened: too_many_streams: .*HTTP\/2/);
    assert.deepEqual([new Set(replies).size, Math.max(...replies), site.tokens.length], [300, 300, 1]);
    proxy.methods.length = 0;
    await page.evaluate(() => inbox.command({ publish: 1 }));
    assert.ok(!proxy.methods.includes("OPTIONS"));
  });

  test("can do nothing if its origin is not allowed, and the error names the setting", async () => {
    const other = `http://127.0.0.1:${site.port}`;
    await open(nodes.known.nodes, "", other);
    let failures: string[];
    // On a slow machine, the first calls may end before the token arrives.
    do {
      failures = await page.evaluate(() => {
        const calls = [inbox.listen({ timeout: 1_000 }), inbox.command({ publish: 1 }, { timeout: 1_000 })];
        return Promise.all(calls.map((call) => call.then(() => "succeeded", String)));
      });
    } while (failures.join().includes("has not returned"));
    for (const failure of failures) assert.ok(failure.includes(`--allowed-origins contains ${other}`), failure);
    assert.equal(await publish("first"), 1);
  });
});
