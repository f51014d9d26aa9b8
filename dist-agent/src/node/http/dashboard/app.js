/** The main loop: polls the node while the tab is visible, and draws the page. */

import { retrySearch } from "./browse.js";
import { fill, h } from "./dom.js";
import { updateStream } from "./messages.js";
import { clock, count, plural, remember } from "./numbers.js";
import { button, link, note, sign, to, told } from "./parts.js";
import { arrive, keepPosition } from "./position.js";
import { forgetPreviews, loadPreviews } from "./previews.js";
import { Refusal, ask, here, isPassing, list, loadValue, setToken, since, state, token } from "./state.js";
import { PLACES, problems, view } from "./views.js";

/** The poll interval, and how long a message is shown, in ms. */
const [PAUSE, SAID] = [2000, 6000];

/** @returns {any} */
const element = (id) => document.getElementById(id);

/** The paths that need no polling and are already loaded. */
let begun = new Set();

/** The node's error message if the user must log in; otherwise empty. */
let locked = "";

/** The time of the last answer. */
let heard = 0;

let [wake, isWanted] = [() => {}, false];

async function read(what) {
	if (what === "v1/stats") {
		const { next } = state.numbers;
		const stats = await ask(next === null ? what : `${what}?after=${next}`);
		state.numbers = remember(state.numbers, stats);
		return { missing: stats.missing };
	}
	const [route, body] = what.split(/ (.*)/s);
	if (body) return ask(route, { method: "POST", body });
	// A key's value need not be JSON.
	if (/^v1\/kv\/.*\//.test(what)) return loadValue(what);
	// The user turns the pages of a collection or a history.
	return /&reverse=|\/history\?limit=/.test(what) ? ask(what) : list(what);
}

async function learn(what) {
	try {
		state.answers.set(what, await read(what));
		if (state.wanted.get(what)) begun.add(what);
		state.errors.delete(what);
		heard = Date.now();
		state.times.set(what, heard);
	} catch (error) {
		if (error.status === 401) locked = error.message;
		// Drop the cached answer of a deleted resource.
		if (error.status === 404) state.answers.delete(what);
		state.errors.set(what, error instanceof Refusal ? error : new Refusal(-1, `this page has a bug: ${error}`));
	}
	state.draw();
}

async function look() {
	await learn("v1/whoami");
	state.me = state.answers.get("v1/whoami");
	if (!state.me || locked) return;
	retrySearch();
	forgetPreviews(({ error }) => isPassing(error));
	const asked = new Set();
	for (;;) {
		draw();
		const next = [...state.wanted.keys()].filter((what) => !asked.has(what) && !begun.has(what));
		if (!next.length) return;
		for (const what of next) asked.add(what);
		await Promise.all(next.map(learn));
	}
}

state.go = () => {
	const before = viewKey();
	const [place, options] = location.hash.slice(1).split(/\?(.*)/s);
	state.options = new URLSearchParams(options);
	try {
		state.place = place.split("/").filter(Boolean).map(decodeURIComponent);
	} catch {
		state.place = [];
	}
	// The answers about agents may be large, and a user may visit many agents.
	for (const all of [state.answers, state.errors, state.times]) {
		for (const what of all.keys()) if (/^v1\/agents\/.*\//.test(what)) all.delete(what);
	}
	forgetPreviews();
	arrive(viewKey() !== before);
	state.look();
	state.draw();
};

/** Identifies the view. All tables are one view, so that their form stays while the user chooses a type. */
const viewKey = () => (state.place[0] === "browse" ? "browse" : state.place.join("/"));

function search(event) {
	event.preventDefault();
	const name = element("find").value.trim();
	if (name) location.hash = to("find", name);
}

function forget() {
	setToken("");
	location.reload();
}

function head() {
	const { me, place } = state;
	const open = { types: "agents", keys: "keyspaces" }[place[0]] ?? place[0] ?? "";
	const failures = state.answers.get("v1/health")?.failures;
	const tab = ([name, title]) => h("a", { href: `#/${name}`, "aria-current": name === open && "page" },
		title, name === "failures" && failures > 0 && ` (${count(failures)})`);
	const field = { id: "find", type: "search", "aria-label": "Find by name", placeholder: "Find acme/room/lobby" };
	return [
		h("a.name", { href: "#/" }, h("img", { src: new URL("icon.svg", import.meta.url).href, alt: "" }), "dist-agent"),
		h("nav", Object.entries(me?.quotas ? { agents: "Agents", browse: "Browse" } : PLACES).map(tab)),
		!me?.quotas && h("form", { role: "search", onsubmit: search }, h("input", field)),
		h("span.note", { key: "who" }, me?.name && `${me.name}, ${me.role} `, token() && button("Log out", forget)),
	];
}

/** The cluster's health in a line. */
function verdict() {
	const [health, nodes] = [told("v1/health"), state.answers.get("v1/nodes")?.nodes ?? []];
	const error = state.errors.get("v1/whoami") ?? state.errors.get("v1/health");
	const tell = (level, title, ...more) =>
		h("div.verdict", { key: "verdict" }, h(state.place[1] ? "h2" : "h1", sign(level, title)), note(more));
	if (error?.status === 0) {
		// Link to other nodes, unless the page is behind a proxy.
		const isDirect = nodes.some(({ http }) => http === location.host);
		const others = nodes.filter((node) => isDirect && node.http !== location.host && node.state === "active");
		const path = location.pathname + location.hash;
		const links = others.map(({ name, http }) => [" ", h("a", { href: `//${http}${path}` }, name)]);
		const old = heard > 0 && `This data is from ${clock(heard)}. `;
		return tell("critical", `${here()} does not answer`, old, links.length > 0 && ["Try", links]);
	}
	if (error?.status === 503) return tell("critical", `${here()} is not ready`, error.message);
	if (error || !health) return tell("unknown", error ? "Unknown" : "Loading …", error?.message);
	const all = health.problems.length + health.omitted;
	const last = health.backups?.last;
	const backup = health.backups && ` · ${last ? `last backup ${since(last.moment)} ago` : "no backup recorded"}`;
	const source = h("span", `as ${health.node} sees it`);
	const failures = health.failures > 0 && link(`${plural(health.failures, "failure")} in the last hour`, "failures");
	if (all) return tell(health.status, plural(all, "problem"), source, failures && [" · ", failures], backup);
	if (health.missing.length) return tell("unknown", `No answer from ${health.missing.join(", ")}`, source, backup);
	return tell(failures ? "warning" : "ok", failures || "All is well", source, backup);
}

function lock() {
	const onsubmit = (event) => {
		event.preventDefault();
		setToken(element("token").value.trim());
		locked = "";
		state.look();
	};
	const why = "This node requires a token.";
	return h("form.card.lock", { key: "lock", onsubmit }, [
		h("h1", "Log in"),
		h("p", { role: "status" }, token() ? sign("critical", locked) : why),
		h("label", "Token", h("input", { id: "token", type: "password", autocomplete: "current-password", required: true })),
		h("button.act", "Log in"),
	]);
}

function draw() {
	const { answers, me, place } = state;
	const health = answers.get("v1/health");
	const listed = !state.errors.has("v1/health") && health?.problems.length;
	const name = place.slice(1).join("/");
	document.title = `${listed ? `(${listed}) ` : ""}${name || (PLACES[place[0]] ?? "Overview")} · dist-agent`;
	state.wanted.clear();
	fill(element("head"), head());
	keepPosition(() => fill(element("main"), locked ? lock() : [
		!me?.quotas && [verdict(), listed > 0 && problems(health)],
		h("div.place", { key: viewKey() }, name && h("h1", name), me && view()),
	]));
	updateStream();
	loadPreviews();
}

let isDrawn = true;
state.draw = () => {
	if (isDrawn) requestAnimationFrame(() => {
		isDrawn = true;
		draw();
	});
	isDrawn = false;
};

state.look = () => {
	begun = new Set();
	isWanted = true;
	wake();
};

let silence = 0;
state.say = (text) => {
	element("said").textContent = text;
	clearTimeout(silence);
	silence = setTimeout(() => state.say(""), SAID);
};

// The first answer can come between the two clicks of a double click, or before a held key repeats.
document.addEventListener("click", (event) => {
	if (event.detail < 2 || !(/** @type {Element} */ (event.target)).closest(".act, [aria-haspopup]")) return;
	event.preventDefault();
	event.stopPropagation();
}, { capture: true });
document.addEventListener("keydown", (event) => {
	if (event.repeat && event.key === "Enter" && /** @type {Element} */ (event.target).matches("input, .act, [aria-haspopup]")) event.preventDefault();
});

addEventListener("hashchange", state.go);
addEventListener("scroll", loadPreviews);
document.addEventListener("visibilitychange", () => {
	updateStream();
	wake();
});
document.addEventListener("keydown", (event) => {
	if (event.key !== "/" || /** @type {Element} */ (event.target).matches("input, textarea")) return;
	event.preventDefault();
	element("find")?.focus();
});

state.go();
for (;;) {
	isWanted = false;
	if (!document.hidden && !locked) await look();
	// Do not poll while the tab is hidden or the user must log in.
	const isAsleep = document.hidden || locked;
	if (!isWanted) await new Promise((resolve) => {
		wake = () => resolve(null);
		if (!isAsleep) setTimeout(wake, PAUSE);
	});
}
