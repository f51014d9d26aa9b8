/**
 * Tests the page of the example `market` (`MARKET_PROGRAM`): two customers on two nodes, of which one is killed.
 *
 * To save a picture of the page, set `MARKET_SCREENSHOT` to the path of a PNG file.
 */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { readFile, writeFile } from "node:fs/promises";
import { test } from "node:test";
import axe from "axe-core";
import { chromium, type Locator, type Page } from "playwright-core";

import { Balancer, Nodes } from "./nodes.js";

/** The timeout in ms for each step. It is long enough that only a step that hangs reaches it. */
const PATIENCE = 60_000;
/** The token that `nodes.py` sends. */
const OPERATOR = "a-token-for-tests-only";

const press = (page: Page, name: string): Promise<void> => page.getByRole("button", { name, exact: true }).click();
const sees = (page: Page, id: string, hasText: string): Promise<void> => page.locator(`#${id}`, { hasText }).waitFor();
const seat = (page: Page, number: number, disabled = false): Locator => page.getByRole("button", { name: `Seat ${number},`, disabled });

async function choose(page: Page, number: number): Promise<void> {
  await seat(page, number).click();
  await sees(page, "cart", `seat ${number}`);
}

async function violations(page: Page): Promise<string[]> {
  await page.evaluate(axe.source);
  const found = await page.evaluate(() => (globalThis as unknown as { axe: typeof axe }).axe.run());
  return found.violations.map(({ id }) => id);
}

test("two customers see each other's seats and buy their own, although a node is killed", async (t) => {
  const template = await readFile("tokens.toml", "utf8");
  await writeFile("build/tokens.toml", template.replace("OPERATOR", OPERATOR).replace("SECRET", randomUUID()), { mode: 0o600 });
  const nodes = await Nodes.start(process.env["MARKET_PROGRAM"] ?? "", "--", "--tokens", "build/tokens.toml");
  t.after(() => nodes.stop());
  const operate = async (agent: string, command: unknown): Promise<void> => {
    const headers = { Authorization: `Bearer ${OPERATOR}`, "X-Timeout-Ms": String(PATIENCE) };
    const response = await fetch(`${nodes.known.nodes[2]}/v1/agents/default/${agent}/command`, { method: "POST", headers, body: JSON.stringify(command) });
    assert.equal(response.status, 200, await response.text());
  };
  await operate("event/jazz", { create: { title: "<b>Jazz</b> night", city: "Berlin", starts: Date.now() + 86_400_000, hold_seconds: 3_600 } });
  await operate("event/jazz", { add_seats: { count: 130, cents: 2_450 } });

  // Chromium's sandbox does not work for root.
  const browser = await chromium.launch({ executablePath: process.env["CHROMIUM"] ?? "", args: process.getuid?.() === 0 ? ["--no-sandbox"] : [] });
  t.after(() => browser.close());
  const complaints: string[] = [];
  const signUp = async (name: string, node: number): Promise<[Page, Balancer]> => {
    const balancer = await Balancer.start(nodes.known.nodes, node);
    t.after(() => balancer.stop());
    const page = await browser.newPage();
    page.setDefaultTimeout(PATIENCE);
    page.on("pageerror", (error) => complaints.push(String(error)));
    await page.goto(balancer.address);
    await page.getByLabel("Email").fill(`${name}@example.org`);
    await page.getByLabel("Password").fill("a long password");
    await press(page, "Sign up");
    await sees(page, "wallet", "€0.00");
    await press(page, "Choose seats");
    await sees(page, "title", "<b>Jazz</b> night");
    return [page, balancer];
  };
  const [[ann, balancer], [bob]] = await Promise.all([signUp("ann", 0), signUp("bob", 1)]);
  await operate(`customer/${await ann.locator("#customer").innerText()}`, { credit: { cents: 1_000 } });
  await sees(ann, "wallet", "€10.00");

  // A declined card frees Ann's seat, which stays in her cart. Bob takes it, so her next order fails, too.
  await choose(ann, 7);
  await seat(bob, 7, true).waitFor();
  await ann.getByLabel("Card").selectOption("declined");
  await press(ann, "Buy");
  await sees(ann, "notice", "Your card was declined.");
  await choose(bob, 7);
  await ann.getByLabel("Card").selectOption("valid");
  await press(ann, "Buy");
  await sees(ann, "notice", "Seat 7 of jazz is taken.");
  await sees(ann, "wallet", "€10.00");

  // Ann's node dies before it has answered her next command.
  balancer.insteadOfNextReply = () => nodes.tell("kill 1");
  await choose(ann, 8);
  assert.notEqual(balancer.current, 0, "the page continues on another node");
  await ann.getByRole("button", { name: "Remove" }).first().click();
  await choose(ann, 9);
  await press(ann, "Buy");
  await sees(ann, "orders", "jazz 8, 9 · Paid €49.00.");
  await sees(ann, "wallet", "€0.00");
  await seat(bob, 9, true).waitFor();
  await press(bob, "Remove");
  await choose(ann, 7);
  complaints.push(...(await violations(ann)));
  const path = process.env["MARKET_SCREENSHOT"];
  if (path) await ann.screenshot({ path, fullPage: true });

  await press(ann, "Next seats");
  await choose(ann, 130);
  await ann.reload();
  await sees(ann, "total", "€49.00");
  await sees(ann, "orders", "Paid");
  assert.equal(await ann.locator("#orders li").count(), 2);

  bob.on("dialog", (dialog) => void dialog.accept());
  await press(bob, "Delete account");
  await bob.getByLabel("Email").waitFor();
  assert.deepEqual([...complaints, ...(await violations(bob))], []);
});
