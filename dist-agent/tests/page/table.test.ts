/** Tests the table of agents in the browser that `CHROMIUM` names, with the program `browsing` of `test_node`. */

import assert from "node:assert/strict";
import { join } from "node:path";
import { after, before, describe, test, type TestContext } from "node:test";
import axe from "axe-core";
import { chromium, type Browser, type Locator, type Page, type Route } from "playwright-core";

import { Nodes, visit } from "./nodes.js";

/** The timeout in ms for each step. It is long enough that only a step that hangs reaches it. */
const PATIENCE = 30_000;

const HTML = "<img src=x onerror=alert(1)>";
const HTML_KEY = "<b>a/b?c#d</b>";
const LONG = `${"The printer on the second floor jams. ".repeat(5)}The end.`;
const WIDE = "18446744073709551615";
const [FIRST_OPENED, HOUR] = [Date.parse("2026-01-05T14:30:00Z"), 3_600_000];

/** Matches the requests for a page of tickets, but not those for the sample of states. */
const PAGES = /\/find\/acme\/ticket\/[^/]*\?limit=2\d/;

const ticket = (number: number): object => ({
  subject: ["Printer jam", "Cannot log in", "Refund for order 2026/01/05"][number % 3],
  status: number % 4 === 0 ? "closed" : "open",
  opened: FIRST_OPENED + number * HOUR,
  customer: `acme/note/c${number % 2}`,
  cents: (number * 37) % 60 * 100,
  assignee: number % 5 === 0 ? null : "ann",
  tags: number % 10 === 0 ? ["vip", "mail"] : [],
  address: { city: number % 2 === 0 ? "Oslo" : "Rome" },
  is_urgent: number === 7,
});

const click = (page: Page, name: string): Promise<void> => page.getByRole("button", { name, exact: true }).click();
const sees = (page: Page, hasText: string | RegExp): Promise<void> =>
  page.getByRole("status").filter({ hasText }).waitFor();
const rows = (page: Page): Locator => page.locator(".found[aria-busy=false] tbody tr");
const heads = (page: Page): Promise<string[]> => page.locator(".found thead th").allTextContents();
const beginsWith = (page: Page, name: string): Promise<void> =>
  rows(page).first().getByRole("link", { name, exact: true }).waitFor();

async function addCondition(page: Page, field: string, label: string): Promise<Locator> {
  const conditions = page.getByRole("group", { name: "Condition" });
  const added = conditions.nth(await conditions.count());
  await click(page, "Add a condition");
  await added.getByLabel("Field").selectOption(field);
  // The operators change in the next frame.
  await page.evaluate(() => new Promise(requestAnimationFrame));
  await added.getByLabel("Operator").selectOption({ label });
  return added.getByLabel("Value");
}

