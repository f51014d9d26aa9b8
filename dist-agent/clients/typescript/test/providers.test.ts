/** Tests a real node with tokens in the shapes of five identity providers. The library `jose` signs them. */

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { exportJWK, exportSPKI, generateKeyPair, importJWK, SignJWT, UnsecuredJWT, type JWTPayload } from "jose";

import { startNode } from "../src/testing.js";
import { SIGNER, skip, tokensFile } from "./nodes.js";

const UUID = "f81d4fae-7dec-11d0-a765-00a0c91e6bf6";
/** Each signer needs this line, also the one that `tokensFile` ends with. */
const SHARED = `subject_prefix = ""\n`;
const GRANTS = `grants = [
  { quota = "default", module = "topic", key = "{sub}", commands = ["publish"], listen = true },
  { quota = "default", module = "topic", prefix = "{sub}/", commands = ["publish"] },
]`;

interface Provider {
  readonly header: { readonly alg: string; readonly [name: string]: unknown };
  readonly claims: JWTPayload & { iss: string; sub: string };
  readonly lasts: string;
  readonly audience: readonly [claim: string, value: string];
}

const auth0: Provider = {
  header: { alg: "RS256", kid: "rsa" },
  claims: { iss: "https://auth0.test/", sub: "auth0|123", aud: ["api", "https://auth0.test/userinfo"], azp: "x1" },
  lasts: "24h",
  audience: ["aud", "api"],
};
const clerk: Provider = {
  header: { alg: "RS256", kid: "rsa", cat: "cl_B7d4PD111AAA", oiat: 1_700_000_000 },
  claims: { iss: "https://clerk.test", sub: "user_2x", azp: "https://shop.test", sid: "sess_1", fva: [9, -1], v: 2 },
  lasts: "60s",
  audience: ["azp", "https://shop.test"],
};
const firebase: Provider = {
  header: { alg: "RS256", kid: "rsa" },
  claims: { iss: "https://securetoken.test/shop", sub: "Xy1", aud: "shop", firebase: { sign_in_provider: "password" } },
  lasts: "1h",
  audience: ["aud", "shop"],
};
const keycloak: Provider = {
  header: { alg: "RS256", kid: "rsa" },
  claims: { iss: "https://keycloak.test/realms/shop", sub: UUID, aud: "account", azp: "web", typ: "Bearer" },
  lasts: "5m",
  audience: ["azp", "web"],
};
const supabase: Provider = {
  header: { alg: "ES256", kid: "curve" },
  claims: { iss: "https://supabase.test/auth/v1", sub: UUID, aud: "authenticated", role: "authenticated", aal: "aal1" },
  lasts: "1h",
  audience: ["aud", "authenticated"],
};

function sign({ header, claims, lasts }: Provider, key: Parameters<SignJWT["sign"]>[0], changes = {}): Promise<string> {
  const token = new SignJWT({ ...claims, ...changes }).setProtectedHeader({ typ: "JWT", ...header });
  return token.setIssuedAt().setExpirationTime(lasts).sign(key);
}

