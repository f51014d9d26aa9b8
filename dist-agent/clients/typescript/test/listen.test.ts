/** Tests how listeners end and reconnect, on fake nodes. `cases.json` has the cases that all clients share. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { Call } from "../src/core.js";
import { Messages } from "../src/requests.js";
import { connect, type Answer } from "./servers.js";

/** The timeout of a test. It is less than the idle timeout of a stream. */
const timeout = 20_000;
const END = { done: true, value: undefined };

/** Returns a stream that stays open. Each message is a number, and has the position `a-NUMBER`. */
function stream(after: number, ...numbers: number[]): Answer {
  const messages = numbers.map((number) => `id: a-${number}\ndata: ${number}\n\n`).join("");
  return { stream: `event: ready\nid: a-${after}\ndata: {}\n\n${messages}`, stays_open: true };
}

test("messages are parsed with any chunk size", () => {
  const text = 'event: ready\nid: 0\ndata: {}\n\n:\n\nid: 1\ndata: "é:"\n\nevent: missed\nid: 5\ndata: {}\n\n';
  const events = new TextEncoder().encode(text);
  const items = [{ position: "0" }, { missed: false, value: "é:", position: "1" }, { missed: true, position: "5" }];
  for (let size = 1; size < events.length; size += 1) {
    const [parser, found] = [new Messages(undefined), [] as unknown[]];
    for (let at = 0; at < events.length; at += size) found.push(...parser.read(events.subarray(at, at + size)));
    assert.deepEqual(found, items);
  }
});

test("leaving the loop ends the connection, and keeps the position of the last item", { timeout }, async (context) => {
  const [client, asked] = await connect(context, [stream(0, 1, 2, 3)]);
  const listener = await client.agent("acme", "log", "l1").listen();
  for await (const item of listener) if (item.position === "a-2") break;
  await asked[0]?.closed;
  assert.deepEqual([await listener.next(), listener.position, asked.length], [END, "a-2", 1]);
});

test("closing ends the connection, with or without a waiting loop", { timeout }, async (context) => {
  const [client, asked] = await connect(context, [stream(0), stream(0)]);
  for (const isWaiting of [false, true]) {
    const listener = await client.agent("acme", "log", "l1").listen();
    const waiting = isWaiting ? listener.next() : undefined;
    await new Promise(setImmediate);
    listener.close();
    await asked.at(-1)?.closed;
    assert.deepEqual(await (waiting ?? listener.next()), END);
  }
  assert.equal(asked.length, 2);
});

test("a signal ends the connection, and the listener rejects with its reason", { timeout }, async (context) => {
  const [client, asked] = await connect(context, [stream(0, 1), stream(0), "hang"]);
  const [agent, reason] = [client.agent("acme", "log", "l1"), new Error("enough")];
  await assert.rejects(agent.listen({ signal: AbortSignal.abort(reason) }), reason);
  for (const [index, moment] of ["with an unread message", "while waiting", "before ready"].entries()) {
    const controller = new AbortController();
    const begun = agent.listen({ signal: controller.signal });
    const listener = moment === "before ready" ? undefined : await begun;
    const waiting = moment === "while waiting" ? listener?.next() : undefined;
    while (asked.length <= index) await new Promise(setImmediate);
    controller.abort(reason);
    await assert.rejects(waiting ?? listener?.next() ?? begun, reason, moment);
    await asked[index]?.closed;
  }
  assert.equal(asked.length, 3);
});

test("after many failures, a stream still leaves a silent node soon", () => {
  const call = new Call({ nodes: 3, first: 0, deadline: 10_000, changes: false });
  call.streamStarted();
  const steps = Array.from({ length: 20 }, (_, now) => call.after(now, { status: 502, body: new Uint8Array() }));
  assert.ok(steps.every((step) => "send" in step && step.send.timeout <= 32_000));
});

test("a silent stream is replaced", { timeout }, async (context) => {
  const original = setTimeout;
  const shortened = (run: () => void, delay: number): unknown => original(run, delay === 40_000 ? 500 : delay);
  context.mock.method(globalThis, "setTimeout", shortened);
  const [client, asked] = await connect(context, [stream(0, 1), stream(1, 2)]);
  const positions: string[] = [];
  for await (const { position } of await client.agent("acme", "log", "l1").listen()) {
    if (positions.push(position) === 2) break;
  }
  assert.deepEqual([positions, asked[1]?.target], [["a-1", "a-2"], "GET /v1/agents/acme/log/l1/listen?after=a-1"]);
  await asked[0]?.closed;
});
