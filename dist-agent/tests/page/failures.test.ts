/** Tests the list of failures, the grouping of warnings, and an outage, in the browser that `CHROMIUM` names. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { join } from "node:path";
import { after, before, describe, test, type TestContext } from "node:test";
import axe from "axe-core";
import { chromium, type Browser, type Page } from "playwright-core";

import { Nodes } from "./nodes.js";

/** The timeout in ms for each step. It is long enough that only a step that hangs reaches it. */
const PATIENCE = 30_000;

const HTML = "<img src=x onerror=alert(1)>";
const KEY = "<b>a/b?c#d</b>";

void describe("failures and warnings", () => {
  let [browser, nodes]: [Browser?, Nodes?] = [];

  async function command(key: string, body: object): Promise<number> {
    const url = `${nodes?.known.nodes[0]}/v1/agents/acme/note/${encodeURIComponent(key)}/command`;
    const headers = { "X-Timeout-Ms": `${PATIENCE}` };
    return (await fetch(url, { method: "POST", headers, body: JSON.stringify(body) })).status;
  }

  before(async () => {
    // Chromium's sandbox does not work for root.
    const args = process.getuid?.() === 0 ? ["--no-sandbox"] : [];
    browser = await chromium.launch({ executablePath: process.env["CHROMIUM"] ?? "", args });
    nodes = await Nodes.start(join(process.env["DIST_AGENT_PROGRAM"] ?? "", "../examples/browsing"));
    for (const [key, message] of [["other", "the disk is on fire"], ["first", HTML], [KEY, HTML]] as const) {
      assert.equal(await command(key, { create: { text: "" } }), 200);
      assert.equal(await command(key, { crash: { message } }), 500);
    }
  });
  after(() => Promise.all([browser?.close(), nodes?.stop()]));

  async function open(t: TestContext): Promise<Page> {
    const context = await browser?.newContext({ viewport: { width: 1280, height: 720 } });
    assert.ok(context);
    context.setDefaultTimeout(PATIENCE);
    const [page, complaints] = [await context.newPage(), [] as string[]];
    t.after(async () => {
      await page.unrouteAll({ behavior: "ignoreErrors" });
      await context.close();
      assert.deepEqual(complaints, []);
    });
    page.on("pageerror", (error) => complaints.push(String(error)));
    return page;
  }

  async function assertAccessible(page: Page): Promise<void> {
    await page.evaluate(axe.source);
    const { violations } = await page.evaluate(() => (globalThis as unknown as { axe: typeof axe }).axe.run());
    assert.deepEqual(violations.map(({ id }) => id), []);
  }

  test("two clicks lead to a failure, whose text is never parsed as HTML, and a third to its agent", async (t) => {
    const page = await open(t);
    await page.goto(`${nodes?.known.nodes[1]}/`);
    await page.getByRole("link", { name: "Failures (3)" }).waitFor();
    await page.getByRole("heading").getByRole("link", { name: "3 failures in the last hour" }).click();
    await page.locator("summary", { hasText: HTML }).click();
    assert.ok((await page.locator("details[open] pre").innerText()).includes(HTML));
    assert.match(await page.locator("details[open] summary").innerText(), /^command 2 times/);
    assert.deepEqual([await page.locator(".failures li").count(), await page.locator("main img").count()], [2, 0]);
    await assertAccessible(page);
    const path = process.env["FAILURES_SCREENSHOT"];
    if (path) await page.screenshot({ path, caret: "initial" });

    await page.getByRole("link", { name: `acme/note/${KEY}` }).click();
    await page.locator(".failures summary", { hasText: "1 time," }).filter({ hasText: HTML }).waitFor();
    assert.equal(await page.locator(".failures li").count(), 1);
  });

  test("equal warnings are folded, and critical problems are not", async (t) => {
    const page = await open(t);
    const problems = ["warning", "critical"].flatMap((severity) =>
      [1, 2, 3].map((number) => ({ severity, code: "sink_failing", subject: "", message: `${severity} ${number}` })));
    await page.route("**/v1/health", async (route) => {
      const health = (await (await route.fetch()).json()) as object;
      await route.fulfill({ json: { ...health, status: "critical", problems } });
    });
    await page.goto(`${nodes?.known.nodes[0]}/#/failures`);
    const folded = page.getByText("2 more warnings of this kind");
    await folded.waitFor();
    assert.equal(await page.locator(".problems li p:visible").count(), 4);
    await folded.click();
    await page.getByText("warning 3").waitFor();
    await assertAccessible(page);
  });

  test("without a majority, the silent nodes are named, unknown figures are unknown, and errors end with the outage", async (t) => {
    const [page, table, address = ""] = [await open(t), await open(t), nodes?.known.nodes[0]];
    // Otherwise each request of the table would wait for 5 s.
    await table.setExtraHTTPHeaders({ "X-Timeout-Ms": "1000" });
    await page.goto(`${address}/`);
    await nodes?.tell("kill 2");
    await nodes?.tell("kill 3");
    const headers = { "X-Timeout-Ms": "100" };
    const failed = page.locator("tr", { hasText: "counter" }).locator("td").last();
    assert.ok(!(await fetch(`${address}/v1/agents/acme/counter/c/command`, { method: "POST", headers, body: '{"add": 1}' })).ok);
    await table.goto(`${address}/#/browse/acme/note`);
    const share = failed.filter({ hasText: "%" }).innerText();

    const problems = page.locator(".problems li");
    await problems.getByText(/^n2 and n3 do not answer/).waitFor();
    const status = new Promise<string>((done) =>
      execFile(process.env["DIST_AGENT_PROGRAM"] ?? "", ["ctl", "--http", address, "status"], (_, output) => done(output)));
    await page.locator(".spaces li", { hasText: "agents" }).getByText("keys, size and load unknown").waitFor();
    await page.getByText("Incomplete: n2, n3 did not answer").first().waitFor();
    assert.equal(await share, "100 %");
    assert.deepEqual([await problems.count(), await problems.locator("code").count()], [1, 0]);
    assert.deepEqual(await page.getByRole("region", { name: "Nodes" }).locator(".sign").allInnerTexts(),
      ["active", "unreachable", "unreachable"]);
    await assertAccessible(page);
    const path = process.env["OUTAGE_SCREENSHOT"];
    if (path) await page.screenshot({ path, fullPage: true, caret: "initial" });
    assert.match(await status, /^Problem: n2 and n3 do not answer/);

    await table.locator("[role=status] .critical").waitFor();
    await nodes?.tell("start 2");
    await table.getByRole("status").getByText("3 rows").waitFor();
    await nodes?.tell("kill 1");
    await page.getByRole("heading", { name: "n1 does not answer" }).waitFor();
  });
});
