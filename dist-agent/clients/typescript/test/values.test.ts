/** Tests that the client sends and returns values unchanged, or throws. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";

import { Refused } from "../src/index.js";
import { parse, write } from "../src/json.js";
import { connect, failure } from "./servers.js";

class Money {
  readonly #cents = 5;

  get cents(): number {
    return this.#cents;
  }
}

test("a value that JSON would drop, or turn into null or {}, is refused at any depth", () => {
  const wrong: unknown[][] = [
    [new Map([["tea", 2]]), new Set([1]), new WeakMap(), runInNewContext("new Map([[1, 2]])"), [1].values()],
    [new Uint8Array(2), new ArrayBuffer(2), new Blob(["a"]), new URLSearchParams("a=1"), new Headers({ a: "1" })],
    [Object.assign(new Error("lost"), { code: 1 }), /a/, Promise.resolve(1), new Money(), Object.create({ a: 1 })],
    [() => 1, Symbol("a"), { [Symbol("a")]: 1 }, Object(Number.NaN), { toJSON: () => null }, { toJSON() {} }],
    [[undefined], Array<number>(1)],
  ];
  for (const [at, value] of wrong.flat().entries()) {
    for (const whole of [value, [value], { a: { b: value } }]) {
      assert.throws(() => write(whole), { name: "TypeError", message: /cannot be sent as JSON: / }, `value ${at}`);
    }
  }
  assert.throws(() => write({ items: new Map() }), /the field "items" .* Map: .*Object\.fromEntries/);
});

test("objects whose content is in their own fields are sent", () => {
  class Patch {
    declare name?: string;
  }
  const point = Object.assign(new Money(), { x: 1, left: undefined });
  const right = [{}, Object.create(null), runInNewContext("({})"), new Patch(), point, new URL("a:b"), Object("s")];
  assert.equal(write(right), '[{},{},{},{},{"x":1},"a:b","s"]');
});

test("an undefined operand, and a key that would become another one, are not sent", async (context) => {
  const [client, asked] = await connect(context, []);
  await failure(client.count("q", "m", "-", { where: [["owner", "==", undefined]] }), TypeError);
  await failure(client.count("q", "m", "i", { prefix: [undefined] }), TypeError);
  for (const key of [null, {}, Number.NaN, 2 ** 53] as unknown as string[]) {
    assert.throws(() => client.agent("q", "m", key), TypeError);
    assert.throws(() => void client.agent("q", "m", "k").command(1, { key }), TypeError);
  }
  assert.equal(asked.length, 0);
});

test("a fraction whose digits a number would change is read as a string", () => {
  const long = ["1.234567890123456789", "12345678.123456789012", "-5.0000000000000001", "1e-400"];
  assert.deepEqual(parse(`[${long.join(",")}]`), long);
  assert.deepEqual(parse("[0.30000000000000004,2.5000000000000000000,5e-324,0e-400]"), [0.1 + 0.2, 2.5, 5e-324, 0]);
});

test("a mean is a number, unless that would change its whole part", async (context) => {
  const means = ["1.666666666666666666666666667", 1.5, "9007199254740993.5", "2026-01-05T14:30:00Z"];
  const groups = means.map((mean) => ({ by: [], count: 3, of: { field: { count: 3, mean } } }));
  const [client] = await connect(context, [{ bytes: JSON.stringify({ groups }) }]);
  const found = await client.groups("q", "m", "-", { of: ["field"] });
  assert.deepEqual(found.map((group) => group.of["field"]?.mean), [5 / 3, ...means.slice(1)]);
});

test("the units of a budget keep their digits", async (context) => {
  const left = { tokens: 10n ** 18n - 1n, calls: 5 };
  const [client] = await connect(context, [{ reply: { taken: { left } } }]);
  assert.deepEqual(await client.budget("q", "k").take({ tokens: 1 }), left);
});

test("a body above the limit is refused without a request", async (context) => {
  const [client, asked] = await connect(context, [{ etag: '"1"' }]);
  await client.keyspace("orders").put("a", "é".repeat(1 << 19));
  for (const value of [`${"é".repeat(1 << 19)}a`, new Uint8Array((1 << 20) + 1)]) {
    const error = await failure(client.keyspace("orders").put("a", value), Refused);
    assert.deepEqual([error.code, error.message.includes("1048577 bytes")], ["too_large", true]);
  }
  assert.equal(asked.length, 1);
});
