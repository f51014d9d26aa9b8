/** Tests end users' tokens against the library `jose` and a real node, and the creation of quotas and keyspaces. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { exportSPKI, generateKeyPair, jwtVerify, SignJWT } from "jose";

import { Client, signToken } from "../src/index.js";
import { startNode } from "../src/testing.js";
import { ADMIN, SIGNER, skip, tokensFile } from "./nodes.js";

const grant = { quota: "shop", module: "topic", prefix: "zoë/", commands: ["publish"] };
const options = { ...SIGNER, subject: "zoë", agents: [grant] };
const secret = new TextEncoder().encode(SIGNER.secret);
const timeout = 120_000;
const claims = (): SignJWT => new SignJWT({ sub: "zoë", agents: [grant] }).setIssuedAt().setExpirationTime("1h");

test("jose verifies our token", async (context) => {
  context.mock.method(Date, "now", () => 4_000_000_000_900);
  const { payload, protectedHeader } = await jwtVerify(await signToken(options), secret);
  assert.deepEqual(protectedHeader, { alg: "HS256", typ: "JWT", kid: SIGNER.signer });
  assert.deepEqual(payload, { sub: "zoë", exp: 4_000_000_600, agents: [grant] });
});

test("a token that a node would refuse is not signed", async () => {
  const grants = [{ key: "k" }, { prefix: undefined }, { prefix: null }, { commands: "publish" }, { listens: true }];
  const cases: (readonly [object, RegExp])[] = [
    [{ secret: "short" }, /`secret` has 5 bytes/],
    [{ secret: undefined }, /`secret` has type Undefined/],
    [{ subject: "é".repeat(129) }, /`subject` has 258 bytes/],
    [{ expires: 600 }, /1 second to 24 hours/],
    [{ agents: Array.from({ length: 100 }, () => grant) }, /at most 8192/],
    ...grants.map((wrong) => [{ agents: [{ ...grant, ...wrong }] }, /either `key` or `prefix`/] as const),
  ];
  for (const [wrong, message] of cases) await assert.rejects(signToken({ ...options, ...wrong }), message);
});

test("a node accepts our tokens and those of jose, in a quota that the client created", { skip }, async (context) => {
  const tokens = [await signToken(options)];
  tokens.push(await claims().setProtectedHeader({ alg: "HS256", kid: SIGNER.signer }).sign(secret));
  let signers = "";
  for (const alg of ["EdDSA", "ES256"]) {
    const { publicKey, privateKey } = await generateKeyPair(alg);
    const pem = JSON.stringify(await exportSPKI(publicKey));
    signers += `[[signer]]\nname = "${alg}"\nalgorithm = "${alg}"\nmodules = ["topic"]\npublic_key = ${pem}\n`;
    tokens.push(await claims().setProtectedHeader({ alg, kid: alg }).sign(privateKey));
  }
  const node = await startNode({ tokens: tokensFile(signers) });
  context.after(() => node.stop());
  const read = async (path: string): Promise<string> =>
    await (await fetch(`${node.url}/v1/${path}`, { headers: { Authorization: `Bearer ${ADMIN}` } })).text();

  const admin = new Client(node.url, { token: ADMIN, timeout });
  await admin.putQuota("shop", { limit: null, maxBytes: 1_000_000 });
  await admin.putQuota("shop", { limit: 7, rateLimit: "1,500" });
  assert.match(await read("quotas/shop"), /"limit":7,.*"rate_limit":"1,500".*"max_bytes":1000000/);
  await admin.putKeyspace("carts");
  await admin.putKeyspace("carts", { min_shards: 1, max_shards: 9 });
  assert.match(await read("keyspaces/carts"), /"max_shards":9/);

  for (const [index, token] of tokens.entries()) {
    const client = new Client(node.url, { token, timeout });
    assert.equal(await client.agent("shop", "topic", "zoë/1").command({ publish: 1 }), index + 1);
    await assert.rejects(client.agent("shop", "topic", "bob/1").command({ publish: 1 }), { code: "forbidden" });
  }
});
