/** The main loop: polls the node while the tab is visible, and draws the page. */

import { fill, h } from "./dom.js";
import { updateStream } from "./messages.js";
import { clock, plural, remember } from "./numbers.js";
import { button, note, sign, told } from "./parts.js";
import { forgetPreviews, loadPreviews } from "./previews.js";
import { Refusal, ask, list, send, setToken, since, state, token } from "./state.js";
import { PLACES, find, problems, view } from "./views.js";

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
		state.numbers = remember(state.numbers, await ask(next === null ? what : `${what}?after=${next}`));
		return true;
	}
	const [route, body] = what.split(/ (.*)/s);
	if (body) return ask(route, { method: "POST", body });
	// A key's value need not be JSON.
	if (/^v1\/kv\/.*\//.test(what)) return send(what);
	// The user turns the pages of a collection or a history.
	return /&reverse=|\/history\?limit=/.test(what) ? ask(what) : list(what);
}

async function learn(what) {
	try {
		state.answers.set(what, await read(what));
		if (state.wanted.get(what)) begun.add(what);
		state.errors.delete(what);
		heard = Date.now();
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
	const asked = new Set();
	for (;;) {
		draw();
		const next = [...state.wanted.keys()].filter((what) => !asked.has(what) && !begun.has(what));
		if (!next.length) return;
		for (const what of next) asked.add(what);
		await Promise.all(next.map(learn));
	}
}

function go() {
	const [place, options] = location.hash.slice(1).split(/\?(.*)/s);
	state.options = new URLSearchParams(options);
	try {
		state.place = place.split("/").filter(Boolean).map(decodeURIComponent);
	} catch {
		state.place = [];
	}
	// The answers about agents may be large, and a user may visit many agents.
	for (const what of state.answers.keys()) if (/^v1\/agents\/.*\//.test(what)) state.answers.delete(what);
	forgetPreviews();
	state.look();
	state.draw();
}

function search(event) {
	event.preventDefault();
	location.hash = find(element("find").value.trim());
}

function forget() {
	setToken("");
	location.reload();
}

function head() {
	const { me, place } = state;
	const here = { types: "agents", keys: "keyspaces" }[place[0]] ?? place[0] ?? "";
	const tab = ([name, title]) => h("a", { href: `#/${name}`, "aria-current": name === here && "page" }, title);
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
		return tell("critical", "The node does not answer", old, links.length > 0 && ["Try", links]);
	}
	if (error || !health) return tell("unknown", error ? "Unknown" : "Loading …", error?.message);
	const count = health.problems.length + health.omitted;
	const last = health.backups?.last;
	const backup = health.backups && ` · ${last ? `last backup ${since(last.moment)} ago` : "no backup recorded"}`;
	const source = h("span", `as ${health.node} sees it`);
	return tell(health.status, count ? plural(count, "problem") : "All is well", source, backup);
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
	const count = health?.problems.length;
	const name = place.slice(1).join("/");
	document.title = `${count ? `(${count}) ` : ""}${name || (PLACES[place[0]] ?? "Overview")} · dist-agent`;
	state.wanted.clear();
	fill(element("head"), head());
	fill(element("main"), locked ? lock() : [
		!me?.quotas && [verdict(), count > 0 && problems(health)],
		h("div.place", { key: place.join("/") }, name && h("h1", name), me && view()),
	]);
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

addEventListener("hashchange", go);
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

go();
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
