/** Tests the page in the browser that `CHROMIUM` names, with real nodes (`DIST_AGENT_PROGRAM`) behind a proxy. */

import assert from "node:assert/strict";
import { join } from "node:path";
import { after, afterEach, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import axe from "axe-core";
import { chromium, type Browser, type Page } from "playwright-core";

import { Nodes, Proxy, visit } from "./nodes.js";

const program = process.env["DIST_AGENT_PROGRAM"] ?? "";

/** The timeout in ms for each step in the browser. It is long enough that only a step that hangs reaches it. */
const PATIENCE = 30_000;

/** This text appears once the page has loaded the cluster's health, even if there is a problem such as a full disk. */
const SEEN = /^as n\d sees it$/;

const HTML = "<img src=x onerror=alert(1)>";

async function until(what: string, isTrue: () => boolean): Promise<void> {
  const deadline = Date.now() + PATIENCE;
  while (!isTrue()) {
    assert.ok(Date.now() < deadline, what);
    await sleep(20);
  }
}

/** Waits until the page has polled the node, and has begun its next poll. */
async function polled(page: Page): Promise<void> {
  await page.waitForResponse("**/v1/health");
  await page.waitForResponse("**/v1/whoami");
}

void describe("the page", () => {
  let [browser, nodes, secure, proxy]: [Browser?, Nodes?, Nodes?, Proxy?] = [];
  /** The errors that browsers report for the page, and the violations of its content security policy. */
  const complaints: string[] = [];

  before(async () => {
    [browser, nodes, secure] = await Promise.all([
      // Chromium's sandbox does not work for root.
      chromium.launch({ executablePath: process.env["CHROMIUM"] ?? "", args: process.getuid?.() === 0 ? ["--no-sandbox"] : [] }),
      Nodes.start(program, "--sink"),
      Nodes.start(program, "--secure"),
    ]);
    proxy = await Proxy.start(nodes.known.nodes[0] ?? "");
  });
  after(async () => {
    proxy?.stop();
    await Promise.all([browser?.close(), nodes?.stop(), secure?.stop()]);
  });
  afterEach(() => {
    assert.deepEqual(complaints.splice(0), []);
    assert.deepEqual(proxy?.strays, [], "the page requests only URLs under its own path prefix");
  });

  async function open(place = "", address = proxy?.page ?? ""): Promise<Page> {
    const context = await browser?.newContext({ ignoreHTTPSErrors: true, permissions: ["clipboard-write"], viewport: { width: 1280, height: 900 } });
    assert.ok(context);
    context.setDefaultTimeout(PATIENCE);
    const page = await context.newPage();
    page.on("pageerror", (error) => complaints.push(String(error)));
    page.on("console", (message) => {
      if (/policy|trusted/i.test(message.text())) complaints.push(message.text());
    });
    await page.goto(address + place);
    return page;
  }

  async function accessible(page: Page): Promise<void> {
    for (const colorScheme of ["light", "dark"] as const) {
      await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
      const { violations } = await page.evaluate(() => (globalThis as unknown as { axe: typeof axe }).axe.run());
      const found = violations.map(({ id, nodes: places }) => `${id}: ${places.map(({ html }) => html).join(" ")}`);
      assert.deepEqual(found, [], `${colorScheme}, ${page.url()}`);
    }
  }

  /** Runs commands, each with the key of its agent. */
  async function run(module: string, all: [string, unknown][], ordered = true, address = proxy?.page): Promise<void> {
    const body = JSON.stringify({ commands: all.map(([key, command]) => ({ module, key, command })), ordered });
    const headers = { "X-Timeout-Ms": `${PATIENCE}` };
    const answer = await fetch(`${address}v1/agents/acme`, { method: "POST", headers, body });
    const { results } = (await answer.json()) as { results: object[] };
    assert.deepEqual(results.find((result) => "error" in result), undefined);
  }

  test("an admin splits a keyspace, and sees the new shards", async () => {
    const page = await open("#/keyspaces/orders");
    const shards = page.locator(".bar > [title]");
    await shards.first().waitFor();
    assert.equal(await shards.count(), 1);
    await page.getByRole("button", { name: "Change" }).click();
    assert.equal(await page.evaluate(() => document.activeElement?.textContent), "Cancel");
    await page.getByLabel("min_shards").fill("4");
    await page.getByText("1 shard will be split into 4.").waitFor();
    await page.getByRole("button", { name: "Change it" }).click();
    await shards.nth(3).waitFor();
    await visit(page, `${proxy?.page}#/events`);
    await page.getByText("orders: ").first().waitFor();
    await page.context().close();
  });

  test("a command is sent and its reply is shown, and text is never parsed as HTML", async () => {
    const page = await open("#/agents/acme/register/%3Cb%3Ebold");
    const text = "<img src=x onerror=alert(1)>";
    await page.getByRole("textbox", { name: "The command" }).fill(JSON.stringify({ set: text }));
    await page.getByRole("button", { name: "Send" }).click();
    await page.getByText("Answered after").waitFor();
    await page.locator("pre", { hasText: text }).first().waitFor();
    assert.equal(await page.locator("main img, main b").count(), 0);
    await page.getByRole("button", { name: "Python" }).click();
    await page.getByText('cluster.agent("acme", "register", "<b>bold").command(').waitFor();
    // The page must also send and show an integer that is written with an exponent.
    await page.getByRole("textbox", { name: "The command" }).fill('{"set": 1e300}');
    await page.getByRole("button", { name: "Send" }).click();
    await page.locator("pre", { hasText: "1e+300" }).first().waitFor();
    await page.context().close();
  });

  test("methods are offered, and a collection is paged from both ends", async () => {
    const commands = Array.from({ length: 60 }, (_, value) => ({ module: "list", key: "a/b", command: { append: { value } } }));
    const headers = { "X-Timeout-Ms": `${PATIENCE}` };
    assert.ok((await fetch(`${proxy?.page}v1/agents/acme`, { method: "POST", headers, body: JSON.stringify({ commands }) })).ok);
    const page = await open("#/agents/acme/list/a%2Fb");
    const click = (name: string): Promise<void> => page.getByRole("button", { name, exact: true }).click();
    const [body, text] = [page.getByRole("textbox", { name: "as JSON" }), "<img src=x onerror=alert(1)>"];
    await body.fill("edited");
    await page.getByRole("radio", { name: "query" }).check();
    await click("append");
    await page.getByText("Appends a value").waitFor();
    assert.deepEqual(JSON.parse(await body.inputValue()), { append: { keep: null, value: null } });
    assert.ok(await page.getByRole("radio", { name: "command" }).isChecked());
    await body.fill(JSON.stringify({ append: { value: { tag: "img", text } } }));
    await click("Send");
    await page.getByText("61 rows").waitFor();
    await click("count");
    await page.getByText("Returns the number of values").waitFor();
    await click("Send");
    await page.locator("[role=status] pre", { hasText: "61" }).waitFor();
    const keys = page.getByRole("region", { name: "Rows of items" }).locator("tbody th");
    const turns = [["First rows", 0], ["Next", 25], ["Next", 50], ["Last rows", 60], ["Next", 35], ["Previous", 60]] as const;
    for (const [name, first] of turns) {
      await click(name);
      await keys.first().getByText(`${first}`, { exact: true }).waitFor();
      const isLast = await page.getByRole("button", { name: "Next" }).isDisabled();
      assert.deepEqual([await keys.count(), isLast], first === 50 ? [11, true] : [25, false]);
    }
    await page.locator("td", { hasText: text }).waitFor();
    assert.equal(await page.locator("main img").count(), 0);
    await page.evaluate(axe.source);
    await accessible(page);
    await page.context().close();
  });

  test("the timeline shows what each change altered, in pages, and never as HTML", async () => {
    const [address = ""] = nodes?.known.nodes ?? [];
    const send = async (method: string, path: string, body?: unknown): Promise<void> => {
      const headers = { "X-Timeout-Ms": `${PATIENCE}` };
      const answer = await fetch(`${address}/v1/${path}`, { method, headers, body: JSON.stringify(body) });
      assert.ok(answer.ok, await answer.text());
    };
    const command = (module: string, body: unknown): Promise<void> => send("POST", `agents/acme/${module}/ann/command`, body);
    const page = await open("#/agents/acme/register/ann");
    await page.getByText("History is off").waitFor();
    await send("PUT", "history/*", { keep: "1d" });
    await page.getByText("No change is recorded").waitFor();
    const [text, entries] = ["<img src=x onerror=alert(1)>", page.locator(".timeline li")];
    for (let balance = 0; balance <= 20; balance += 1) await command("register", { set: { name: "Ann", balance } });
    await command("register", { set: { name: "Ann", balance: -1, "<b>": { tag: "img", text } } });
    await entries.first().locator("ins", { hasText: text }).waitFor();
    assert.deepEqual(await entries.first().locator("del, ins").allInnerTexts(), ["20", "-1", `{ "tag": "img", "text": "${text}" }`]);
    assert.deepEqual([await entries.count(), await page.locator("main img, main b").count()], [20, 0]);
    await page.evaluate(axe.source);
    await accessible(page);
    await page.getByRole("button", { name: "Older" }).click();
    await entries.getByText("agent created").waitFor();
    assert.deepEqual([await entries.count(), await page.getByRole("button", { name: "Older" }).isDisabled()], [2, true]);
    await page.getByRole("button", { name: "Newer" }).click();
    await entries.nth(19).waitFor();
    for (const [module, body, shown] of [
      ["list", { append: { value: text } }, `items[0] added "${text}"`],
      ["schedule", { set: { name: "late", after_ms: 3_600_000 } }, /late.* UTC/],
      ["timer", { after: { ticks: 1, note: text, sink: "refusing" } }, /^to .*refusing.*onerror/],
    ] as const) {
      await command(module, body);
      await visit(page, `${proxy?.page}#/agents/acme/${module}/ann`);
      await entries.locator("dd > div", { hasText: shown }).first().waitFor();
      assert.equal(await page.locator("main img").count(), 0);
    }
    await send("POST", "agents/acme/timer/ann/erase?force=true");
    await page.getByText("No change is recorded").waitFor();
    await send("PUT", "history/*?shorten=true", { keep: "off" });
    await page.context().close();
  });

  test("all agents of a type are queried, and sorted by a number in their answers", async () => {
    for (const [key, used] of [["a", 9], ["<b>", 30], ["c", 10]] as const) {
      const url = `${nodes?.known.nodes[0]}/v1/agents/default/register/${encodeURIComponent(key)}/command`;
      assert.ok((await fetch(url, { method: "POST", body: JSON.stringify({ set: { used } }) })).ok);
    }
    const page = await open("#/agents/default");
    await page.getByRole("link", { name: "register" }).first().click();
    await page.getByRole("button", { name: "Ask" }).click();
    await page.getByText("read at different moments").waitFor();
    await page.getByRole("button", { name: "used" }).click();
    await page.locator("[aria-sort=descending]").waitFor();
    const keys = page.getByRole("region", { name: "Answers" }).locator("tbody th");
    assert.deepEqual(await keys.allInnerTexts(), ["<b>", "c", "a"]);
    await page.getByLabel("The query").fill('"wrong"');
    await page.getByRole("button", { name: "Ask" }).click();
    await page.getByText("is not a query").waitFor();
    await page.context().close();
  });

  test("an index is searched, paged and counted, and its keys and values are never parsed as HTML", async (context) => {
    const shop = await Nodes.start(join(program, "../examples/refusing"));
    context.after(() => shop.stop());
    const address = `${shop.known.nodes[0]}/`;
    const order = (placed: number): [string, unknown] =>
      [`<b>${placed}</b>`, { place: { customer: placed < 60 ? HTML : "bob", placed, events: ["gig", "play"] } }];
    await run("order", Array.from({ length: 62 }, (_, placed) => order(placed)), true, address);
    const page = await open("#/agents/acme", address);
    const indexes = page.getByRole("region", { name: "Indexes" }).locator("tbody tr");
    await indexes.filter({ hasText: /ready62/ }).nth(2).waitFor();
    await indexes.getByRole("link", { name: "order" }).first().click();
    await page.getByRole("heading", { name: "acme/order" }).waitFor();
    await page.getByRole("link", { name: "Search by fields or by an index" }).click();
    await page.getByRole("combobox", { name: /^Index/ }).selectOption("by_customer");
    const click = (name: string): Promise<void> => page.getByRole("button", { name, exact: true }).click();
    const rows = page.getByRole("region", { name: "Found agents" }).locator("tbody tr");
    await page.getByText("The orders of each customer").waitFor();
    await page.getByLabel("Prefix").fill(HTML);
    await page.getByLabel("From (inclusive)").fill("3");
    await page.getByLabel("Before").fill("18446744073709551615");
    await page.getByLabel("Query for each agent").fill('{"summary": {}}');
    await page.getByLabel("Highest first").check();
    for (const [name, first] of [["Search", 59], ["Next", 34], ["Previous", 59], ["Next", 34], ["Next", 9]] as const) {
      await click(name);
      await rows.first().getByRole("link", { name: `<b>${first}</b>` }).waitFor();
      const isLast = await page.getByRole("button", { name: "Next" }).isDisabled();
      assert.deepEqual([await rows.count(), isLast], first === 9 ? [7, true] : [25, false]);
    }
    const [value = "", answer = ""] = await rows.first().locator("td").allInnerTexts();
    assert.equal(value, `${HTML}, 9`);
    assert.ok(answer.startsWith(`customer: ${HTML}, `), answer);
    assert.equal(await page.locator("main img, main b").count(), 0);
    const path = process.env["SEARCH_SCREENSHOT"];
    if (path) await page.screenshot({ path, fullPage: true, clip: { x: 0, y: 0, width: 1280, height: 1400 }, caret: "initial" });
    await page.evaluate(axe.source);
    await accessible(page);

    await rows.first().getByRole("link").click();
    await page.getByRole("heading", { name: "acme/order/<b>9</b>" }).waitFor();
    await page.goBack();
    await page.getByText("Page 3").waitFor();
    await page.getByText("57 rows").waitFor();

    await page.getByRole("combobox", { name: /^Index/ }).selectOption("by_event");
    for (const label of ["From (inclusive)", "Before"]) await page.getByLabel(label).fill("");
    await page.getByLabel("Query for each agent").fill('{"receipt": {}}');
    const failure = page.locator("[role=status] .critical");
    for (const [prefix, shown] of [['["gig"]', rows.locator(".critical")], ["7", failure], ["a, b", failure.filter({ hasText: "not JSON" })]] as const) {
      await page.getByLabel("Prefix").fill(prefix);
      await click("Search");
      await shown.first().waitFor();
    }
    assert.equal(await rows.count(), 0);

    await page.route("**/v1/indexes", async (route) => {
      const { indexes: [real] } = (await (await route.fetch()).json()) as { indexes: object[] };
      await route.fulfill({ json: { indexes: [{ ...real, ready: false, missing: 1234, unfinished_shards: 2 }] } });
    });
    await visit(page, `${address}#/agents/acme`);
    await indexes.filter({ hasText: "building, 2 shards" }).getByText("1,234").waitFor();
    await page.unrouteAll({ behavior: "ignoreErrors" });
    await page.context().close();
  });

  test("a command keeps its idempotency key until its outcome is known", async () => {
    const page = await open("#/agents/acme/counter/once");
    const keys: (string | undefined)[] = [];
    const refusals = [{ status: 504, json: { message: "nobody knows" } }, { status: 503, json: { message: "try later" } }];
    await page.route("**/command", async (route) => {
      keys.push(route.request().headers()["idempotency-key"]);
      const refusal = refusals[keys.length - 1];
      await (refusal ? route.fulfill(refusal) : route.continue());
    });
    const send = page.getByRole("button", { name: "Send" });
    for (const told of ["nobody knows", "try later", "Answered after"]) {
      await send.click();
      await page.getByText(told).waitFor();
    }
    await Promise.all([page.waitForResponse("**/command"), send.click()]);
    assert.deepEqual(keys.map((key) => key === keys[0]), [true, true, true, false]);
    await page.context().close();
  });

  test("a double click, a held key and a slow answer send a command only once", async () => {
    const page = await open("#/agents/acme/counter/double");
    const [send, reply] = [page.getByRole("button", { name: "Send" }), page.locator("[role=status] pre")];
    let sent = 0;
    page.on("request", (request) => (sent += Number(request.url().endsWith("/command"))));
    await send.dblclick({ delay: 100 });
    await reply.getByText("1", { exact: true }).waitFor();
    await send.click({ trial: true });
    await page.keyboard.down("Enter");
    await reply.getByText("2", { exact: true }).waitFor();
    // The key repeats, and the second click of a slow double click comes, while the button is ready again.
    await send.hover();
    await send.click({ trial: true });
    await page.keyboard.down("Enter");
    await page.keyboard.up("Enter");
    await page.mouse.down({ clickCount: 2 });
    await page.mouse.up({ clickCount: 2 });
    await page.route("**/command", async (route) => {
      await send.evaluate((button: HTMLElement) => button.click());
      await route.continue();
    }, { times: 1 });
    await send.click();
    await reply.getByText("3", { exact: true }).waitFor();
    assert.equal(sent, 3);
    await page.context().close();
  });

  test("a new quota replaces no other, and dialogs send all digits of what was changed, once", async () => {
    const put = (path: string, body: string) => fetch(`${proxy?.page}v1/${path}`, { method: "PUT", body });
    assert.ok((await put("quotas/capped", '{"limit": 7}')).ok);
    const page = await open("#/agents");
    const bodies: unknown[] = [];
    page.on("request", (request) => request.method() === "PUT" && bodies.push(request.postData()?.replace(/\s/g, "")));
    const row = page.locator("tr", { hasText: "capped" });
    await row.waitFor();
    assert.ok((await put("quotas/capped", '{"limit": 5000}')).ok);
    await page.getByRole("button", { name: "New quota" }).click();
    await page.getByLabel("Name (the first").fill("capped");
    await page.getByRole("button", { name: "Create it" }).click();
    await page.getByText("The quota capped already exists").waitFor();
    await page.getByRole("button", { name: "Cancel" }).click();
    await row.getByRole("button", { name: "Change" }).click();
    await page.getByRole("heading", { name: "Limits of capped" }).waitFor();
    assert.equal(await page.getByLabel("Maximum agents").inputValue(), "5000");
    await page.getByLabel("Maximum agents").fill("9007199254740993");
    await page.getByRole("button", { name: "Change it" }).dblclick();
    await row.getByText("9,007,199,254,740,993").waitFor();
    await visit(page, `${proxy?.page}#/keyspaces/orders`);
    await page.getByRole("button", { name: "Change", exact: true }).click();
    await page.getByLabel("max_bytes_per_shard").fill("9007199254740993");
    await page.getByRole("button", { name: "Change it" }).click();
    await page.locator("dd", { hasText: "9,007,199,254,740,993" }).waitFor();
    assert.deepEqual(bodies, ['{"limit":9007199254740993}', '{"max_bytes_per_shard":9007199254740993}']);
    await page.context().close();
  });

  test("states, replies, histories and answers have every digit, and a text stays a text", async () => {
    const [old, now] = ["25000000000000000001", "25000000000000000002"].map((big, place) =>
      `{"big":${big},"long":0.1234567890123456789${place},"price":1.50,"text":"\\u00001234567890123456789"}`);
    const page = await open("", "about:blank");
    const lists = '"collections":[],"rows":[],"timers":[],"effects":[],"missing":[]';
    const change = `{"id":1,"time":"2026-01-05T14:30:00Z","cause":"command","existed":true,"exists":true,${lists}`;
    for (const [url, body] of [
      ["**/register/wide", `{"active":true,"state":${now}}`],
      ["**/wide/command", `{"reply":${now}}`],
      ["**/wide/history?*", `{"earliest":"2026-01-05T14:30:00Z","changes":[${change},"before":${old},"after":${now}}]}`],
      ["**/query_all/**", `{"agents":[{"key":"wide","answer":${now}}]}`],
    ] as const) await page.route(url, (route) => route.fulfill({ body }));
    await visit(page, `${proxy?.page}#/agents/acme/register/wide`);
    await page.getByLabel("The command").fill(`{"set": ${now}}`);
    const [request] = await Promise.all([page.waitForRequest("**/command"), page.getByRole("button", { name: "Send" }).click()]);
    assert.equal(request.postData(), `{"set": ${now}}`);
    await page.getByText("Answered after").waitFor();
    assert.deepEqual((await page.locator("pre").allInnerTexts()).map((text) => text.replace(/\s/g, "")), [now, now]);
    await page.locator("ins").first().waitFor();
    assert.deepEqual(await page.locator("del, ins").allInnerTexts(),
      ["25000000000000000001", "25000000000000000002", "0.12345678901234567890", "0.12345678901234567891"]);
    await visit(page, `${proxy?.page}#/agents/acme/register`);
    await page.getByRole("button", { name: "Ask" }).click();
    const numbers = page.getByRole("region", { name: "Answers" }).locator("td.number");
    await numbers.first().waitFor();
    assert.deepEqual(await numbers.allInnerTexts(), ["25,000,000,000,000,000,002", "0.12345678901234567891", "1.50"]);
    await page.context().close();
  });

  test("a key keeps its spaces, and a value that is no text is shown as bytes", async () => {
    assert.ok((await fetch(`${proxy?.page}v1/kv/orders/a%20%20b`, { method: "PUT", body: new Uint8Array([255, 0, 65]) })).ok);
    const page = await open("#/keyspaces/orders");
    const key = page.getByRole("region", { name: "Keys" }).getByRole("link");
    assert.equal(await key.innerText(), "a  b");
    await key.click();
    await page.getByText("ff 00 41").waitFor();
    await page.context().close();
  });

  test("5,000 rows are searched and sorted", async () => {
    const page = await open();
    await page.route("**/v1/agents/acme*", async (route) => {
      const first = Number(new URL(route.request().url()).searchParams.get("cursor"));
      const agents = Array.from({ length: 1000 }, (_, index) => ({ module: "counter", key: `c-${first + index}` }));
      await route.fulfill({ json: { agents, ...(first < 4000 && { next: `${first + 1000}` }) } });
    });
    await visit(page, `${proxy?.page}#/agents/acme`);
    const rows = page.getByRole("region", { name: "Agents" }).locator("tbody tr");
    await page.getByText("5,000 of 5,000").waitFor();
    assert.equal(await rows.count(), 100);
    await page.getByRole("button", { name: "key" }).click();
    await page.getByLabel("Filter").fill("c-499");
    await page.getByText("11 of 5,000").waitFor();
    assert.deepEqual([await rows.count(), await rows.first().locator("th").innerText()], [11, "c-499"]);
    await page.getByLabel("Filter").fill("");
    await page.getByRole("button", { name: "Show 1,000" }).click();
    await page.getByRole("button", { name: "Show 5,000" }).click();
    await rows.nth(4999).waitFor();
    await page.context().close();
  });

  test("a list loads only the states on the screen, once, and no huge state", async () => {
    await run("log", Array.from({ length: 80 }, (_, index) => [`k${index + 10}`, { append: index }]));
    await run("log", [[`a/${HTML}`, { append: { tag: "img", HTML } }], ["huge", { append: "x".repeat(500_000) }]]);
    const page = await open("", "about:blank");
    const [sizes, urls] = [[] as number[], new Set<string>()];
    page.on("response", (answer) => {
      if (!answer.url().includes("/acme/log/")) return;
      urls.add(answer.url());
      sizes.push(Number(answer.headers()["content-length"]));
    });
    await visit(page, `${proxy?.page}#/agents/acme/log`);
    await page.getByRole("button", { name: "key" }).click();
    const preview = (hasText: string): Promise<void> => page.locator(".preview", { hasText }).waitFor();
    await preview(HTML);
    await preview("at most 16384");
    await polled(page);
    assert.ok(sizes.length < 40 && Math.max(...sizes) < 1000, sizes.join());
    assert.equal(urls.size, sizes.length);
    assert.equal(await page.locator("main img").count(), 0);
    await page.getByRole("link", { name: "k89" }).scrollIntoViewIfNeeded();
    await preview("[ 79 ]");
    await run("log", [["k10", { append: "new" }]]);
    await page.getByRole("button", { name: "Reload" }).click();
    await preview('[ 0, "new" ]');
    await page.context().close();
  });

  test("a budget has bars and holds, also a thousand of each", async () => {
    const reserve = (hold: string, units: object): [string, unknown] => [HTML, { reserve: { hold, units, for_ms: 3_600_000 } }];
    const set = { [HTML]: { units: 100 }, rate: { units: 5, every_ms: 90_000 }, none: { units: 0 }, seats: { units: 1000 } };
    await run("budget", [[HTML, { set }], [HTML, { take: { [HTML]: 50 } }], reserve(HTML, { [HTML]: 25 })]);
    const page = await open("#/agents/acme/budget");
    await page.getByText(`${HTML}: 25 left`).waitFor();
    await page.getByRole("link", { name: HTML }).click();
    assert.equal(await page.getByLabel("50 used, 25 held, 25 left").getAttribute("style"), "--used: 0.5; --taken: 0.75;");
    await page.getByText("steadily, within 90 s").waitFor();
    const holds = page.getByRole("region", { name: "Holds" }).locator("tbody tr");
    await holds.getByText(`${HTML}: 25`).waitFor();
    assert.equal(await page.locator("main img").count(), 0);
    await page.evaluate(axe.source);
    await accessible(page);

    for (let first = 0; first < 1000; first += 100) {
      await run("budget", Array.from({ length: 100 }, (_, index) => reserve(`h ${first + index}`, { seats: 1 })), false);
    }
    const more = Object.fromEntries(Array.from({ length: 996 }, (_, index) => [`team/${index}`, { units: 9 }]));
    await run("budget", [[HTML, { set: more }], [HTML, { settle: { units: { "team/995": 12 } } }]]);
    await page.getByText("1,000 of 1,000").nth(1).waitFor();
    assert.deepEqual([await page.locator(".usage").count(), await holds.count()], [100, 100]);
    await page.getByRole("region", { name: "Limits" }).getByRole("button", { name: "usage" }).click();
    await page.locator("tbody tr").first().getByLabel("12 used, 0 held, -3 left").waitFor();
    await page.getByRole("button", { name: "Next" }).click();
    await holds.getByText("h 999").waitFor();
    await run("budget", [[HTML, { release: { hold: "h 999" } }]]);
    await page.getByText("No open holds").waitFor();
    await page.context().close();
  });

  test("a topic shows its newest messages, and has a stream only while the user sees them", async () => {
    const publish = (...values: unknown[]): Promise<void> => run("topic", values.map((value) => [HTML, { publish: value }]));
    const streams = (count: number): Promise<void> => until(`${count} streams are open`, () => proxy?.streams === count);
    await publish(`${HTML}\n\ndata: zoë\u2028`);
    const page = await open(`#/agents/acme/topic/${encodeURIComponent(HTML)}`);
    const rows = page.locator(".messages li");
    await rows.getByText(`${HTML}\\n\\ndata: zoë`).waitFor();
    assert.equal(await page.locator("main img").count(), 0);
    let reconnects = 0;
    page.on("request", (request) => (reconnects += Number(request.url().includes("/listen"))));
    await publish("€".repeat(30_000));
    await rows.locator("summary").click();
    await page.getByRole("button", { name: "Send" }).click();
    await rows.getByText("hello").waitFor();
    await polled(page);
    assert.deepEqual([reconnects, await rows.getByText("€ … (30,022 characters)").isVisible()], [0, true]);
    await page.evaluate(axe.source);
    await accessible(page);

    const hide = (value: boolean): Promise<void> => page.evaluate((isHidden) => {
      Object.defineProperty(document, "hidden", { value: isHidden, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, value);
    await hide(true);
    await streams(0);
    await run("topic", Array.from({ length: 250 }, () => [HTML, { publish: 1 }]), false);
    await hide(false);
    await page.getByText("The newest 200 of 253").waitFor();
    assert.equal(await rows.count(), 200);
    await page.getByRole("button", { name: "Pause" }).click();
    await streams(0);
    await publish("lost");
    assert.ok((await fetch(`${proxy?.page}v1/agents/acme/topic/${encodeURIComponent(HTML)}/erase`, { method: "POST" })).ok);
    await publish("after the gap");
    await page.getByRole("button", { name: "Continue" }).click();
    await rows.getByText("Messages may be missing").waitFor();
    await streams(1);
    await page.getByRole("link", { name: "Nodes" }).click();
    await streams(0);
    await page.context().close();
  });

  test("messages continue after the node has restarted, each once", async () => {
    const page = await open("#/agents/acme/topic/news", `${nodes?.known.nodes[1]}/`);
    const values = page.locator(".messages .value");
    await page.getByText("Live", { exact: true }).waitFor();
    await run("topic", [["news", { publish: "a" }]]);
    await values.waitFor();
    await nodes?.tell("kill 2");
    await page.getByText("Reconnecting").waitFor();
    await run("topic", [["news", { publish: "b" }]]);
    await nodes?.tell("start 2");
    await values.getByText('"b"').waitFor();
    assert.deepEqual(await values.allInnerTexts(), ['{"index":1,"value":"b"}', '{"index":0,"value":"a"}']);
    await page.context().close();
  });

  test("the form of a built-in module begins with a command and a query that work", async () => {
    const page = await open();
    for (const module of ["timer", "schedule", "lease", "list", "log", "topic"]) {
      await visit(page, `${proxy?.page}#/agents/acme/${module}/first`);
      await page.getByRole("heading", { name: `acme/${module}/first` }).waitFor();
      for (const kind of ["command", "query"]) {
        await page.getByRole("radio", { name: kind }).check();
        await page.getByLabel(`The ${kind}`).waitFor();
        const [answer] = await Promise.all([page.waitForResponse(`**/${kind}`), page.getByRole("button", { name: "Send" }).click()]);
        assert.ok(answer.ok(), await answer.text());
      }
    }
    await page.context().close();
  });

  test("a token gives the rights of its role", async () => {
    const [address = ""] = secure?.known.nodes ?? [];
    const changes = (page: Page) => page.getByRole("button", { name: /Drain|Remove|Change|New|Cancel/ });
    for (const [token, role] of [["a-token-of-nobody", null], [secure?.known.reader, "read"], [secure?.known.token, "admin"]] as const) {
      const page = await open("#/nodes", `${address}/`);
      await page.getByLabel("Token").fill(token ?? "");
      await page.getByRole("button", { name: "Log in" }).click();
      if (role === null) {
        await page.getByText("the token is not one that this node knows").waitFor();
      } else {
        await page.getByText(`, ${role}`).waitFor();
        await page.getByRole("link", { name: "n1" }).first().waitFor();
        assert.equal(await changes(page).count(), role === "admin" ? 1 : 0);
        await visit(page, `${address}/#/agents`);
        await page.getByRole("link", { name: "acme" }).first().waitFor();
        assert.equal((await changes(page).count()) > 0, role === "admin");
        await visit(page, `${address}/#/agents/acme/counter/c1`);
        await page.getByText(role === "admin" ? "ctl history keep counter 30d" : "role read. Log in").waitFor();
        await page.getByText(role === "admin" ? "None in the last hour" : "Failures may quote").waitFor();
        await visit(page, `${address}/#/agents/acme/topic/news`);
        await page.getByText("Live", { exact: true }).waitFor();
      }
      await page.context().close();
    }
  });

  test("twenty tabs listen and poll through one node with HTTPS, whose folder also has the CA", async () => {
    const closed = await Nodes.start(program, "--secure", "--browsers");
    try {
      const context = (await open("", "about:blank")).context();
      // All tabs take each step at the same time.
      context.setDefaultTimeout(4 * PATIENCE);
      const place = `${closed.known.nodes[0]}/#/agents/acme/topic/news`;
      const tabs = await Promise.all(Array.from({ length: 20 }, () => context.newPage()));
      await Promise.all(tabs.map(async (tab) => {
        await tab.goto(place);
        await tab.getByLabel("Token").fill(closed.known.token);
        await tab.getByRole("button", { name: "Log in" }).click();
        await tab.getByText("Live", { exact: true }).waitFor();
      }));
      await Promise.all(tabs.map(polled));
      await context.close();
    } finally {
      await closed.stop();
    }
  });

  test("a hidden tab sends no requests until it is shown", async () => {
    const page = await open("", "about:blank");
    const asked: string[] = [];
    page.on("request", (request) => asked.push(request.url()));
    await page.addInitScript(() => Object.defineProperty(document, "hidden", { get: () => !("seen" in globalThis) }));
    await page.goto(proxy?.page ?? "");
    assert.deepEqual(asked.filter((url) => url.includes("/v1/")), []);
    await page.evaluate(() => {
      Object.assign(globalThis, { seen: true });
      document.dispatchEvent(new Event("visibilitychange"));
    });
    await page.getByText(SEEN).waitFor();
    await page.context().close();
  });

  test("the page can be used with a keyboard and with a screen reader", async () => {
    const page = await open();
    await page.evaluate(axe.source);
    await page.getByText(SEEN).waitFor();
    await page.getByRole("link", { name: "n3" }).first().waitFor();
    for (const place of ["", "agents", "agents/acme/register/%3Cb%3Ebold", "keyspaces/orders", "nodes/n1", "events"]) {
      await page.evaluate((hash) => (location.hash = hash), `#/${place}`);
      await page.locator(".place .card").first().waitFor();
      await accessible(page);
    }
    // The arrow keys select a sample in all charts, as the mouse pointer does.
    const slider = page.getByRole("slider").first();
    await page.evaluate(() => (location.hash = ""));
    await slider.press("ArrowLeft");
    await page.locator("[aria-valuenow='298']").nth(3).waitFor();
    await page.keyboard.press("/");
    await page.keyboard.type("n2");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: "n2" }).waitFor();
    await page.context().close();
  });

  test("an admin reads a dead letter, sends it again, and drops it", async () => {
    const body = JSON.stringify({ after: { ticks: 1, note: "<b>tea</b>", sink: "refusing" } });
    assert.ok((await fetch(`${proxy?.page}v1/agents/acme/timer/late/command`, { method: "POST", body })).ok);
    const page = await open("#/agents/acme/timer/late");
    const letter = page.locator("tr", { hasText: "the sink answered" });
    await letter.getByText('"<b>tea</b>"').waitFor();
    const problem = page.getByText("dist-agent ctl dead-letters acme timer", { exact: true });
    await problem.waitFor();
    for (const verb of ["Resend", "Drop"]) {
      await page.waitForResponse(async (answer) => answer.url().endsWith("/effects") && (await answer.text()).includes("answered"));
      await letter.getByRole("button", { name: verb }).click();
      await page.getByRole("button", { name: `${verb} this effect` }).click();
      await page.getByRole("dialog").waitFor({ state: "hidden" });
    }
    await page.getByText("No such agent").waitFor();
    await problem.waitFor({ state: "hidden" });
    await page.context().close();
  });

  test("a killed node is reported within five seconds, and only its own page offers to remove it", async () => {
    const page = await open();
    await page.getByText(SEEN).waitFor();
    const problem = page.locator(".problems li", { hasText: "n3" }).first();
    const killed = nodes?.tell("kill 3");
    await problem.waitFor({ timeout: 5000 });
    await killed;
    await visit(page, `${proxy?.page}#/nodes`);
    await page.getByText("n3 does not answer, and").waitFor();
    await page.locator("tr", { hasText: "unreachable" }).waitFor();
    assert.equal(await page.getByText(/ctl remove|^Remove$/).count(), 0);
    await visit(page, `${proxy?.page}#/nodes/n3`);
    await page.getByRole("button", { name: "Remove", exact: true }).click();
    await page.getByText("Start it again, unless its disk is lost").waitFor();
    await page.getByText("keep a majority without it").waitFor();
    assert.ok(await page.getByRole("button", { name: "Remove it" }).isDisabled());
    await page.keyboard.press("Enter");
    assert.equal(await page.getByRole("dialog").count(), 0, "Cancel had the focus");
    await page.context().close();
  });
});
