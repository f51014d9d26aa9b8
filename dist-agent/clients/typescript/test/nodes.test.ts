/**
 * Tests the client on real nodes. `DIST_AGENT_PROGRAM` is the path of the node executable. If `DIST_AGENT_FULL` is set,
 * the tests send more commands.
 */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import * as undici from "undici";

import { Client, HoldEnded, LimitReached, NotFound, PreconditionFailed, Refused, START } from "../src/index.js";
import type { Agent, FindOptions } from "../src/index.js";
import { LeaderSearch } from "../src/leader.js";
import { folder, Nodes, program, skip } from "./nodes.js";

const isFull = process.env["DIST_AGENT_FULL"] !== undefined;
const count = isFull ? 10_000 : 300;
/** The timeout of a call. It is long, because it only has to catch hangs: these tests do not measure speed. */
const timeout = 600_000;

async function parallel(callers: number, call: () => Promise<void>): Promise<void> {
  await Promise.all(Array.from({ length: callers }, call));
}

async function collect<T>(items: AsyncIterable<T>, most = Infinity): Promise<T[]> {
  const all: T[] = [];
  for await (const item of items) if (all.push(item) === most) break;
  return all;
}

function counter(client: Client, key: string): Agent<{ add: number }, number, "get", number> {
  return client.agent("acme", "counter", key);
}

function inOrder(numbers: Iterable<number>): number[] {
  return [...numbers].toSorted((one, other) => one - other);
}

function read(path: string): string {
  return readFileSync(path, "utf8");
}

