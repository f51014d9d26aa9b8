/** The page's data, and its requests to the node. */

import { NOTHING, span } from "./numbers.js";
import { parse } from "./values.js";

/** The request timeout in ms. A node answers within 5 s. */
const PATIENCE = 8000;

/** A list with more pages is truncated. */
const MAX_PAGES = 5;

/** The token's storage key. It includes the path, because a host may serve several clusters. */
const TOKEN = `dist-agent token ${new URL(".", document.baseURI).pathname}`;

export const ctl = (words) => `${document.documentElement.dataset.program} ctl ${words}`;

export const state = {
	/** The URL's segments after `#/`. */
	place: [],
	/** The parameters after those segments. Each navigation creates a new object. */
	options: new URLSearchParams(),
	/** By path: the last answer, and the error if the last request failed. */
	answers: new Map(),
	errors: new Map(),
	/** By path: when the last answer came. */
	times: new Map(),
	/** The paths that the current view needs. The value is true if a path is loaded only once. */
	wanted: new Map(),
	/** The user's `name`, `role` and `quotas`. */
	me: undefined,
	numbers: NOTHING,
	/** The selected position in all charts. */
	pointed: null,
	/** How far the node's clock is ahead, in ms. */
	ahead: 0,
	/** Schedules a redraw. */
	draw: () => {},
	/** Polls immediately. */
	look: () => {},
	/** Reads the URL, and shows its view. */
	go: () => {},
	/** Shows a message. */
	say: (_text) => {},
};

/** A failed request. `status` is 0 if the node did not answer. */
export class Refusal extends Error {
	constructor(status, message) {
		super(message);
		this.status = status;
	}
}

/** Whether a request failed because of an outage, and should be repeated. */
export const isPassing = (error) => [0, 429, 502, 503, 504].includes(error?.status);

/** The node that serves this page. */
export const here = () => state.me?.node ?? location.host;

export const token = () => sessionStorage.getItem(TOKEN) ?? "";
export const setToken = (given) => sessionStorage.setItem(TOKEN, given);
const now = () => Date.now() + state.ahead;

/** The time since or until a date. */
export const since = (time) => (time ? span(Math.abs(now() - Date.parse(time))) : "–");

/** The time until a deadline, which is given in ms since 1970. */
export const until = (ms) => span(Math.max(0, ms - now()));

/** Whether the user has the rights of a role. */
export const may = (role) => ["admin", role].includes(state.me?.role);

/** Joins names into an escaped URL path. */
export const path = (...names) => names.map(encodeURIComponent).join("/");

/** The name under which the main loop polls a query: its path, a space, and its body. */
export const queryPath = (names, query) => `v1/agents/${path(...names)}/query ${JSON.stringify(query)}`;

const lost = () => {
	throw new Refusal(0, `${here()} did not answer`);
};

/** Sends a request with the token, and returns the successful response before its body is read. */
export async function request(what, how = {}) {
	// Browsers remove `.` and `..` from paths.
	if (/\/\.\.?(\/|$)/.test(what.split("?")[0])) throw new Refusal(400, "browsers cannot request the keys . and ..");
	const headers = { ...how.headers, ...(token() && { Authorization: `Bearer ${token()}` }) };
	const url = new URL(`../${what}`, import.meta.url);
	const answer = await fetch(url, { signal: AbortSignal.timeout(PATIENCE), ...how, headers }).catch(lost);
	const date = Date.parse(answer.headers.get("Date"));
	// `Date` has only whole seconds, so ignore small skews.
	if (Math.abs(date - now()) > 2000) state.ahead = date - Date.now();
	if (answer.ok) return answer;
	const told = await answer.json().catch(() => null);
	throw new Refusal(answer.status, told?.message ?? `a proxy answered with status ${answer.status}`);
}

/** Loads a key's value, which need not be JSON, or even text. */
export async function loadValue(what) {
	const bytes = new Uint8Array(await (await request(what)).arrayBuffer().catch(lost));
	try {
		return { text: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes) };
	} catch {
		return { text: Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" "), isBinary: true };
	}
}

/** The routes whose answers contain users' values, and no measurements. */
const OF_USERS = /^v1\/(agents|find|query_all|modules)\b/;

export async function ask(what, how) {
	const text = await (await request(what, how)).text().catch(lost);
	try {
		return text && parse(text, OF_USERS.test(what));
	} catch {
		throw new Refusal(200, "a proxy answered: reload this page to log in");
	}
}

/** Fetches a list, page by page. */
export async function list(what) {
	const whole = await ask(what);
	for (let page = 1; whole.next && page < MAX_PAGES; page += 1) {
		const further = await ask(`${what}${what.includes("?") ? "&" : "?"}cursor=${whole.next}`);
		for (const [name, rows] of Object.entries(further)) if (Array.isArray(rows)) whole[name].push(...rows);
		whole.next = further.next;
	}
	return whole;
}
