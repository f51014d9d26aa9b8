/** The progress of indexes, and the form that searches one. */

import { h } from "./dom.js";
import { count, cut, oneLine, plural } from "./numbers.js";
import { button, card, expandable, extra, known, link, note, number, sign, table, text, told } from "./parts.js";
import { ask, path, state } from "./state.js";

/** The limits: rows per page, and kept characters per answer. */
const [PAGE_ROWS, MAX_CHARS] = [25, 10_000];

/** The modules that have indexes. A user who is limited to quotas may not read them. */
const indexed = (type) => ((!state.me.quotas && told("v1/modules", true)?.modules) || [])
	.filter(({ name, indexes }) => indexes?.length && (!type || name === type));

function status({ ready, on_all_nodes: isEverywhere, unfinished_shards: shards }) {
	if (ready) return sign("ok", "ready");
	if (!isEverywhere) return sign("warning", "not on all nodes yet");
	return sign("busy", shards ? `building, ${plural(shards, "shard")} still to scan` : "building");
}

export const progress = (quota = "", type = "") => indexed(type).length > 0 &&
	card("Indexes", note("agents of all quotas"), known("v1/indexes", ({ indexes }) => table("Indexes", [
		text("index", null, "name"),
		text("type", ({ module }) => (quota ? link(module, "agents", quota, module) : module), "module"),
		text("state", status, "ready"),
		extra(number("indexed")),
		number("missing"),
	], indexes.filter(({ module }) => !type || module === type), undefined, ({ module, name }) => `${module}/${name}`)));

/** The inputs, and the result of the last search. Both stay while the user visits an agent. */
let form = {};

function isJson(given) {
	try {
		JSON.parse(given);
		return true;
	} catch {
		return false;
	}
}

/** Builds a member of the body. The input stays text, because parsing would round large integers. */
function member(name, given = "") {
	if (!given.trim()) return [];
	const wrap = (json) => (name === "prefix" ? `[${json}]` : json);
	// A prefix may be pasted with its brackets.
	if (/^\s*\[/.test(given) && isJson(given)) return `"${name}":${given}`;
	if (isJson(wrap(given))) return `"${name}":${wrap(given)}`;
	// A simple text needs no quotes.
	if (!/[",[{“”']/.test(given)) return `"${name}":${wrap(JSON.stringify(given.trim()))}`;
	throw new Error(`The field "${name}" is not JSON: ${given}. Put each text in double quotes.`);
}

/** Shows `meanwhile`, and then the result of `load`, whose argument reports whether that result is still wanted. */
async function show(load, meanwhile = {}) {
	const result = { ...meanwhile, status: "Searching …" };
	form.result = result;
	state.draw();
	try {
		Object.assign(result, await load(() => form.result === result));
	} catch ({ message }) {
		Object.assign(result, { status: sign("critical", message) });
	}
	state.draw();
}

const post = ({ at, body }, route, cursor) =>
	ask(`${at}${route}${cursor ? `&cursor=${path(cursor)}` : ""}`, { method: "POST", body });

const warning = ({ mayMiss }) => mayMiss && sign("warning", "Agents that are not indexed yet are missing.");

/** Loads the page after the last cursor. A node's page may be short, so this can take several requests. */
async function loadPage(search, cursors, isWanted) {
	const rows = [];
	let next = cursors.at(-1);
	do {
		const page = await post(search, `?limit=${PAGE_ROWS - rows.length}`, next);
		rows.push(...page.agents.map(({ key, value, answer, message }) =>
			({ key, value: oneLine(value), message, answer: answer !== undefined && cut(oneLine(answer), MAX_CHARS) })));
		({ next } = page);
	} while (next && rows.length < PAGE_ROWS && isWanted());
	return { search, cursors, rows, next, status: [plural(rows.length, "row"), warning(search)] };
}

async function loadCount(search, isWanted) {
	let [total, next] = [0, ""];
	do {
		const page = await post(search, "/count?", next);
		[total, next] = [total + page.count, page.next];
	} while (next && isWanted());
	return { status: [`Count: ${count(total)}`, warning(search)] };
}

function found(quota, type) {
	const { search, cursors, rows, next } = form.result;
	const turn = (label, others, disabled) =>
		button(label, () => show((isWanted) => loadPage(search, others, isWanted), form.result), { disabled });
	const answer = (row) => h("div.wrapped", row.message ? sign("critical", row.message) : expandable("span", row.answer));
	const columns = [
		text("key", ({ key }) => link(key, "agents", quota, type, key), ""),
		text("value", ({ value }) => h("div.wrapped", expandable("span", value)), ""),
		...(rows.some((row) => row.answer || row.message) ? [text("answer", answer, "")] : []),
	];
	return [
		h("p.row", [
			turn("Previous", cursors.slice(0, -1), !cursors.length),
			`Page ${cursors.length + 1}`,
			turn("Next", [...cursors, next], !next),
		]),
		table("Found agents", columns, rows, null, ({ key, value }) => `${key} ${value}`),
	];
}

export function searchCard(quota, type) {
	const [[module], id] = [indexed(type), path(quota, type)];
	if (!module && !state.me.quotas) return null;
	if (form.id !== id) form = { id, inputs: { index: module?.indexes[0].name } };
	const { inputs, result } = form;
	const prepare = (...more) => ({
		at: `v1/find/${id}/${path(inputs.index)}`,
		body: `{${["prefix", "from", "before", "allow_incomplete", ...more].flatMap((name) => member(name, inputs[name])).join()}}`,
		mayMiss: inputs.allow_incomplete,
	});
	const oninput = ({ currentTarget }) => {
		for (const its of currentTarget.elements) inputs[its.name] = its.type !== "checkbox" || its.checked ? its.value : "";
		state.draw();
	};
	const onsubmit = (event) => {
		event.preventDefault();
		const isCount = event.submitter?.name === "count";
		void show((isWanted) => (isCount ? loadCount(prepare(), isWanted) : loadPage(prepare("reverse", "query"), [], isWanted)));
	};
	const field = (name, label, props = {}) =>
		h("label", label, h("input", { name, value: inputs[name], spellcheck: "false", autocomplete: "off", ...props }));
	const box = (name, label) => h("label", h("input", { type: "checkbox", name, value: "true", checked: !!inputs[name] }), label);
	const option = ({ name }) => h("option", { selected: name === inputs.index }, name);
	const picked = module?.indexes.find(({ name }) => name === inputs.index);
	const queries = module?.methods?.filter(({ kind }) => kind === "query") ?? [];
	return card("Search an index", "", [
		h("form.search", { oninput, onsubmit }, [
			h("div.fields", [
				module
					? h("label", "Index", h("select", { name: "index" }, module.indexes.map(option)))
					: field("index", "Index", { required: true }),
				field("prefix", "Prefix"),
				field("from", "From (inclusive)"),
				field("before", "Before"),
				field("query", "Query for each agent", { list: "queries" }),
			]),
			h("datalist", { id: "queries" }, queries.map(({ body }) => h("option", { value: oneLine(body) }))),
			picked && h("p", h("span.value", `(${picked.members.map((its) => its.type).join(", ")}) `), picked.description),
			note('The prefix has the first members of a value, such as "ann", 7. The range applies to the next member.'),
			note("Write a time as 2026-01-05T14:30:00Z, or in milliseconds since 1970."),
			h("p.row", [
				h("button.act", "Search"),
				h("button", { name: "count" }, "Count"),
				box("reverse", " Highest first"),
				box("allow_incomplete", " Allow an incomplete result"),
			]),
		]),
		h("p.note", { role: "status" }, result?.status),
		result?.rows && found(quota, type),
	]);
}
