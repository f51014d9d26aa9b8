/** UI components: status signs, tables, charts and shard bars. */

import { h } from "./dom.js";
import { KEPT, bytes, clock, count, end, percent, plural, rate } from "./numbers.js";
import { state } from "./state.js";
import { isNumber } from "./values.js";

/** A table's initial number of rows. */
const ROWS = 100;

/** A table with more rows gets a filter. */
const MANY = 12;

/** A shard gets a label if it fills more than this fraction of its bar. */
const NAMED = 0.055;

/** The number of a value's characters that are shown without a click. */
const MAX_CHARS = 120;

/** Each table's sort order and filter, by title. */
const looks = new Map();

/** The URL of a view. */
export const to = (...names) => `#/${names.map(encodeURIComponent).join("/")}`;
export const link = (text, ...names) => h("a", { href: to(...names) }, text);

/** A status icon with a text. */
export const sign = (level, text) => h(`span.sign.${level}`, h("i"), text);

export const note = (...text) => h("p.note", text);

/** A button. A disabled one keeps the focus. */
export const button = (text, onclick, props = {}, isDisabled = false) =>
	h("button", { type: "button", key: text, onclick: isDisabled ? null : onclick, "aria-disabled": isDisabled && "true", ...props }, text);

/** The buttons that turn pages. `turn` gets the cursors that lead to the other page. */
export function pager(cursors, next, turn, [back, forth] = ["Previous", "Next"]) {
	const to = (label, others, isDisabled) => button(label, (event) => {
		const card = event.target.closest("section");
		if (card.getBoundingClientRect().top < 0) card.scrollIntoView();
		turn(others);
	}, {}, isDisabled);
	return (next || cursors.length > 0) && h("p.row", { key: "pager" }, [
		to(back, cursors.slice(0, -1), !cursors.length),
		`Page ${cursors.length + 1}`,
		to(forth, [...cursors, next], !next),
	]);
}

/** A note on the nodes whose data is missing. */
export const without = (nodes = []) =>
	nodes.length > 0 && note(sign("unknown", `Incomplete: ${nodes.join(", ")} did not answer`));

export const card = (title, aside, ...kids) =>
	h("section.card", { key: title }, h("header", h("h2", title), h("div", aside)), kids);

/** A value. A long one opens on a click. */
export const expandable = (tag, text) => text !== undefined && h(`${tag}.value`, text.length > MAX_CHARS
	? h("details", h("summary", `${text.slice(0, MAX_CHARS)} …`), h("div.long", { tabindex: 0 }, text))
	: text);

/** A shell command. A click selects it, because browsers allow the "Copy" button only on secure connections. */
export const code = (text) => h("span", h("code", text), navigator.clipboard && button("Copy", () => copy(text)));

export const copy = (text) => void navigator.clipboard?.writeText(text).then(() => state.say("Copied"));

/** Returns the cached answer for the path `what`, and makes the main loop poll that path (or load it once). */
export function told(what, isOnce = false) {
	state.wanted.set(what, isOnce);
	return state.answers.get(what);
}

/** Draws the cached answer for `what`, and the error if the last request failed. */
export function known(what, draw, isOnce = false) {
	const [answer, error] = [told(what, isOnce), state.errors.get(what)];
	const age = answer !== undefined && `. This data is from ${clock(state.times.get(what))}.`;
	const why = error && note(sign("unknown", [error.status !== 404 && "Request failed: ", error.message, age]));
	return [why, answer === undefined ? !error && note("Loading …") : draw(answer)];
}

export function facts(all) {
	const text = (value) => (isNumber(value) ? count(value) : value);
	return h("dl", Object.entries(all).map(([name, value]) => h("div", { key: name }, h("dt", name), h("dd", text(value)))));
}

/** Table columns. `by` is the field to sort by. */
export const text = (head, cell = null, by = head) => ({ head, by, cell: cell ?? ((row) => row[by]), isText: true });
export const number = (head, show = count, by = head) => ({ head, by, cell: (row) => show(row[by]) });

