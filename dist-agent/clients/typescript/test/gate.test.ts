/** Tests how concurrent calls share requests, on fake nodes. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, NotHappened, Refused } from "../src/index.js";
import { connect, failure, Servers, type Answer, type Asked } from "./servers.js";

const PATIENT = { timeout: 600_000 };

interface Item {
  readonly command: number;
  readonly idempotency_key: unknown;
}

function isSingle({ target }: Asked): boolean {
  return target.endsWith("/command");
}

/** Returns the commands of a request as the items of a batch, even if the request has a single command. */
function items(asked: Asked): Item[] {
  if (!isSingle(asked)) return (JSON.parse(asked.body) as { commands: Item[] }).commands;
  return [{ command: Number(asked.body), idempotency_key: asked.headers["idempotency-key"] }];
}

/** Replies to each command of a request with the command itself. */
function echo(asked: Asked): Answer {
  const results = items(asked).map(({ command }) => ({ reply: command }));
  return { bytes: JSON.stringify(isSingle(asked) ? results[0] : { results }) };
}

function many<T>(length: number, make: (number: number) => T): T[] {
  return Array.from({ length }, (_, number) => make(number));
}

async function until(condition: () => boolean): Promise<void> {
  while (!condition()) await new Promise((resolve) => setTimeout(resolve, 5));
}

/** Returns a response that waits, and the function that ends the waiting. */
function held(answer: (asked: Asked) => Answer): [Answer, () => void] {
  const resolvers: (() => void)[] = [];
  const released = new Promise<void>((resolve) => resolvers.push(resolve));
  return [(asked) => released.then(() => answer(asked)), () => resolvers[0]?.()];
}

test("concurrent commands share requests, and keep their keys and errors", async (context) => {
  const seen = new Set<number>();
  const resultOf = ({ command }: Item): object => {
    if (command === 500) return { status: 403, error: "forbidden", message: "" };
    if (command % 2 === 0 || seen.has(command)) return { reply: command };
    seen.add(command);
    return { status: 429, error: "overloaded", message: "", retry_after_ms: 20 };
  };
  const answer = (one: Asked): Answer =>
    isSingle(one) ? echo(one) : { bytes: JSON.stringify({ results: items(one).map(resultOf) }) };
  const [client, asked] = await connect(context, Array<Answer>(1_000).fill(answer));
  const agent = client.agent("acme", "counter", "c/1");
  const calls = many(1_000, (number) => agent.command(number, PATIENT).catch((error) => error instanceof Refused));
  const expected = many(1_000, (number) => number === 500 || number);
  assert.deepEqual(await Promise.all(calls), expected);
  assert.ok(asked.length <= 50, `${asked.length} requests`);
  const batch = asked.find((one) => !isSingle(one));
  assert.equal(batch?.target, "POST /v1/agents/acme");
  assert.match(batch.body, /^\{"ordered":false,"commands":\[\{"module":"counter","key":"c\/1",/);
  const sent = asked.flatMap(items);
  assert.equal(new Set(sent.map((item) => item.idempotency_key)).size, 1_000);
  assert.equal(new Set(sent.map((item) => `${item.command} ${String(item.idempotency_key)}`)).size, 1_000);
});

test("a reply in a batch is read like a single reply", async (context) => {
  const texts = ["1e20", "-0.0", "18446744073709551615", String.raw`{"a":"}\"{\\"}`, "1e400"];
  const batch = { bytes: `{"results":[${texts.map((text) => `{"reply":${text}}`).join(",")}]}` };
  const answer = (one: Asked): Answer => (isSingle(one) ? echo(one) : batch);
  const [client] = await connect(context, Array<Answer>(5).fill(answer));
  const calls = many(9, (number) => client.agent("acme", "counter", "c").command(number, PATIENT));
  const replies = await Promise.all(calls.map((call) => call.catch((error: Error) => error.name)));
  assert.deepEqual(replies.slice(4), [1e20, -0, 2n ** 64n - 1n, { a: '}"{\\' }, "UnknownOutcome"]);
});

test("the commands of a refused batch are sent alone", async (context) => {
  for (const refusal of [[403, "forbidden"], [405, null], [413, null]] as const) {
    const answer = (one: Asked): Answer => (isSingle(one) ? echo(one) : refusal);
    const [client, asked] = await connect(context, Array<Answer>(100).fill(answer));
    const calls = many(30, (number) => client.agent("acme", "counter", "c").command(number, PATIENT));
    assert.deepEqual(await Promise.all(calls), many(30, Number));
    assert.ok(asked.length > 30);
    assert.equal(new Set(asked.flatMap(items).map((item) => item.idempotency_key)).size, 30);
  }
});

test("an aborted call leaves its batch to the others, and is never sent if it was still waiting", async (context) => {
  const [answer, release] = held(echo);
  const [client, asked] = await connect(context, Array<Answer>(20).fill(answer));
  const [early, late] = [new AbortController(), new AbortController()];
  const calls = many(20, (number) => {
    const signal = { 4: late.signal, 9: early.signal }[number];
    const call = client.agent("acme", "counter", "c").command(number, { ...PATIENT, signal });
    return call.catch((error: unknown) => error);
  });
  await Promise.resolve();
  early.abort("early");
  await until(() => asked.flatMap(items).length === 19);
  late.abort("late");
  assert.equal(await calls[4], "late");
  release();
  const expected = many(20, (number) => ({ 4: "late", 9: "early" })[number] ?? number);
  assert.deepEqual([await Promise.all(calls), asked.length], [expected, 5]);
});

test("open requests are bounded, and a waiting call keeps its deadline", async (context) => {
  const [answer, release] = held(() => ({ bytes: '{"answer":1}' }));
  const [client, asked] = await connect(context, Array<Answer>(200).fill(answer));
  const agent = client.agent("acme", "counter", "c");
  const calls = many(200, () => agent.query("get", PATIENT));
  await until(() => asked.length >= 64);
  const error = await failure(agent.command(1, { timeout: 100 }), NotHappened);
  assert.match(error.message, /waited too long/);
  assert.equal(asked.length, 64);
  release();
  assert.deepEqual(await Promise.all(calls), Array<number>(200).fill(1));
});

test("the attempts on an unreachable node do not grow with the calls", async (context) => {
  const client = new Client((await Servers.start([], [0, 1, 2])).addresses.slice(0, 1), { timeout: 500 });
  const [spy, began] = [context.mock.method(globalThis, "fetch"), performance.now()];
  await Promise.all(many(300, () => failure(client.agent("acme", "counter", "c").query("get"), Error)));
  assert.ok(spy.mock.callCount() <= 65 + (performance.now() - began) / 100, `${spy.mock.callCount()} attempts`);
});
