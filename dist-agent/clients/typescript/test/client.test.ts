/** Tests the retry policy in virtual time, and other behavior that `cases.json` does not cover. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { Agent } from "undici";

import { Call, Names, WINDOW, type Answer, type Lost, type Send, type Serial } from "../src/core.js";
import { Client, UnknownOutcome } from "../src/index.js";
import { parse, write } from "../src/json.js";
import { agentPath, Changes, command, page, put } from "../src/requests.js";
import { Servers } from "./servers.js";

function play(call: Call, got: Answer | Lost, takes: (send: Send) => number): [Send[], unknown, number] {
  const sent: Send[] = [];
  let now = 0;
  let step = call.begin(now);
  while ("send" in step) {
    sent.push(step.send);
    now += step.send.pause + takes(step.send);
    step = call.after(now, got);
  }
  return [sent, "problem" in step ? step.problem.kind : step, now];
}

test("a call lasts until its deadline", () => {
  const body = new TextEncoder().encode('{"error":"not_ready","message":"it starts"}');
  const call = new Call({ nodes: 3, first: 2, deadline: 10_000, changes: true });
  const [sent, end, now] = play(call, { status: 503, body }, () => 0);
  assert.equal(end, "not happened");
  assert.ok(now > 9_000 && now <= 10_000, `${now}`);
  assert.deepEqual(sent.slice(0, 4).map(({ node }) => node), [2, 0, 1, 2]);
  const pauses = sent.map(({ pause }) => pause);
  assert.deepEqual(pauses.filter((_, index) => index % 3 === 0).slice(0, 8), [0, 25, 50, 100, 200, 400, 800, 1_000]);
  assert.ok(pauses.every((pause, index) => index % 3 === 0 || pause === 0));
});

test("a refusal is retried only if there is time for the answer", () => {
  const body = new TextEncoder().encode('{"error":"quota_limit_reached","message":"full","retry_after_ms":1000}');
  const call = new Call({ nodes: 1, first: 0, deadline: 3_500, changes: true });
  const [sent, end] = play(call, { status: 429, body }, () => 700);
  assert.deepEqual([sent.length, end], [2, "not happened"]);
});

test("a node that hangs does not use up the deadline", () => {
  const call = new Call({ nodes: 2, first: 0, deadline: 20_000, changes: true });
  const [sent, end] = play(call, { reason: "silence", wasSent: true }, ({ timeout }) => timeout);
  const tries = sent.map(({ node, timeout, nodeTimeout }) => [node, timeout, nodeTimeout]);
  assert.deepEqual(tries, [[0, 4_000, 3_800], [1, 8_000, 7_800], [0, 7_975, 7_775]]);
  assert.equal(end, "unknown");
});

test("an unreachable node does not hide the retry delay of another node", () => {
  const body = new TextEncoder().encode('{"error":"overloaded","message":"too many keys","retry_after_ms":7200000}');
  const call = new Call({ nodes: 2, first: 0, deadline: 10_000, changes: true });
  let now = 0;
  let step = call.begin(now);
  while ("send" in step) {
    now += step.send.pause;
    step = call.after(now, step.send.node === 0 ? { status: 429, body } : { reason: "refused", wasSent: false });
  }
  assert.ok(now <= 10_000, `${now}`);
  const problem = { kind: "not happened", code: "overloaded", message: "too many keys", status: 429 };
  assert.deepEqual(step, { problem: { ...problem, retryAfter: 7_200_000 } });
});

test("every open serial stays within the window of its client name", () => {
  let seed = 1;
  const chance = (): number => (seed = (seed * 48_271) % 2_147_483_647) / 2_147_483_647;
  let count = 0;
  const names = new Names(() => `n${(count += 1)}`);
  const highest = new Map<string, number>();
  const open: Serial[] = [];
  for (let step = 0; step < 20_000; step += 1) {
    if (open.length < 200 && chance() < 0.6) {
      const serial = names.take();
      const { name } = serial.lane;
      assert.equal(serial.number, (highest.get(name) ?? 0) + 1);
      highest.set(name, serial.number);
      open.push(serial);
      const distance = String(serial.number - Math.min(...serial.lane.open)).padStart(2, "0");
      assert.equal(serial.key, `_auto7_${name}:${serial.number}${distance}`);
      for (const { lane, number } of open) assert.ok((highest.get(lane.name) ?? 0) - number < WINDOW);
    } else {
      const [serial] = open.splice(Math.floor(chance() * open.length), 1);
      if (chance() < 0.02) serial?.abandon();
      else serial?.close();
    }
  }
  assert.ok(count > 4);
});

test("an aborted write stays open only if a cleanup resumes it", () => {
  const names = new Names(() => "a");
  const [plain, resumed] = [names.take(), names.take()];
  resumed.isResumed = true;
  plain.interrupt();
  resumed.interrupt();
  assert.equal(names.take().key, "_auto7_a:301");
});

test("events are parsed with any chunk size", () => {
  const first = ':\n\nevent: agent\nid: 3\ndata: {"active":true,"version":3,"answer":"é"}\r\n\r\n';
  const events = new TextEncoder().encode(`${first}data:{"active":false}\n\n`);
  for (let size = 1; size < events.length; size += 1) {
    const changes = new Changes();
    const found = [];
    for (let at = 0; at < events.length; at += size) found.push(...changes.read(events.subarray(at, at + size)));
    assert.deepEqual(found, [{ active: true, version: 3, answer: "é" }, { active: false }]);
  }
});

test("reading and writing JSON never changes a value silently", () => {
  const long = 1234567890123456789n;
  const texts: [string, unknown][] = [
    ["9007199254740991", 9007199254740991],
    ["[-9007199254740993,1]", [-9007199254740993n, 1]],
    ['{"12345678901234567890":{"id":1234567890123456789},"b":1.5}', { "12345678901234567890": { id: long }, b: 1.5 }],
    ["[1.2345678901234567,0.1234567890123456]", [1.2345678901234567, 0.1234567890123456]],
    // Digits inside a string stay a string, even after an escaped quote. An escaped backslash escapes nothing else.
    [String.raw`["1234567890123456789","\"1234567890123456789"]`, [`${long}`, `"${long}`]],
    [String.raw`["\\",1234567890123456789]`, ["\\", long]],
    // Strings that look like the internal marker of a `bigint` stay strings, too.
    [String.raw`["\u0000\u00001",{"\u00001":1234567890123456789}]`, ["\0\x001", { "\x001": long }]],
    [String.raw`["\\u0000",1234567890123456789]`, ["\\u0000", long]],
  ];
  for (const [text, value] of texts) {
    assert.deepEqual(parse(text), value);
    assert.equal(write(value), text);
  }
  assert.deepEqual(parse("[ 1234567890123456789 , 1e20, -0.0 ]"), [long, 1e20, -0]);
  // `JSON.stringify` writes -0 as 0, and nodes treat both as the same number.
  assert.equal(write(-0), "0");
  assert.equal(write({ at: new Date(0), left: undefined }), '{"at":"1970-01-01T00:00:00.000Z"}');
  for (const wrong of [Number.NaN, [Infinity], { a: { b: -Infinity } }, [new Date("no date")], undefined]) {
    assert.throws(() => write(wrong), { name: "TypeError", message: /JSON/ });
  }
  for (const wrong of ["", "{", "[1234567890123456789", '"1234567890123456789']) {
    assert.throws(() => parse(wrong), SyntaxError);
  }
  // These numbers would overflow to infinity.
  for (const wrong of ["1e400", "-1.5E+999", `1${"0".repeat(400)}.5`]) {
    const isNamed = (error: Error): boolean => error.message.startsWith(`the number ${wrong} overflows`);
    assert.throws(() => parse(`{"a":["1e400",${wrong}]}`), isNamed);
  }
  assert.deepEqual(parse('["1e400","\\"1e400",1e308]'), ["1e400", '"1e400', 1e308]);
});

test("X-Exact-Integers is sent only if the body has a bigint beyond 64 bits", () => {
  const json = { "Content-Type": "application/json" };
  // The first value is a double, although `JSON.stringify` writes it like an integer. The others fit into 64 bits.
  for (const value of [1.2345678901234568e20, 5n, 2n ** 64n - 1n, -(2n ** 63n)]) {
    assert.deepEqual(command("/", value, { key: "key" }).headers, json);
  }
  for (const value of [2n ** 64n, -(2n ** 63n) - 1n, { a: [123456789012345680000n] }]) {
    assert.deepEqual(command("/", value, { key: "key" }).headers, { ...json, "X-Exact-Integers": "true" });
  }
});

test("a number that overflows in an answer causes an error that quotes it", async (context) => {
  const servers = await Servers.start([{ bytes: '{"answer":1e400}' }, { events: [null] }]);
  context.after(() => servers.stop());
  const agent = new Client(servers.addresses[0] ?? "").agent("acme", "counter", "c1");
  await assert.rejects(agent.query("get"), { name: "NotHappened", message: /the number 1e400 / });
  const event = new TextEncoder().encode('data: {"active":true,"version":3,"answer":1e400}\n\n');
  assert.throws(() => new Changes().read(event), /the number 1e400 /);
  // An invalid event ends the watch. The client must not reconnect forever and get the same event each time.
  await assert.rejects(agent.watch("get").next(), { name: "NotHappened", code: "http_200" });
  assert.equal(servers.asked.length, 2);
});

test("names, keys and settings are encoded or refused", () => {
  assert.equal(agentPath("acme", "room", "a/b é%?#"), "/v1/agents/acme/room/a%2Fb%20%C3%A9%25%3F%23");
  for (const wrong of ["", ".", "..", "a\ud83d", undefined, null, {}, ["a"]]) {
    assert.throws(() => agentPath("acme", "room", wrong as string), TypeError);
  }
  for (const wrong of ["a\ud83d", null]) {
    assert.throws(() => page("/v1/kv/orders", wrong as string, undefined), /must be a string|whole characters/);
  }
  for (const wrong of ["", " a", "a\n", '"a"', "é", "x".repeat(256)]) {
    assert.throws(() => command("/", null, { key: wrong }), /must be 1 to 255/);
  }
  assert.throws(() => command("/", undefined, { key: "key" }), /JSON/);
  for (const nodes of [[], "127.0.0.1:8101", ["ftp://n1"], ""]) {
    assert.throws(() => new Client(nodes), /such as http:\/\/127\.0\.0\.1:8101/);
  }
  assert.throws(() => new Client("http://n1:8101", { token: "secret\n" }), /line break/);
  for (const address of ["http://ann:MARK@n1", "ann:MARK@n1", "http://ann:MARK/@n1", "http://n1?key=MARK"]) {
    assert.throws(() => new Client(address), (error: Error) => /^(?!.*MARK).*node address/.test(error.message));
  }
  for (const timeout of [0, -1, 3_600_001, Number.NaN]) {
    assert.throws(() => new Client("http://n1:8101", { timeout }), /milliseconds/);
  }
});

test("retry resolves an unknown outcome with the same idempotency key", async (context) => {
  const overloaded = Array.from({ length: 5 }, () => [429, "overloaded", 60_000] as const);
  const servers = await Servers.start(["break", ...overloaded, { reply: 1 }, { reply: 2 }]);
  context.after(() => servers.stop());
  const agent = new Client(servers.addresses).agent("acme", "counter", "c1");
  const unknown = await agent.command({ add: 1 }).catch((error: unknown) => error);
  assert.ok(unknown instanceof UnknownOutcome);
  assert.equal(await agent.command({ add: 1 }), 1);
  assert.equal(await unknown.retry(), 2);
  const keys = servers.asked.map(({ headers }) => headers["idempotency-key"]);
  assert.equal(new Set(keys.toSpliced(6, 1)).size, 1);
  assert.notEqual(keys[6], keys[0]);
});

test("retry sends nothing once the idempotency key may have expired", async (context) => {
  const overloaded = Array.from({ length: 5 }, () => [429, "overloaded", 60_000] as const);
  const servers = await Servers.start(["break", ...overloaded, { reply: 1 }]);
  context.after(() => servers.stop());
  const unknown = await new Client(servers.addresses)
    .agent("acme", "counter", "c1")
    .command({ add: 1 })
    .catch((error: unknown) => error);
  assert.ok(unknown instanceof UnknownOutcome);
  const began = Date.now();
  const clock = context.mock.method(Date, "now", () => began + 250_000);
  await assert.rejects(unknown.retry(), /twice/);
  clock.mock.mockImplementation(() => began + 240_000);
  assert.equal(await unknown.retry(), 1);
});

test("an outcome stays unknown until a node returns the result", async (context) => {
  const overloaded = Array.from({ length: 8 }, () => [429, "overloaded", 60_000] as const);
  const servers = await Servers.start(["break", ...overloaded, [403, "forbidden"], { reply: 1 }]);
  context.after(() => servers.stop());
  const agent = new Client(servers.addresses).agent("acme", "counter", "c1");
  let send: () => Promise<unknown> = () => agent.command({ add: 1 });
  for (let time = 0; time < 3; time += 1) {
    const unknown = await send().catch((error: unknown) => error);
    assert.ok(unknown instanceof UnknownOutcome, String(unknown));
    send = unknown.retry;
  }
  assert.equal(await send(), 1);
  assert.equal(new Set(servers.asked.map(({ headers }) => headers["idempotency-key"])).size, 1);
});

test("a command fails with NotHappened if the node never accepts the connection", async (context) => {
  // This server's accept queue is full, so the kernel does not respond to connection attempts.
  const script = `
import socket, sys
server = socket.create_server(("127.0.0.1", 0), backlog=0)
waiting = [socket.socket() for _ in range(3)]
for one in waiting:
    one.setblocking(False)
    one.connect_ex(server.getsockname())
print(server.getsockname()[1], flush=True)
sys.stdin.read()`;
  const server = spawn("python3", ["-c", script], { stdio: ["pipe", "pipe", "inherit"] });
  context.after(() => server.stdin.end());
  const [port] = (await once(server.stdout, "data")) as [Buffer];
  const silent = `http://127.0.0.1:${String(port).trim()}`;
  const call = new Client(silent, { timeout: 500 }).agent("acme", "counter", "c1").command({ add: 1 });
  await assert.rejects(call, { name: "NotHappened", code: "unreachable" });
});

test("a command fails with NotHappened if it times out waiting for a free connection", async (context) => {
  const servers = await Servers.start(["hang", "hang"]);
  context.after(() => servers.stop());
  // Simulate a browser whose connections are all in use.
  const dispatcher = new Agent({ connections: 1 });
  const agent = new Client(servers.addresses[0] ?? "", { timeout: 500, dispatcher }).agent("acme", "counter", "c1");
  const first = assert.rejects(agent.command({ add: 1 }, { timeout: 1_500 }), { name: "UnknownOutcome" });
  while (servers.asked.length === 0) await new Promise(setImmediate);
  await assert.rejects(agent.command({ add: 1 }), { name: "NotHappened" });
  await first;
  assert.equal(servers.asked.length, 1);
});

test("a timeout is an unknown outcome if fetch does not report when it sends", async (context) => {
  const servers = await Servers.start(["hang"]);
  context.after(() => servers.stop());
  const { fetch } = globalThis;
  // Simulate a `fetch` that ignores `dispatcher`, as in other runtimes and some frameworks.
  context.mock.method(globalThis, "fetch", (url: string, settings: RequestInit & { dispatcher?: unknown }) => {
    const { dispatcher: _, ...others } = settings;
    return fetch(url, others);
  });
  const agent = new Client(servers.addresses[0] ?? "", { timeout: 500 }).agent("acme", "counter", "c1");
  await assert.rejects(agent.command({ add: 1 }), { name: "UnknownOutcome" });
  assert.equal(servers.asked.length, 1);
});

test("one signal can abort any number of calls", async (context) => {
  const servers = await Servers.start(Array.from({ length: 40 }, () => "hang"));
  context.after(() => servers.stop());
  const warnings: Error[] = [];
  const warn = (warning: Error): void => void warnings.push(warning);
  process.on("warning", warn);
  context.after(() => process.off("warning", warn));
  const agent = new Client(servers.addresses).agent("acme", "counter", "c1");
  const controller = new AbortController();
  const { signal } = controller;
  const calls = Array.from({ length: 40 }, () => assert.rejects(agent.query("get", { signal }), /enough/));
  while (servers.asked.length < 40) await new Promise(setImmediate);
  controller.abort(new Error("enough"));
  await Promise.all(calls);
  assert.deepEqual(warnings, []);
});

test("a page from a proxy does not confirm a write", async (context) => {
  const [weak, strong] = [{ etag: 'W/"c-1"' }, { etag: '"c-1"' }];
  const pages = [weak, strong].map((tag) => ({ bytes: "<html>Log in", ...tag }));
  const servers = await Servers.start([...pages, weak, { etag: "" }, ...pages]);
  context.after(() => servers.stop());
  const orders = new Client(servers.addresses).keyspace("orders");
  const [change, remove] = [() => orders.put("o-17", "paid"), () => orders.delete("o-17")];
  for (const send of [change, change, change, change, remove, remove]) {
    await assert.rejects(send, { name: "UnknownOutcome", message: /a node would not send/ });
  }
});

test("get does not treat 204 as an empty value", async (context) => {
  const servers = await Servers.start([{ etag: '"8"' }]);
  context.after(() => servers.stop());
  const got = new Client(servers.addresses).keyspace("orders").get("o-17");
  await assert.rejects(got, { name: "NotHappened", message: /a node would send 200/ });
});

test("each attempt sends the whole value", async (context) => {
  const bytes = new TextEncoder().encode("abcdef");
  const values: [string | ArrayBuffer | ArrayBufferView, string][] = [
    ["é😀", "é😀"],
    ["", ""],
    [bytes, "abcdef"],
    [bytes.subarray(1, 3), "bc"],
    [bytes.buffer, "abcdef"],
    [new DataView(bytes.buffer, 2, 3), "cde"],
    [new Uint16Array([1, 2, 300]), "\u0001\0\u0002\0,\u0001"],
    [runInNewContext("new Uint8Array([97, 98]).buffer") as ArrayBuffer, "ab"],
  ];
  const servers = await Servers.start(values.flatMap(() => [[503, "no_leader"] as const, { etag: '"8"' }]));
  context.after(() => servers.stop());
  const orders = new Client(servers.addresses).keyspace("orders");
  for (const [value] of values) assert.equal(await orders.put("o-17", value), '"8"');
  assert.deepEqual(servers.asked.map(({ body }) => body), values.flatMap(([, sent]) => [sent, sent]));
});

test("a value is copied before the first attempt", () => {
  const value = new Uint8Array([1, 2]);
  const { body } = put("/v1/kv/orders", "o-17", value, {});
  value.fill(9);
  assert.deepEqual(body, new Uint8Array([1, 2]));
});

test("an invalid value is refused before it is sent", async (context) => {
  const servers = await Servers.start([]);
  context.after(() => servers.stop());
  const orders = new Client(servers.addresses).keyspace("orders");
  const moved = new Uint8Array([1, 2]);
  structuredClone(moved.buffer, { transfer: [moved.buffer] });
  const wrong = [undefined, null, 5, 5n, true, {}, [1, 2], new Blob(["abc"]), new Date(0), "a\ud83d", "\ude00b", moved];
  for (const value of wrong) {
    await assert.rejects(async () => orders.put("o-17", value as string), TypeError);
  }
  assert.throws(() => orders.put("o-17", new Blob(["abc"]) as unknown as string), /type Blob.*blob\.arrayBuffer\(\)/);
  assert.deepEqual(servers.asked, []);
});

test("a signal aborts an attempt, a backoff and a watch with its reason", async (context) => {
  const servers = await Servers.start(["hang", [429, "rate_limited", 4_000], "hang"]);
  context.after(() => servers.stop());
  const agent = new Client(servers.addresses).agent("acme", "counter", "c1");
  const reason = new Error("enough");
  for (const count of [1, 2, 3]) {
    const controller = new AbortController();
    const { signal } = controller;
    const ended = count < 3 ? agent.command({ add: 1 }, { signal }) : agent.watch("get", { signal }).next();
    const checked = assert.rejects(ended, reason);
    while (servers.asked.length < count) await new Promise(setImmediate);
    controller.abort(reason);
    await checked;
  }
});
