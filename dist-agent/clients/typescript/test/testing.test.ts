/** Tests `startNode`, the fixture for users' tests. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../src/index.js";
import { type RunningNode, startNode } from "../src/testing.js";

const options = { skip: !process.env["DIST_AGENT_PROGRAM"] && "DIST_AGENT_PROGRAM is not set", timeout: 120_000 };

test("a node gets tokens and flags, and leaves nothing behind", options, async (t) => {
  const folder = mkdtempSync(join(tmpdir(), "tokens "));
  t.after(() => rmSync(folder, { recursive: true }));
  const [tokens, token] = [join(folder, "tokens.toml"), "a-token-for-tests-only"];
  writeFileSync(tokens, `[[client]]\nname = "app"\nrole = "write"\ntoken = "${token}"\n`, { mode: 0o600 });
  const node = await startNode({ tokens, flags: ["--log-format", "json"] });
  const counter = new Client(node.url, { token, timeout: 60_000 }).agent("default", "counter", "c1");
  assert.equal(await counter.command({ add: 1 }), 1);
  assert.equal((await fetch(`${node.url}/v1/nodes`)).status, 401);
  assert.match(readFileSync(node.log, "utf8"), /^\{/);
  await Promise.all([node.stop(), node.stop()]);
  await node.stop();
  assert.ok(!existsSync(dirname(node.log)));
});

test("a failed start gives the reason", options, async () => {
  await assert.rejects(startNode({ flags: ["--no-such-flag"] }), /did not start.*--no-such-flag/s);
  await assert.rejects(startNode({ program: "/no/such/program" }), /cannot run.*\/no\/such\/program/);
});

for (const [name, ending] of [
  ["forgets to stop it", ""],
  ["is killed with its process group", "process.kill(-process.pid, 'SIGKILL');"],
]) {
  test(`a node is removed if the test process ${name}`, options, async (t) => {
    const script = `import { startNode } from ${JSON.stringify(new URL("../src/testing.js", import.meta.url))};
      process.stdout.write(JSON.stringify(await startNode()), () => { ${ending} });`;
    const tests = spawn(process.execPath, ["--input-type=module", "--eval", script], {
      detached: true,
      stdio: ["ignore", "pipe", "inherit"],
      signal: t.signal,
    });
    const [printed] = await Promise.all([once(tests.stdout, "data"), once(tests, "exit")]);
    const node = JSON.parse(String(printed[0])) as RunningNode;
    while (existsSync(dirname(node.log))) await sleep(50, undefined, { signal: t.signal });
  });
}
