/** An agent's history, as a timeline that shows what each change altered. */

import { h } from "./dom.js";
import { plural, word } from "./numbers.js";
import { card, code, expandable, known, note, pager, sign } from "./parts.js";
import { ctl, may, path, since, state } from "./state.js";
import { differences, oneLine } from "./values.js";

/** The limits: changes per page, fields per value, and timers per change. */
const [PAGE, MAX_FIELDS, MAX_TIMERS] = [20, 20, 20];

const CAUSES = { command: "Command", timer: "Timer", expiry: "Expired", end: "Deleted", restore: "Restored", rewind: "Rewound", forget: "Forgot its past" };

/** The open history: its path, and the cursors that lead to the current page. */
let paging = { at: "", cursors: [] };

const date = (time) => (time ? time.replace("T", " ").replace("Z", " UTC") : undefined);
const json = (value) => (value === undefined ? value : oneLine(value));

const line = (name, ...kids) => [h("dt", name), h("dd", kids)];

function altered(name, old, now, verbs = ["removed ", "added "]) {
	// Colour alone must not distinguish an added value from a removed one.
	const verb = !old !== !now && verbs[old ? 0 : 1];
	return h("div", h("span.note", name, " ", verb), expandable("del", old), old && now && " → ", expandable("ins", now));
}

function fields(before, after, name = "") {
	const all = differences(before, after, name);
	const more = all.length > MAX_FIELDS ? [note(`and ${plural(all.length - MAX_FIELDS, "more field")}`)] : [];
	return [...all.slice(0, MAX_FIELDS).map(([at, old, now]) => altered(at, json(old), json(now))), ...more];
}

function row({ collection, key, before, after }, mayBeHidden) {
	const name = `${collection}[${json(key) ?? "?"}]`;
	if (mayBeHidden && [before, after].includes(undefined)) return altered(name, json(before), json(after), ["was ", "is now "]);
	const all = fields(before, after, name);
	return all.length ? all : altered(name);
}

function entry(change) {
	const { id, time, cause, to, caller, existed, exists, before, after } = change;
	// If only one of two states is shown, all its fields would look changed.
	const isComplete = existed === (before !== undefined) && exists === (after !== undefined);
	const parts = {
		command: [expandable("span", json(change.command))],
		reply: [expandable("span", json(change.reply))],
		state: isComplete ? fields(before, after) : [],
		rows: [
			...change.collections.map((its) => note(`${its.name}: ${its.before} → ${plural(its.after, "row")}`)),
			...change.rows.map((its) => row(its, change.missing.length > 0)),
			change.more_rows > 0 && note(`and ${plural(change.more_rows, "more row")}`),
		],
		timers: [
			...change.timers.slice(0, MAX_TIMERS).map((its) => altered(its.name || "timeout", date(its.before), date(its.after))),
			change.timers.length > MAX_TIMERS && note(`and ${plural(change.timers.length - MAX_TIMERS, "more timer")}`),
		],
		effects: change.effects.map((its) => h("div", h("span.note", `to ${its.target} `), expandable("span", json(its.content)))),
	};
	return h("li", { key: `${id}` }, [
		h("div.row", [
			h("h3", CAUSES[cause] ?? cause, change.method && `: ${change.method}`, to && ` to ${date(to)}`),
			caller && h("span.note", `by ${caller}`),
			existed !== exists && sign(exists ? "ok" : "critical", exists ? "agent created" : "agent ended"),
			h("time", { datetime: time }, `${date(time)} · ${since(time)} ago`),
		]),
		h("dl", Object.entries(parts).map(([name, kids]) => kids.some(Boolean) && line(name, kids))),
		change.missing.map((why) => note(sign("unknown", why))),
	]);
}

function changes(names) {
	const at = `v1/agents/${path(...names)}/history?limit=${PAGE}`;
	if (paging.at !== at) paging = { at, cursors: [] };
	const { cursors } = paging;
	const what = cursors.length ? `${at}&cursor=${path(cursors.at(-1))}` : at;
	const turn = (others) => {
		state.answers.delete(what);
		paging.cursors = others;
		state.look();
		state.draw();
	};
	const next = state.answers.get(what)?.next;
	return [
		h("div", known(what, (page) => page.earliest ? [
			h("ol.timeline", page.changes.map(entry)),
			!next && note(!page.changes.length && !cursors.length && "No change is recorded. ", `The history begins at ${date(page.earliest)}.`),
		] : [
			note(`History is off for the type ${names[1]}. To record each change from now on, and keep it for 30 days, run:`),
			code(ctl(`history keep ${word(names[1])} 30d`)),
		])),
		pager(cursors, next, turn, ["Newer", "Older"]),
	];
}

export const timeline = (names) => card("History", "", may("admin")
	? changes(names)
	: note(`A history holds users' data, so it needs the role admin. You have the role ${state.me.role}. Log in as an admin to see it.`));