/** A column that small screens hide. */
export const extra = (column) => ({ ...column, isExtra: true });

/** A table that the user can sort, and filter by name. */
export function table(title, columns, all, empty = note("None"), name = (row) => row.name) {
	if (!all.length) return empty;
	const look = looks.get(title) ?? { rows: ROWS, wanted: "" };
	const change = (other) => {
		looks.set(title, { ...look, ...other });
		state.draw();
	};
	const rows = all.filter((row) => name(row).toLowerCase().includes(look.wanted.toLowerCase()));
	const by = columns[look.by]?.by;
	if (by) rows.sort((one, other) => (look.isUp ? 1 : -1) * compare(one[by], other[by]));
	const style = ({ isText, isExtra }) => `${isText ? "" : "number"} ${isExtra ? "extra" : ""}`;
	const head = (column, index) => {
		const isBy = look.by === index;
		const order = isBy && (look.isUp ? "ascending" : "descending");
		// The first click sorts texts ascending, and numbers descending.
		const sort = () => change({ by: index, isUp: isBy ? !look.isUp : column.isText });
		const title = column.by ? button(column.head, sort) : column.head;
		return h(column.head ? "th" : "td", { scope: column.head && "col", class: style(column), "aria-sort": order }, title);
	};
	const body = (row) => h("tr", { key: name(row) }, columns.map((column, index) =>
		h(index ? "td" : "th", { scope: !index && "row", class: style(column) }, column.cell(row))));
	const search = (event) => change({ wanted: event.target.value, rows: ROWS });
	const more = Math.min(rows.length, look.rows * 10);
	return h("div.table", { key: title }, [
		(all.length > MANY || look.wanted) && h("label", [
			"Filter ",
			h("input", { type: "search", value: look.wanted, oninput: search }),
			` ${count(rows.length)} of ${count(all.length)}`,
		]),
		h("div.scroll", { tabindex: 0, role: "region", "aria-label": title },
			h("table", h("thead", h("tr", columns.map(head))), h("tbody", rows.slice(0, look.rows).map(body)))),
		rows.length > look.rows && button(`Show ${count(more)}`, () => change({ rows: more })),
	]);
}

/** Unknown values sort lowest. */
const compare = (one, other) => Number((one ?? "") > (other ?? "")) - Number((one ?? "") < (other ?? ""));

/** A time series as an SVG path, with gaps for null. */
function line(row, top) {
	const verb = (place) => (place && row[place - 1] !== null ? "L" : "M");
	const point = (value, place) => `${verb(place)}${place} ${(100 - (100 * value) / top).toFixed(1)}h0`;
	return row.map((value, place) => (value === null ? "" : point(value, place))).join("");
}

/** Rounds up to 1, 2, 5, 10, 20, … */
function round(value) {
	const power = 10 ** Math.floor(Math.log10(value));
	return power * ([1, 2, 5].find((step) => step * power >= value) ?? 10);
}

const plot = (...kids) =>
	h("svg", { viewBox: `0 0 ${KEPT - 1} 100`, preserveAspectRatio: "none", "aria-hidden": "true" }, kids);

export const spark = (row) => h("div.spark", plot(h("path.a", { d: line(row, Math.max(1, ...row) * 1.1) })));

/** Selects a sample in all charts; null selects the newest. */
function pointAt(place) {
	state.pointed = place === null || place >= KEPT ? null : Math.max(0, Math.round(place));
	state.draw();
}

