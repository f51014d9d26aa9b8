/** Tests how a watch of keys reconnects. Fake nodes break their streams at chosen points. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { Refused } from "../src/index.js";
import { connect, failure, type Answer } from "./servers.js";

/** Returns a stream that ends after these events. Each event is its name, key and ETag, with spaces between. */
function stream(...events: string[]): Answer {
  const parts = events.map((event) => event.split(" "));
  const texts = parts.map(([name, key, etag]) => `event: ${name}\ndata: ${JSON.stringify({ key, etag })}\n\n`);
  return { stream: texts.join("") };
}

test("only the differences are reported after a break", { timeout: 20_000 }, async (context) => {
  const [client, asked] = await connect(context, [
    stream("put a 1", "put b 1", "put c 1", "put d 1", "ready", "removed d", "unknown"),
    stream("put a 1"),
    stream("put a 1", "put b 2", "ready", "put c 1"),
    [413, "too_large"],
  ]);
  const seen: string[] = [];
  const follow = async (): Promise<void> => {
    for await (const change of client.keyspace("orders").watch("o&")) seen.push(Object.values(change).join(" "));
  };
  await failure(follow(), Refused);
  const first = ["put a 1", "put b 1", "put c 1", "put d 1", "ready", "removed d"];
  assert.deepEqual(seen, [...first, "put b 2", "removed c", "put c 1"]);
  assert.equal(asked[0]?.target, "GET /v1/kv/orders?prefix=o%26&watch=true");
});