void describe("on real nodes", { skip }, () => {
  let nodes: Nodes;
  before(async () => {
    nodes = await Nodes.start("--sink");
  });
  after(() => nodes.stop());

  test("a history is read in pages, and erased with its agent", async () => {
    const client = new Client(nodes.known.nodes, { timeout });
    const keep = (time: string): unknown =>
      execFileSync(program, ["ctl", "--http", nodes.known.nodes.join(), "history", "keep", "*", time, "--yes"]);
    const agent = counter(client, "history/é");
    assert.deepEqual(await agent.historyPage(), { changes: [], next: undefined, earliest: undefined });
    keep("1d");
    for (const add of [1, 2, 3]) await agent.command({ add });
    const changes = await collect(agent.history());
    const found = changes.map(({ command, reply, existed, moreRows }) => [command?.add, reply, existed, moreRows]);
    assert.deepEqual(found, [[3, 6, true, 0], [2, 3, true, 0], [1, 1, false, 0]]);
    const first = await agent.historyPage({ limit: 2 });
    const second = await agent.historyPage({ cursor: first.next });
    assert.deepEqual([first.changes, second.changes], [changes.slice(0, 2), changes.slice(2)]);
    assert.ok(Number(first.earliest) <= Number(changes[2]?.time));
    await agent.erase();
    assert.deepEqual(await collect(agent.history()), []);
    await assert.rejects(agent.query("get"), NotFound);

    const timer = client.agent("acme", "timer", "history");
    await timer.command({ after: { ticks: 1, note: "bill", sink: "refusing" } });
    const signal = AbortSignal.timeout(timeout);
    while ((await timer.deadLetters({ signal })).length === 0) await sleep(50);
    const [fired] = await collect(timer.history());
    assert.ok(fired?.timers[0]?.before instanceof Date && fired.effects[0]?.target.includes("refusing"));
    await assert.rejects(timer.erase(), Refused);
    await timer.erase({ force: true });
    assert.deepEqual(await timer.deadLetters(), []);
    keep("off");
  });

  test("a burst of concurrent calls succeeds", async () => {
    const client = new Client(nodes.known.nodes, { timeout });
    const [numbers, budget] = [Array.from({ length: count }, (_, number) => number), client.budget("acme", "burst")];
    await budget.set({ calls: { units: numbers.length } });
    const taken = await Promise.all(numbers.map(() => budget.take({ calls: 1 })));
    assert.deepEqual(inOrder(taken.map((left) => Number(left["calls"]))), numbers);
    const counters = numbers.map((number) => counter(client, `burst/é%${number}`));
    assert.deepEqual(new Set(await Promise.all(counters.map((one) => one.command({ add: 1 })))), new Set([1]));
    const queries = counters.map((one) => one.query("get"));
    assert.deepEqual(new Set(await Promise.all(queries)), new Set([1]));
  });

  test("many commands run in order and fail alone", async () => {
    const client = new Client(nodes.known.nodes, { timeout });
    const keys = Array.from({ length: 1_010 }, (_, number) => `many-${number % 101}`);
    const adds = keys.map((key) => ({ module: "counter", key, command: { add: 1 } }));
    const expected = keys.map((_, number) => ({ reply: Math.floor(number / 101) + 1 }));
    assert.deepEqual(await client.commands("acme", adds), expected);
    const own = { module: "register", key: "many/é", command: { set: 2n ** 64n - 1n }, idempotencyKey: "many/1" };
    // The wrong command is in a small request. If a large one timed out, the command's outcome would be unknown.
    const unknown = { ...own, module: "nothing" };
    const withoutKey = { ...own, idempotencyKey: undefined };
    const [wrong, ...replies] = await client.commands("acme", [unknown, own, own, withoutKey]);
    assert.ok(wrong?.error instanceof NotFound);
    assert.deepEqual(replies, [{ reply: null }, { reply: null }, { reply: 2n ** 64n - 1n }]);
  });

  test("64 callers count exactly while their node is killed and restarted", async (context) => {
    // Disable the shuffling, so that the client starts on the second node, which will be killed.
    const order = context.mock.method(Math, "random", () => 0);
    const [first = "", ...others] = nodes.known.nodes;
    const agent = counter(new Client([...others, first], { timeout }), "typescript");
    order.mock.restore();
    // The client must stay there, even if another node leads.
    context.mock.method(LeaderSearch.prototype, "trial", () => undefined);
    const [replies, watched]: [number[], number[]] = [[], []];
    let [left, sent] = [count, Promise.resolve()];
    const watching = (async () => {
      for await (const seen of agent.watch("get")) {
        watched.push(seen.answer ?? 0);
        if (seen.answer === count) break;
      }
    })();
    await parallel(64, async () => {
      while (left > 0) {
        left -= 1;
        replies.push(await agent.command({ add: 1 }));
        if (replies.length === Math.floor(count / 3)) sent = nodes.send("kill 2");
        if (replies.length === Math.floor((count * 2) / 3)) sent = sent.then(() => nodes.send("start 2"));
      }
    });
    await Promise.all([sent, watching]);
    assert.deepEqual(inOrder(replies), Array.from({ length: count }, (_, index) => index + 1));
    assert.equal(await agent.query("get"), count);
    assert.deepEqual(watched, inOrder(new Set(watched)));
  });

  test("all agents of a module are queried", async () => {
    const client = new Client(nodes.known.nodes, { timeout });
    // One page cannot have all of these answers, and the last answer is too large for any page.
    const sizes = [["a", 150_000], ["b", 150_001], ["c", 150_002], ["d", 600_000], ["d", 600_000]] as const;
    for (const [key, size] of sizes) await client.agent("default", "log", key).command({ append: "x".repeat(size) });
    const rows = await collect(client.queryAll<string[]>("default", "log", { from: 0 }));
    const found = rows.map((row) => `${row.key} ${row.error ?? row.answer[0]?.length}`);
    assert.deepEqual(found.toSorted(), ["a 150000", "b 150001", "c 150002", "d too_large"]);
  });

  test("a listener gets each message once while its node is killed", { timeout }, async (context) => {
    const order = context.mock.method(Math, "random", () => 0);
    const [first = "", ...others] = nodes.known.nodes;
    const client = new Client([...others, first], { timeout });
    order.mock.restore();
    const topic = client.agent<{ publish: bigint }, number>("acme", "topic", "typescript");
    const messages = 300;
    const listener = await topic.listen();
    context.after(() => listener.close());
    const reading = collect(listener, messages);
    const entries: bigint[] = [];
    let [next, sent] = [0, Promise.resolve()];
    await parallel(8, async () => {
      while (next < messages) {
        next += 1;
        const value = 2n ** 63n + BigInt(next);
        const published = await topic.command({ publish: value });
        entries[published - 1] = value;
        if (published === messages / 3) sent = nodes.send("kill 2");
      }
    });
    await sent;
    await nodes.send("start 2");
    const items = await reading;
    assert.equal(new Set(entries).size, messages);
    assert.deepEqual(items.map((item) => item.missed || item.value), entries.map((value, index) => ({ index, value })));

    assert.deepEqual(await collect(await topic.listen({ after: START }), 2), items.slice(0, 2));
    assert.deepEqual(await collect(await topic.listen({ after: items[6]?.position }), 2), items.slice(7, 9));
    await assert.rejects(topic.listen({ after: "nonsense" }), { name: "Refused", code: "invalid_request" });
  });

  test("dead letters are listed, sent again and dropped", { timeout }, async ({ signal }) => {
    const client = new Client(nodes.known.nodes, { timeout });
    const timer = client.agent("acme", "timer", "dead");
    const waitForReason = async (): Promise<string> => {
      for (;;) {
        const [letter] = await timer.deadLetters({ signal });
        if (letter !== undefined) return letter.reason;
        await sleep(50);
      }
    };
    await timer.command({ after: { ticks: 1, note: "bill", sink: "refusing" } });
    const found = { module: "timer", key: "dead", letters: 1, lastReason: await waitForReason() };
    assert.deepEqual(await collect(client.agentsWithDeadLetters("acme", { module: "timer" })), [found]);
    assert.deepEqual(await timer.sendDeadLetters(), { sent: 1, left: 0 });
    assert.match(await waitForReason(), /400/);
    assert.deepEqual([await timer.dropDeadLetters(), await timer.dropDeadLetters()], [1, 0]);
    assert.deepEqual(await collect(client.agentsWithDeadLetters("acme")), []);
  });

  test("integers are returned unchanged or are refused", async () => {
    const register = new Client(nodes.known.nodes).agent("acme", "register", "long numbers");
    // `JSON.stringify` writes the last number with the same digits as the `bigint` below, but their values differ.
    for (const number of [2n ** 64n - 1n, -(2n ** 63n), 5, 1.2345678901234568e20]) {
      await register.command({ set: number });
      assert.equal(await register.query("get"), number);
    }
    await assert.rejects(register.command({ set: 123456789012345680000n }), {
      name: "Refused",
      message: /would become/,
    });
  });

  test("200 callers of one agent are never refused", async () => {
    const agent = counter(new Client(nodes.known.nodes, { timeout }), "crowd-of-typescript");
    await parallel(200, async () => {
      for (let call = 0; call < 2; call += 1) await agent.command({ add: 1 });
    });
    assert.equal(await agent.query("get"), 400);
  });

  test("keys support conditional writes and are listed in order", async () => {
    const orders = new Client(nodes.known.nodes, { timeout }).keyspace("orders");
    const first = await orders.put("a/b é%?#", "new", { ifNoneMatch: "*" });
    await assert.rejects(orders.put("a/b é%?#", "newer", { ifNoneMatch: "*" }), PreconditionFailed);
    const second = await orders.put("a/b é%?#", new Uint8Array([0, 255]), { ifMatch: first });
    await assert.rejects(orders.delete("a/b é%?#", { ifMatch: first }), PreconditionFailed);
    assert.deepEqual(await orders.get("a/b é%?#"), { value: new Uint8Array([0, 255]), etag: second });
    await orders.put("b", "");
    const [all, some] = [await collect(orders.keys()), await collect(orders.keys("a/"))];
    assert.deepEqual([all, some], [["a/b é%?#", "b"], ["a/b é%?#"]]);
    for (const key of all) await orders.delete(key);
    await assert.rejects(orders.get("b"), NotFound);
  });

  test("nodes accept the shortest and the longest keep", async () => {
    const agent = counter(new Client(nodes.known.nodes, { timeout }), "keep");
    const replies: number[] = [];
    for (const keep of [60_000, 86_400_000, 60_000, 86_400_000]) {
      replies.push(await agent.command({ add: 1 }, { key: `for-${keep}`, keep }));
    }
    assert.deepEqual(replies, [1, 2, 1, 2]);
  });

  test("an ended agent loses its state", async () => {
    const agent = counter(new Client(nodes.known.nodes, { timeout }), "ended");
    await agent.command({ add: 5 });
    assert.deepEqual([await agent.end(), await agent.end()], [true, false]);
    assert.equal(await agent.command({ add: 1 }), 1);
  });

  test("a key expires", async () => {
    const orders = new Client(nodes.known.nodes, { timeout }).keyspace("orders");
    const etag = await orders.put("long", "new", { expires: 3_600_000 });
    await orders.put("short", "new", { expires: 1_000 });
    const deadline = Date.now() + timeout;
    const exists = () => orders.get("short").then(Boolean, () => false);
    while (Date.now() < deadline && (await exists())) await sleep(50);
    await assert.rejects(orders.get("short"), NotFound);
    await orders.delete("long", { ifMatch: etag });
  });

  test("a callback settles, releases or charges its hold", async () => {
    const budget = new Client(nodes.known.nodes, { timeout }).budget("acme", "callbacks");
    await budget.set({ tokens: { units: 1_000 }, calls: { units: 10 } });
    const name = await budget.withHold({ tokens: 900, calls: 1 }, {}, async (hold) => {
      assert.deepEqual(hold.left, { tokens: 100, calls: 9 });
      const endsAt = await hold.extend(600_000);
      assert.deepEqual((await collect(budget.holds())).map((one) => [one.hold, one.ends_at_ms]), [[hold.name, endsAt]]);
      assert.deepEqual(await hold.settle({ tokens: 50 }), { tokens: 950, calls: 9 });
      return hold.name;
    });
    await assert.rejects(budget.hold(name).extend(600_000), HoldEnded);
    await assert.rejects(budget.withHold({ tokens: 900 }, {}, () => Promise.reject(new RangeError())), RangeError);
    await budget.withHold({ tokens: 200 }, {}, () => {});
    const notifying = { units: 5, notify: { sink: "refusing", at_percent: [80] } };
    await budget.set({ mails: notifying });
    const { tokens, mails } = await budget.usage();
    assert.deepEqual(mails?.limit, notifying);
    assert.deepEqual([tokens?.used, tokens?.held, tokens?.left], [250, 0, 750]);
    assert.deepEqual([await budget.end(), await budget.end()], [true, false]);
  });

  test("a refused caller is admitted after the reported delay", async () => {
    const budget = new Client(nodes.known.nodes, { timeout }).budget("acme", "rate");
    const limits = { requests: { units: 1, every_ms: 500 } };
    let reached: unknown;
    // On a slow machine, the rate may admit several calls before it refuses one.
    for (let call = 0; call < 100 && !(reached instanceof Error); call += 1) {
      reached = await budget.take({ requests: 1 }, { limits }).catch((error: unknown) => error);
    }
    assert.ok(reached instanceof LimitReached, String(reached));
    const { limit, retryAfter = 0 } = reached;
    assert.ok(limit === "requests" && retryAfter > 0 && retryAfter <= 500, reached.message);
    // A timer may fire a millisecond early.
    await sleep(retryAfter + 1);
    assert.deepEqual(await budget.take({ requests: 1 }), { requests: 0 });
  });

  test("300 successive clients are never refused", { skip: !isFull }, async () => {
    for (let number = 1; number <= 300; number += 1) {
      const agent = counter(new Client(nodes.known.nodes, { timeout }), "clients-of-typescript");
      assert.equal(await agent.command({ add: 1 }), number);
    }
  });

  test("the README's example runs with only the package installed", () => {
    const empty = mkdtempSync(join(tmpdir(), "dist-agent-package-"));
    try {
      const run = (command: string, ...given: string[]): string =>
        execFileSync(command, given, { cwd: empty, encoding: "utf8" });
      const packed = run("npm", "pack", folder, "--json");
      const [{ filename }] = JSON.parse(packed) as [{ filename: string }];
      writeFileSync(join(empty, "package.json"), '{ "type": "module" }');
      run("npm", "install", "--offline", `./${filename}`);
      let example = /```typescript\n(.*?)```/s.exec(read(join(folder, "README.md")))?.[1] ?? "";
      for (const [index, node] of nodes.known.nodes.entries()) {
        example = example.replace(`http://127.0.0.1:${8101 + index}`, node);
      }
      mkdirSync(join(empty, "src"));
      writeFileSync(join(empty, "src/example.ts"), example);
      const types = ["--types", "node", "--typeRoots", join(folder, "node_modules/@types")];
      const settings = ["--strict", "--module", "nodenext", "--target", "es2023", "--lib", "es2023,dom", ...types];
      run(process.execPath, join(folder, "node_modules/typescript/bin/tsc"), ...settings, "src/example.ts");
      const printed = "1\n1\n{ index: 0, value: 'hello' }\no-17 3\n{ tokens: 999150 }\n";
      assert.equal(run(process.execPath, "src/example.js"), printed);
    } finally {
      rmSync(empty, { recursive: true });
    }
  });

  test("tokens and certificates", async () => {
    const secure = await Nodes.start("--secure");
    try {
      const { ca, certificate, key, token, nodes: addresses } = secure.known;
      const trusting = new undici.Agent({ connect: { ca: read(ca) } });
      const certified = new undici.Agent({ connect: { ca: read(ca), cert: read(certificate), key: read(key) } });
      const clients = [
        new Client(addresses, { token, timeout, dispatcher: trusting }),
        new Client(addresses, { timeout, dispatcher: certified }),
      ];
      for (const [index, client] of clients.entries()) {
        assert.equal(await counter(client, "secure").command({ add: 1 }), index + 1);
      }
      await Promise.all([trusting.close(), certified.close()]);
      const stranger = counter(new Client(addresses, { timeout }), "secure");
      await assert.rejects(stranger.command({ add: 1 }), { name: "NotHappened", message: /certificate/ });
    } finally {
      await secure.stop();
    }
  });
});

