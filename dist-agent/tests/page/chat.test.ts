/**
 * Tests the page of the example `chat` (`CHAT_PROGRAM`): three people on three nodes, of which one is killed.
 *
 * To run the load test in `tests/it/chat.rs` on the same nodes, set `CHAT_LOAD` to a shell command that starts it.
 * To save a picture of the page whose node was killed, set `CHAT_SCREENSHOT` to the path of a PNG file.
 */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { test, type TestContext } from "node:test";
import axe from "axe-core";
import { chromium, type Page } from "playwright-core";

import { Balancer, Nodes, visit } from "./nodes.js";

/** The timeout in ms for each step in the browser. It is long enough that only a step that hangs reaches it. */
const PATIENCE = 60_000;
const NAMES = ["ann", "bob", "zoë"];
const LINES_EACH = 6;

/** Starts the load, and waits until its listeners are connected. `ended` has the load's exit code. */
async function startLoad(t: TestContext, command: string, nodes: readonly string[]): Promise<{ ended: Promise<unknown[]> }> {
  const env = { ...process.env, CHAT_NODES: nodes.join(",") };
  const load = spawn("sh", ["-c", `exec ${command}`], { env, stdio: ["ignore", "pipe", "inherit"] });
  t.after(() => load.kill());
  const ended = once(load, "exit");
  await new Promise<void>((resolve, reject) => {
    load.on("exit", () => reject(new Error("CHAT_LOAD ended before its listeners were connected: pass --nocapture to it")));
    createInterface(load.stdout).on("line", (line) => {
      t.diagnostic(line);
      if (line.includes("listeners are connected")) resolve();
    });
  });
  return { ended };
}

async function say(page: Page, text: string): Promise<void> {
  await page.getByLabel("Your line").fill(text);
  await page.keyboard.press("Enter");
}

/** Waits until the page has at least `count` lines of a kind, and returns all lines of this kind. */
async function shown(page: Page, kind: "line" | "private" | "notice", count: number): Promise<string[]> {
  const lines = page.locator(`#lines .${kind}`);
  if (count > 0) await lines.nth(count - 1).waitFor();
  return lines.allTextContents();
}

const connected = (page: Page): Promise<void> => page.getByText("Connected", { exact: true }).waitFor();

test("three chat pages show every line once and in order, although a node is killed", async (t) => {
  const nodes = await Nodes.start(process.env["CHAT_PROGRAM"] ?? "");
  t.after(() => nodes.stop());
  // Chromium's sandbox does not work for root.
  const browser = await chromium.launch({ executablePath: process.env["CHROMIUM"] ?? "", args: process.getuid?.() === 0 ? ["--no-sandbox"] : [] });
  t.after(() => browser.close());
  const complaints: string[] = [];
  const people = await Promise.all(
    NAMES.map(async (name, node) => {
      const balancer = await Balancer.start(nodes.known.nodes, node);
      t.after(() => balancer.stop());
      const page = await browser.newPage({ viewport: { width: 480, height: 760 } });
      page.setDefaultTimeout(PATIENCE);
      page.on("pageerror", (error) => complaints.push(String(error)));
      page.on("console", (message) => {
        if (/policy/i.test(message.text())) complaints.push(message.text());
      });
      await page.goto(`${balancer.address}/chat`);
      await page.getByLabel("Name").fill(` ${name.toUpperCase()} `);
      await page.getByRole("button", { name: "Enter" }).click();
      await connected(page);
      return { name, page, balancer };
    }),
  );
  const loadCommand = process.env["CHAT_LOAD"];
  const load = loadCommand ? await startLoad(t, loadCommand, nodes.known.nodes) : undefined;

  // Kill the room's leader after it has stored a line, and before the line's author gets the reply.
  const room = `${nodes.known.nodes[0]}/v1/agents/default/room/lobby`;
  const texts = Array.from({ length: LINES_EACH }, (_, number) => `<b>line</b> ${number + 1}`);
  const sayAll = (some: string[]): Promise<unknown> =>
    Promise.all(
      people.map(async ({ page }) => {
        for (const text of some) await say(page, text);
        await connected(page);
      }),
    );
  await sayAll(texts.slice(0, 2));
  const { leader } = (await (await fetch(room)).json()) as { leader: string };
  const killed = Number(leader.slice(1)) - 1;
  const [victim, other] = [people[killed], people[(killed + 2) % 3]];
  assert.ok(victim && other);
  assert.deepEqual(people.map(({ balancer }) => balancer.current), [0, 1, 2], "each page is on its own node");
  victim.balancer.insteadOfNextReply = () => nodes.tell(`kill ${killed + 1}`);
  await sayAll(texts.slice(2));
  assert.notEqual(victim.balancer.current, killed, "the page continues on another node");

  await say(other.page, `@${victim.name.toUpperCase()}, a secret`);
  await say(other.page, "@nobody hello");
  await say(other.page, "bye");
  const all = await shown(victim.page, "line", NAMES.length * LINES_EACH + 1);
  assert.deepEqual(all.slice(NAMES.length * LINES_EACH), [`${other.name}: bye`]);
  for (const { name, page } of people) {
    assert.deepEqual(all.slice(0, -1).filter((line) => line.startsWith(name)), texts.map((text) => `${name}: ${text}`));
    assert.deepEqual(await shown(page, "line", all.length), all);
    const secrets: string[] = page === victim.page || page === other.page ? [`${other.name} to ${victim.name}: a secret`] : [];
    assert.deepEqual(await shown(page, "private", secrets.length), secrets);
    const notices: string[] = page === other.page ? ['Could not send "@nobody hello": nobody is called nobody: check the name'] : [];
    assert.deepEqual(await shown(page, "notice", notices.length), notices);
  }
  const path = process.env["CHAT_SCREENSHOT"];
  if (path) await victim.page.screenshot({ path });

  await victim.page.reload();
  assert.deepEqual(await shown(victim.page, "line", all.length), all, "a new page shows the earlier lines");
  await victim.page.evaluate(axe.source);
  const { violations } = await victim.page.evaluate(() => (globalThis as unknown as { axe: typeof axe }).axe.run());
  assert.deepEqual([...complaints, ...violations.map(({ id }) => id)], []);

  // The node's own page shows the messages of a room, but not its hidden state.
  // It loads only the states on the screen, so leave room for the cluster's problems above them.
  await other.page.setViewportSize({ width: 1_280, height: 3_000 });
  await visit(other.page, `${other.balancer.address}/#/agents/default/room`);
  await other.page.locator(".preview", { hasText: "does not show its state" }).first().waitFor();
  await visit(other.page, `${other.balancer.address}/#/agents/default/room/lobby`);
  await other.page.locator(".messages li", { hasText: "bye" }).waitFor();
  if (load) assert.equal((await load.ended)[0], 0, "the exit code of CHAT_LOAD");
});