test("a node accepts the tokens of identity providers", { skip, timeout: 300_000 }, async (context) => {
  const rsa = await generateKeyPair("RS256", { extractable: true });
  const [other, curve] = [await generateKeyPair("RS256"), await generateKeyPair("ES256")];
  const [pem, encoder, jwks] = [await exportSPKI(rsa.publicKey), new TextEncoder(), `jwks_file = "keys.json"`];
  const forRs512 = await importJWK(await exportJWK(rsa.privateKey), "RS512");
  const withPem = { ...clerk, claims: { ...clerk.claims, iss: "https://pem.test" } };
  const withSecret = { ...supabase, header: { alg: "HS256" } };
  const table = [
    ["Auth0", auth0, rsa.privateKey, jwks],
    ["Clerk", clerk, rsa.privateKey, jwks],
    ["Clerk with PEM", withPem, rsa.privateKey, `algorithm = "RS256"\npublic_key = ${JSON.stringify(pem)}`],
    ["Firebase", firebase, rsa.privateKey, jwks],
    ["Keycloak", keycloak, rsa.privateKey, jwks],
    ["Supabase", supabase, curve.privateKey, jwks],
    ["Older Supabase", withSecret, encoder.encode(SIGNER.secret), `algorithm = "HS256"\nsecret = "${SIGNER.secret}"`],
  ] as const;
  const signers = table.map(([name, { claims, audience: [claim, value] }, , keys]) => {
    const audience = `audience = "${value}"${claim === "aud" ? "" : `\naudience_claim = "${claim}"`}`;
    return `[[signer]]\nname = "${name}"\n${SHARED}${keys}\nissuer = "${claims.iss}"\n${audience}\n${GRANTS}\n`;
  });
  const tokens = tokensFile(SHARED + signers.join(""));
  const save = (...keys: object[]): void => writeFileSync(join(dirname(tokens), "keys.json"), JSON.stringify({ keys }));
  const first = { ...(await exportJWK(rsa.publicKey)), kid: "rsa", alg: "RS256", use: "sig" };
  const second = { ...(await exportJWK(other.publicKey)), kid: "other" };
  const forEncryption = { ...second, alg: "RSA-OAEP", use: "enc" };
  save(first, forEncryption, { ...(await exportJWK(curve.publicKey)), kid: "curve", key_ops: ["verify"] });
  const node = await startNode({ tokens });
  context.after(() => node.stop());

  const topic = (key: string): string => `${node.url}/v1/agents/default/topic/${encodeURIComponent(key)}`;
  const publish = async (token: string, key = auth0.claims.sub, value = "hello"): Promise<string> => {
    const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json", "X-Timeout-Ms": "60000" };
    const answer = await fetch(`${topic(key)}/command`, { method: "POST", headers, body: `{"publish": "${value}"}` });
    return `${answer.status} ${await answer.text()}`;
  };

  for (const [name, provider, key] of table) {
    await context.test(`${name}: only with the right issuer, audience and algorithm`, async () => {
      const { header, claims, audience: [claim] } = provider;
      assert.match(await publish(await sign(provider, key), claims.sub), /^200/);
      const agents = [{ quota: "default", module: "topic", prefix: "", commands: ["*"] }];
      assert.match(await publish(await sign(provider, key, { agents }), "bob"), /^403/);
      const changed = (changes: object): Provider => ({ ...provider, header: { ...header, ...changes } });
      const refused = [
        [await sign(provider, key, { iss: `${claims.iss}x` }), /^401.*`issuer`/],
        [await sign(changed({ kid: name }), key, { iss: undefined }), /^401/],
        [await sign(provider, key, { [claim]: "another" }), /^401.*`audience`/],
        [await sign(provider, key, { [claim]: undefined }), /^401.*`audience`/],
        [await sign(changed({ alg: "RS512" }), forRs512), /^401.*`alg`/],
        [await sign(changed({ alg: "HS256" }), encoder.encode(pem)), /^401.*`alg`/],
        [await sign(changed({ alg: "RS256", kid: "rsa" }), other.privateKey), /^401.*signature/],
        [new UnsecuredJWT(claims).setExpirationTime("1h").encode(), /^401/],
      ] as const;
      for (const [token, expected] of refused) assert.match(await publish(token, claims.sub), expected);
    });
  }

  await context.test("a subject never widens a right", async () => {
    for (const sub of ["*", "{", "{sub}", "an", "ann%2F1"]) {
      const token = await sign(auth0, rsa.privateKey, { sub });
      for (const key of [sub, `${sub}/1`]) assert.match(await publish(token, key), /^200/);
      for (const key of ["ann", "ann/1"]) assert.match(await publish(token, key), /^403/);
    }
    assert.match(await publish(await sign(auth0, rsa.privateKey, { sub: "ann/1" }), "ann/1"), /^401.*contains '\/'/);
  });

  await context.test("keys rotate, and a stream ends only when its own key is removed", async () => {
    const older = await sign(auth0, rsa.privateKey);
    const newer = await sign({ ...auth0, header: { alg: "RS256", kid: "other" } }, other.privateKey);
    const { body } = await fetch(`${topic(auth0.claims.sub)}/listen?access_token=${older}`);
    assert.ok(body);
    const reader = body.pipeThrough(new TextDecoderStream()).getReader();
    const receives = async (wanted: string): Promise<boolean> => {
      for (let text = ""; !text.includes(wanted); ) {
        const { done, value } = await reader.read();
        if (done) return false;
        text += value;
      }
      return true;
    };
    assert.ok(await receives("event: ready"));
    assert.match(await publish(newer), /^401.*jwks_file/);
    save(second, first);
    while ((await publish(newer, auth0.claims.sub, "rotated")).startsWith("401")) await setTimeout(100);
    assert.ok(await receives("rotated"));
    save(second);
    assert.equal(await receives("a text that is never sent"), false);
    assert.match(await publish(older), /^401/);
  });
});