const sell = (pieces: bigint): unknown => ({ sell: { item: "tea", count: pieces } });
const refused = (refusal: unknown): object => ({ name: "Refused", code: "refused", status: 409, refusal });

void test("agents are filtered, sorted and grouped by their fields", { skip }, async (context) => {
  const nodes = await Nodes.of(join(program, "../examples/browsing"));
  context.after(() => nodes.stop());
  const [client, large, day] = [new Client(nodes.known.nodes, { timeout }), 2n ** 63n, 86_400_000];
  for (const [number, city] of ["Kiel", "Ulm", "Kiel"].entries()) {
    const fixed = { subject: "Jam", status: "open", customer: "acme/note/n", tags: [], is_urgent: false };
    const ticket = { ...fixed, opened: number * day, cents: large + BigInt(number), address: { city } };
    await client.agent("acme", "ticket", `t${number}`).command({ import: { ticket } });
  }
  const [all, where] = [["acme", "ticket", "-"] as const, [["address.city", "==", "Kiel"]] as const];
  const rows = await collect(client.find(...all, { where, fields: ["cents"], order: "-opened" }));
  assert.deepEqual(rows.map(({ key, fields }) => [key, fields?.["cents"]]), [["t2", large + 2n], ["t0", large]]);
  const groups = await client.groups(...all, { where, by: ["opened:month"], of: ["cents"], zone: "America/Lima" });
  assert.deepEqual(groups.map((group) => [...group.by, group.count]), [["1969-12-01", 1], ["1970-01-01", 1]]);
  const early = { where: [...where, ["opened", "<", "1970-01-01"]], zone: "America/Lima" } as const;
  assert.deepEqual([(await collect(client.find(...all, early))).length, await client.count(...all, early)], [1, 1]);
  const top = await client.groups(...all, { by: ["address.city"], of: ["cents"], order: "cents:sum", limit: 1 });
  assert.deepEqual(top.map((group) => group.by), [["Ulm"]]);
  const [whole] = await client.groups(...all, { of: ["cents"] });
  assert.deepEqual([whole?.count, whole?.of["cents"]?.sum], [3, 3n * large + 3n]);
  await assert.rejects(client.groups("acme", "note", "-", { by: ["text"] }), { name: "Refused", status: 403 });
});