/** A chart of the last ten minutes. The pointer or arrow keys select a sample. */
export function chart(title, rows, show, least, events) {
	const { numbers, pointed } = state;
	const all = Object.entries(rows);
	const top = round(Math.max(least, ...Object.values(rows).flat()));
	const first = end(numbers) - KEPT + 1;
	const place = pointed ?? KEPT - 1;
	const marks = events.map(({ at, text }) => ({ text, x: Math.round(at / numbers.step) - first })).filter(({ x }) => x > 0);
	const time = pointed === null ? "now" : clock((first + place) * numbers.step);
	const values = all.map(([name, row]) => [show(row[place]), name]);
	const near = pointed !== null && marks.find(({ x }) => Math.abs(x - pointed) < 5);
	const slider = {
		tabindex: 0,
		role: "slider",
		"aria-label": title,
		"aria-valuemax": KEPT - 1,
		"aria-valuenow": place,
		"aria-valuetext": `${time}: ${values.join(", ")}`,
		onkeydown: ({ key }) => /^Arrow(Left|Right)/.test(key) && pointAt(place + (key === "ArrowLeft" ? -1 : 1)),
		onpointermove: ({ clientX, currentTarget }) => {
			const { left, width } = currentTarget.getBoundingClientRect();
			pointAt(Math.min(1, (clientX - left) / width) * (KEPT - 1));
		},
		onpointerleave: () => pointAt(null),
	};
	return h("figure.card", { key: title }, [
		h("h2", title),
		h("p", values.map(([value, name], index) => h(`span.${"ab"[index]}`, h("b", value), name))),
		h("div.plot", slider, show(top), plot(
			h("path", { d: "M0 0H300M0 50H300M0 100H300" }),
			h("path.mark", { d: marks.map(({ x }) => `M${x} 0V100`).join("") }),
			all.map(([, row], index) => h(`path.${"ab"[index]}`, { d: line(row, top) })),
			h("path.pointer", { d: pointed === null ? "" : `M${pointed} 0V100` }),
		)),
		h("footer", h("span", "10 min ago"), h("span", near ? near.text : time)),
	]);
}

/** A node's colour depends on its position in the list. */
const colour = (node) => node && !state.me?.quotas && `n${told("v1/nodes")?.nodes.findIndex(({ name }) => name === node) % 6}`;

export const nodeName = (node) =>
	node ? h("a.node", { href: to("nodes", node) }, h("i", { class: colour(node) }), node) : sign("unknown", "no leader");

/** The progress of splits and merges. */
export function moving(shards) {
	const moves = shards.filter((shard) => shard.moving && shard.phase !== "receiving");
	const copied = Math.min(...moves.map((shard) => shard.copied ?? 0));
	return moves.length > 0 && sign("busy", `${plural(moves.length, "shard")} moving, ${percent(copied)} copied`);
}

const range = ({ lower, upper }) => ({ "--at": lower / 2 ** 32, "--part": (upper - lower + 1) / 2 ** 32 });

/** A keyspace's hash range as a bar of shards, coloured by leader. */
export function bar(shards) {
	const leaders = Object.entries(Object.groupBy(shards, ({ leader }) => leader ?? "nobody"));
	const all = leaders.map(([leader, led]) => `${leader} leads ${led.length}`).join(", ");
	return h("div.bar", { role: "img", "aria-label": `${plural(shards.length, "shard")}: ${all}` }, [
		shards.map((shard) => {
			const [name, place] = [shard.leader ?? "no leader", range(shard)];
			const title = `${shard.group}: ${name}`;
			return h("span", { key: shard.group, class: colour(shard.leader), title, ...place }, place["--part"] > NAMED && name);
		}),
		shards.map(({ group, moving: its, copied = 0 }) =>
			its && h("span.moving", { key: `${group} moves`, ...range(its) }, h("i", { "--copied": copied }))),
	]);
}

/** The total size and load of the shards. */
export function size(shards) {
	const measured = shards.filter(({ keys }) => keys !== null);
	const sum = (name) => measured.reduce((all, shard) => all + shard[name], 0);
	const totals = `${plural(sum("keys"), "key")} · ${bytes(sum("bytes"))} · ${rate(sum("load_per_second"))}`;
	const partial = measured.length ? `${totals} in ${measured.length} of them, the rest unknown` : "keys, size and load unknown";
	return `${plural(shards.length, "shard")} · ${measured.length < shards.length ? partial : totals}`;
}
