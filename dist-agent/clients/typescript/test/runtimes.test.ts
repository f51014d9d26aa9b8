/** Tests the client with the errors and the behaviour of `fetch` in Bun and Deno. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { lost } from "../src/failures.js";

Reflect.set(globalThis, "Bun", {});
const { Client } = await import("../src/index.js");

const DENO = "error sending request for url (http://127.0.0.1:1/): client error";

function withCode(code: string): Error {
  return Object.assign(new Error("failed"), { code });
}

test("the errors of Bun and Deno show whether a request was sent", () => {
  const refused = new TypeError(`${DENO} (Connect): tcp connect error: Connection refused (os error 111)`);
  const rows: [Error, wasSent: boolean, isPermanent: boolean][] = [
    [withCode("ConnectionRefused"), false, false],
    [Object.assign(withCode("ECONNREFUSED"), { syscall: "connect" }), false, false],
    [withCode("UNABLE_TO_VERIFY_LEAF_SIGNATURE"), false, true],
    [withCode("ECONNRESET"), true, false],
    [refused, false, false],
    [new TypeError("fetch failed", { cause: refused }), false, false],
    [new TypeError(`${DENO} (Connect): invalid peer certificate: UnknownIssuer`), false, true],
    [new TypeError(`${DENO} (SendRequest): connection closed before message completed`), true, false],
  ];
  for (const [error, ...expected] of rows) {
    const { wasSent, isPermanent } = lost(error, { hasBegun: true, mayBeResent: false });
    assert.deepEqual([wasSent, isPermanent], expected, error.message);
  }
});

test("after a loss, a request gets a new connection, and only its refusal proves anything", async (context) => {
  const areNew: boolean[] = [];
  let isUp = true;
  context.mock.method(globalThis, "fetch", (_: unknown, { keepalive }: RequestInit = {}) => {
    areNew.push(keepalive === false);
    return isUp ? Promise.resolve(new Response(null, { status: 204 })) : Promise.reject(withCode("ConnectionRefused"));
  });
  const orders = new Client("http://127.0.0.1:1", { timeout: 500 }).keyspace("orders");
  await orders.delete("a");
  await orders.delete("a");
  isUp = false;
  // Bun may have sent this request on the idle connection, before it tried a new one.
  await assert.rejects(orders.delete("a"), { name: "UnknownOutcome" });
  await assert.rejects(orders.delete("a"), { name: "NotHappened" });
  assert.deepEqual(areNew.slice(0, 4), [true, false, false, true]);
});