void describe("the table of agents", () => {
  let [browser, nodes]: [Browser?, Nodes?] = [];

  before(async () => {
    // Chromium's sandbox does not work for root.
    const args = process.getuid?.() === 0 ? ["--no-sandbox"] : [];
    browser = await chromium.launch({ executablePath: process.env["CHROMIUM"] ?? "", args });
    nodes = await Nodes.start(join(process.env["DIST_AGENT_PROGRAM"] ?? "", "../examples/browsing"));
    const imported = (key: string, its: object): object =>
      ({ module: "ticket", key, command: { import: { ticket: its } } });
    const commands = [
      ...Array.from({ length: 58 }, (_, number) => imported(`t${number}`, ticket(number))),
      imported(HTML_KEY, { ...ticket(58), subject: HTML, tags: [HTML], cents: "WIDE" }),
      imported("long", { ...ticket(59), subject: LONG }),
      { module: "note", key: "c0", command: { create: { text: "secret" } } },
      { module: "counter", key: "visits", command: { add: 7 } },
    ];
    const body = JSON.stringify({ commands }).replace('"WIDE"', WIDE);
    const headers = { "X-Timeout-Ms": `${PATIENCE}` };
    const answer = await fetch(`${nodes.known.nodes[0]}/v1/agents/acme`, { method: "POST", headers, body });
    const { results } = (await answer.json()) as { results: object[] };
    assert.deepEqual(results.find((result) => "error" in result), undefined);
  });
  after(() => Promise.all([browser?.close(), nodes?.stop()]));

  /** Opens the page in Berlin, where it is an hour later than in UTC. `prepare` runs before the page loads. */
  async function open(t: TestContext, place: string, prepare?: (page: Page) => Promise<unknown>): Promise<Page> {
    const context = await browser?.newContext({ timezoneId: "Europe/Berlin", viewport: { width: 1440, height: 900 } });
    assert.ok(context);
    context.setDefaultTimeout(PATIENCE);
    const [page, complaints] = [await context.newPage(), [] as string[]];
    t.after(async () => {
      await page.unrouteAll({ behavior: "ignoreErrors" });
      await context.close();
      assert.deepEqual(complaints, []);
    });
    page.on("pageerror", (error) => complaints.push(String(error)));
    page.on("console", (message) => {
      if (/policy|trusted/i.test(message.text())) complaints.push(message.text());
    });
    await prepare?.(page);
    await visit(page, `${nodes?.known.nodes[0]}/#/browse${place}`);
    return page;
  }

  test("fields are columns, times are readable, ids are links, and text is never parsed as HTML", async (t) => {
    const page = await open(t, "");
    await page.getByLabel("Quota").fill("acme");
    await page.getByRole("combobox", { name: /^Type/ }).selectOption("ticket");
    await sees(page, "60 rows");
    const fields = ["subject", "status", "opened", "customer", "cents", "assignee", "tags", "address"];
    assert.deepEqual(await heads(page), ["key", ...fields]);
    await click(page, "opened");
    await beginsWith(page, "t0");
    await click(page, "opened ↑");
    await beginsWith(page, "long");
    assert.deepEqual(await rows(page).nth(1).locator("th, td").allInnerTexts(),
      [HTML_KEY, HTML, "open", "2026-01-08 01:30:00", "acme/note/c0", WIDE, "ann", HTML, "city: Oslo"]);
    assert.equal(await page.locator("main img, main b").count(), 0);
    await (await addCondition(page, "status", "is")).selectOption("open");
    await (await addCondition(page, "opened", "is at or after")).fill("2026-01-07T09:00");
    await click(page, "Search");
    await sees(page, "14 rows");
    const path = process.env["TABLE_SCREENSHOT"];
    if (path) await page.screenshot({ path, fullPage: true, caret: "initial" });

    await rows(page).first().locator("summary").click();
    await page.getByText(LONG).waitFor();
    await page.getByText("Columns: 8 of 10").click();
    await page.evaluate(axe.source);
    for (const colorScheme of ["light", "dark"] as const) {
      await page.emulateMedia({ colorScheme });
      const { violations } = await page.evaluate(() => (globalThis as unknown as { axe: typeof axe }).axe.run());
      assert.deepEqual(violations.map(({ id }) => id), []);
    }
    for (const [name, count] of [["address.city", 9], ["tags", 8]] as const) {
      await page.locator(".columns").getByRole("button", { name, exact: true }).click();
      await page.getByText(`Columns: ${count} of 10`).waitFor();
    }
    await sees(page, "14 rows");
    assert.deepEqual((await heads(page)).slice(-3), ["assignee", "address", "address.city"]);
    for (const [name, heading] of [[HTML_KEY, `acme/ticket/${HTML_KEY}`], ["acme/note/c0", "acme/note/c0"]] as const) {
      await rows(page).nth(1).getByRole("link", { name }).click();
      await page.getByRole("heading", { name: heading }).waitFor();
      await page.goBack();
    }
    await sees(page, "14 rows");
    assert.equal(await page.getByRole("link", { name: /2026\/01/ }).count(), 0);
  });

  test("each kind of field is filtered, and the URL restores the conditions", async (t) => {
    const page = await open(t, "/acme/ticket");
    const cases = [
      ["subject", "has the words", "JAM printer", "20 rows"],
      ["subject", "is", HTML, "1 row"],
      ["cents", "is", WIDE, "1 row"],
      ["cents", "is", "18446744073709551614", "0 rows"],
      ["cents", "is one of", "0, 3700", "2 rows"],
      ["cents", "is above", "much", "does not fit an integer"],
      ["tags", "contains", "vip", "6 rows"],
      ["address.city", "is not", "Oslo", "30 rows"],
      ["assignee", "is null", null, "12 rows"],
      ["opened", "is", "2026-01-05 15:30:00", "1 row"],
      ["opened", "is at or after", "2026-01-05 15:30:00.001", "59 rows"],
      ["opened", "is before", "2026-01-05T17:30", "2 rows"],
    ] as const;
    for (const [field, operator, value, shown] of cases) {
      await sees(page, "60 rows");
      const input = await addCondition(page, field, operator);
      if (value !== null) await input.fill(value);
      await click(page, "Search");
      await sees(page, shown.includes(" row") ? new RegExp(`^${shown}$`) : shown);
      if (shown === "0 rows") await page.getByText("No agent matches.").waitFor();
      await click(page, "Remove");
    }
    await sees(page, "60 rows");
    await page.goBack();
    await sees(page, "2 rows");
    assert.match(page.url(), /2026-01-05T16%3A30/);
    await page.reload();
    await sees(page, "2 rows");
    assert.equal(await page.getByLabel("Value").inputValue(), "2026-01-05 17:30:00");
    await (await addCondition(page, "is_urgent", "is")).selectOption("true");
    await click(page, "Search");
    await sees(page, "0 rows");
    await page.getByRole("link", { name: "Clear" }).click();
    await sees(page, "60 rows");
    assert.equal(await page.getByRole("group", { name: "Condition" }).count(), 0);
  });

  test("pages follow the order, and an index shows its times", async (t) => {
    const page = await open(t, "/acme/ticket?order=opened");
    await beginsWith(page, "t0");
    for (const [name, first, count] of [["Next", "t25", 25], ["Next", "t50", 10], ["Previous", "t25", 25]] as const) {
      await click(page, name);
      await beginsWith(page, first);
      assert.equal(await rows(page).count(), count);
      assert.equal(await page.getByRole("button", { name: "Next" }).isDisabled(), count === 10);
    }
    await page.goBack();
    await beginsWith(page, "t50");
    await page.getByRole("combobox", { name: /^Index/ }).selectOption("by_city");
    await page.getByLabel("Prefix").fill("Rome");
    await page.getByLabel("From (inclusive)").fill("2026-01-05T17:00:00Z");
    await click(page, "Search");
    await sees(page, "29 rows");
    assert.equal(await rows(page).first().locator("td").first().innerText(), "Rome, 2026-01-05 18:30:00");
  });

  test("short pages are continued, but only so far without a click", async (t) => {
    const requests = { page: 0, count: 0 };
    const page = await open(t, "/acme/ticket", async (its) => {
      await its.route(PAGES, (route) => {
        requests.page += 1;
        const agents = requests.page === 12 ? [{ key: "late", value: null, fields: {} }] : [];
        return route.fulfill({ json: { agents, ...(requests.page < 13 && { next: `${requests.page}` }) } });
      });
      await its.route(/\/count\?/, (route) => {
        requests.count += 1;
        return route.fulfill({ json: { count: 1000, ...(requests.count < 12 && { next: "more" }) } });
      });
    });
    await sees(page, "At least 10,000 rows");
    await page.getByText("No agent has matched so far.").waitFor();
    assert.deepEqual(requests, { page: 10, count: 10 });
    await click(page, "Continue counting");
    await sees(page, /^12,000 rows/);
    await click(page, "Next");
    await beginsWith(page, "late");
    assert.deepEqual(requests, { page: 13, count: 12 });
  });

  test("a late response does not replace a newer one", async (t) => {
    const page = await open(t, "/acme/ticket");
    await sees(page, "60 rows");
    let hold: ((route: Route) => void) | undefined;
    const held = new Promise<Route>((done) => (hold = done));
    await page.route(PAGES, (route) => hold?.(route), { times: 1 });
    await click(page, "opened");
    const late = await held;
    await click(page, "cents");
    await page.locator("[aria-sort=ascending]", { hasText: "cents" }).waitFor();
    await Promise.all([page.waitForEvent("requestfinished", (its) => its === late.request()), late.continue()]);
    await page.waitForResponse("**/v1/health");
    assert.deepEqual(await page.locator("[aria-sort]").allTextContents(), ["cents"]);
    assert.deepEqual(await rows(page).locator("th").allInnerTexts().then((keys) => keys.slice(0, 2)), ["t0", "t13"]);
  });

  /** Imports tickets into the quota `default`, which the other tests do not use. */
  async function add(key: string, fields: object): Promise<void> {
    const body = JSON.stringify({ import: { ticket: { ...ticket(1), ...fields } } });
    const answer = await fetch(`${nodes?.known.nodes[0]}/v1/agents/default/ticket/${key}/command`, { method: "POST", body });
    assert.ok(answer.ok, await answer.text());
  }

  test("texts and times are shown as stored, and a condition with the shown value finds them", async (t) => {
    const [subject, city] = [" two  spaces\nand a line", "2026-01-05T14:30:00.123456+09:00"];
    await add("odd", { subject, address: { city }, opened: FIRST_OPENED + 15_250 });
    const page = await open(t, "/default/ticket?columns=subject,opened,address");
    await beginsWith(page, "odd");
    const shown = await rows(page).locator("td").allInnerTexts();
    assert.deepEqual(shown, [subject, "2026-01-05 15:30:15.25", `city: ${city}`]);
    await (await addCondition(page, "subject", "is")).fill(subject);
    await (await addCondition(page, "opened", "is")).fill("2026-01-05 15:30:15.25");
    const [answer] = await Promise.all([page.waitForResponse(/\?limit=25/), click(page, "Search")]);
    assert.match(answer.request().postData() ?? "", /"zone":"Europe\/Berlin"/);
    await sees(page, /^1 row$/);
    // Without a description, a text that looks like a time is still a text.
    await page.route("**/v1/openapi.json", (route) => route.fulfill({ json: {} }));
    await visit(page, `${nodes?.known.nodes[0]}/#/browse/default/ticket?columns=address`);
    await page.reload();
    assert.equal(await rows(page).locator("td").innerText(), `city: ${city}`);
  });

  test("a new view begins at the top, and going back restores the position and the focus, but counts again", async (t) => {
    const page = await open(t, "/acme/ticket?order=opened");
    const focused = () => page.evaluate(() => document.activeElement?.textContent);
    await page.setViewportSize({ width: 1440, height: 400 });
    for (const first of ["t25", "t50"]) {
      await sees(page, "60 rows");
      await click(page, "Next");
      await beginsWith(page, first);
      assert.equal(await focused(), "Next");
      assert.ok(((await rows(page).first().boundingBox())?.y ?? 0) > 0, "the first row is on the screen");
    }
    await rows(page).getByRole("link", { name: "t57" }).click();
    await page.getByRole("heading", { name: "History" }).waitFor();
    assert.equal(await page.evaluate(() => scrollY), 0);
    const url = `${nodes?.known.nodes[0]}/v1/agents/acme/ticket/t51`;
    assert.ok((await fetch(url, { method: "DELETE" })).ok);
    t.after(() => fetch(`${url}/command`, { method: "POST", body: JSON.stringify({ import: { ticket: ticket(51) } }) }));
    await page.goBack();
    await sees(page, "59 rows");
    assert.deepEqual([await focused(), await page.evaluate(() => scrollY > 0)], ["t57", true]);
  });

  test("a type is chosen by typing its name", async (t) => {
    const page = await open(t, "/acme/ticket?field=cents&value=0");
    await sees(page, "1 row");
    const types = page.getByRole("combobox", { name: /^Type/ });
    // The first key chooses `lease`.
    await types.pressSequentially("log", { delay: 100 });
    await page.getByRole("heading", { name: "acme/log" }).waitFor();
    assert.deepEqual(await types.evaluate((list: HTMLSelectElement) => [list.value, list.matches(":focus")]), ["log", true]);
  });

  test("the search box finds types and keys without their quotas", async (t) => {
    const page = await open(t, "");
    const find = async (name: string): Promise<void> => {
      await page.getByLabel("Find by name").fill(name);
      await page.keyboard.press("Enter");
    };
    for (const [name, found] of [["t17", "t17"], ["ticket/t18", "t18"], ["acme/t19", "t19"]] as const) {
      await find(name);
      await page.getByRole("heading", { name: `acme/ticket/${found}` }).waitFor();
    }
    await find("ticket");
    await page.getByRole("link", { name: "default/ticket" }).waitFor();
    await find("nobody");
    await sees(page, "No node, keyspace, quota, type or agent has this name");
  });

  test("only the form of a missing agent begins with the constructor", async (t) => {
    const page = await open(t, "");
    for (const [key, method] of [["c0", "crash"], ["missing", "create"]] as const) {
      await visit(page, `${nodes?.known.nodes[0]}/#/agents/acme/note/${key}`);
      await page.getByRole("button", { name: method, pressed: true }).waitFor();
    }
  });

  test("a hidden state, an unknown field and an unfinished index are explained", async (t) => {
    const page = await open(t, "/acme/note");
    const go = (place: string): Promise<unknown> => visit(page, `${nodes?.known.nodes[0]}/#/browse/acme/${place}`);
    await page.getByText("This type hides its state").waitFor();
    await beginsWith(page, "c0");
    assert.deepEqual(await heads(page), ["key"]);
    assert.equal(await page.getByRole("button", { name: "Add a condition" }).count(), 0);
    await go("note?field=text&value=secret");
    await sees(page, "does not show its state");
    await go(`ticket?field=${encodeURIComponent(HTML)}`);
    await sees(page, `there is no field ${HTML}`);
    assert.equal(await page.locator("main img").count(), 0);
    await go("nothing");
    await sees(page, '"nothing"');
    const json = { error: "index_building", message: "the index is being built" };
    await page.route(PAGES, (route) => route.fulfill({ status: 503, json }));
    await go("ticket?index=by_city");
    await sees(page, json.message);
    await page.getByRole("region", { name: "Indexes" }).getByText("by_city").waitFor();
  });

  test("without a description, the columns come from the states", async (t) => {
    const json = { name: "staff", role: "read", quotas: ["acme"], node: "n1" };
    const paths: string[] = [];
    const page = await open(t, "", (its) => {
      its.on("request", (request) => paths.push(new URL(request.url()).pathname));
      return its.route("**/v1/whoami", (route) => route.fulfill({ json }));
    });
    await page.getByLabel("Type").fill("ticket");
    await page.getByLabel("Type").press("Enter");
    await sees(page, "60 rows");
    await (await addCondition(page, "status", "is")).fill("closed");
    await click(page, "Search");
    await sees(page, "15 rows");
    await click(page, "opened");
    await beginsWith(page, "t0");
    await rows(page).first().getByRole("link", { name: "acme/note/c0" }).waitFor();
    await page.getByLabel("Type").fill("counter");
    await page.getByLabel("Type").press("Enter");
    await beginsWith(page, "visits");
    assert.deepEqual(await rows(page).locator("td").allInnerTexts(), ["7"]);
    assert.deepEqual(paths.filter((path) => /^\/v1\/(?!whoami|find\/acme)/.test(path)), []);
  });
});