void describe("with indexes, and methods that refuse", { skip }, () => {
  const open = { open: { item: "tea", count: 3 } };
  let nodes: Nodes;
  let client: Client;
  before(async () => {
    nodes = await Nodes.of(join(program, "../examples/refusing"));
    client = new Client(nodes.known.nodes, { timeout });
  });
  after(() => nodes.stop());

  test("an index is searched, paged and counted", async () => {
    const [customer, large] = ["zoë/<b>", 2n ** 63n + 1n];
    for (const [number, placed] of [1, 2, 3, large].entries()) {
      await client.agent("acme", "order", `o${number}`).command({ place: { customer, placed, events: ["a", "b"] } });
    }
    await client.agent("acme", "order", "o2").command({ pay: {} });
    const [index, prefix] = [["acme", "order", "by_customer"] as const, [customer]];
    const keys = async (options: FindOptions): Promise<string> =>
      (await collect(client.find(...index, { prefix, ...options }))).map(({ key }) => key).join();
    assert.equal(await keys({ from: 2, before: large }), "o1,o2");
    assert.equal(await keys({ after: 2, to: large, allowIncomplete: true }), "o2,o3");
    assert.equal(await keys({ reverse: true, limit: 3 }), "o3,o2,o1");
    const search = { prefix, reverse: true, query: { receipt: {} }, limit: 2 };
    const { agents, next } = await client.findPage(...index, search);
    const rows = agents.map(({ value, answer, refusal }) => [value, answer, refusal]);
    assert.deepEqual(rows, [[[customer, large], undefined, "unpaid"], [[customer, 3], 3, undefined]]);
    assert.equal(await keys({ ...search, cursor: next }), "o1,o0");
    assert.deepEqual([await client.count(...index, search), await client.count("acme", "order", "by_event")], [4, 8]);
    await assert.rejects(client.count("acme", "order", "paid"), { name: "NotFound", message: /by_customer/ });
    for (const wrong of [{ prefix: [1] }, { cursor: "?" }, { prefix, befor: 1 }]) {
      await assert.rejects(keys(wrong), { name: "Refused", status: 400 });
    }
  });

  test("each command gets its own refusal", async () => {
    const [shop, large] = [client.agent("acme", "shop", "a"), 2n ** 60n];
    await shop.command(open);
    const check = (missing: bigint): Promise<void> =>
      assert.rejects(shop.command(sell(3n + missing)), refused({ too_few: { missing } }));
    await check(large);
    // The client batches concurrent commands.
    await Promise.all(Array.from({ length: 200 }, (_, number) => check(large + BigInt(number))));
    const commands = [5n, 1n].map((pieces) => ({ module: "shop", key: "a", command: sell(pieces) }));
    const [first, second] = await client.commands("acme", commands);
    assert.ok(first?.error instanceof Refused);
    assert.deepEqual([first.error.refusal, second], [{ too_few: { missing: 2 } }, { reply: 2 }]);
  });

  test("queries and watches report refusals", async () => {
    for (const [method, answer, refusal] of [["count", 3, { unknown: "tea" }], ["check", null, null]] as const) {
      const [shop, query] = [client.agent("acme", "shop", method), { [method]: { item: "tea" } }];
      await shop.command(open);
      const watch = shop.watch(query);
      assert.equal((await watch.next()).value?.answer, answer);
      await shop.command(sell(3n));
      await assert.rejects(watch.next(), refused(refusal));
      await assert.rejects(shop.query(query), refused(refusal));
      const row = (await collect(client.queryAll("acme", "shop", query))).find(({ key }) => key === method);
      assert.deepEqual([row?.error, row?.refusal], ["refused", refusal]);
    }
  });
});
