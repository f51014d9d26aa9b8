/** The table of a module's agents. The URL has the whole search, so that it can be shared. */

import { h } from "./dom.js";
import * as f from "./fields.js";
import { progress } from "./indexes.js";
import { count, plural } from "./numbers.js";
import { button, card, link, note, pager, sign, to, told } from "./parts.js";
import { ask, isPassing, path, state } from "./state.js";
import { localTime, oneLine, utcTime } from "./values.js";

/** The limits: rows per page, columns before the user chooses, and requests for a page or count without a click. */
const [PAGE_ROWS, FIRST_COLUMNS, MAX_REQUESTS] = [25, 8, 10];

/** The URL's parameters that the form sets: once each, and once for each condition. */
const INPUTS = ["index", "prefix", "from", "before", "reverse", "query", "allow_incomplete"];
const PARTS = ["field", "is", "value"];

const ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** The form's inputs. They reach the URL when the user submits them. */
let form = {};

/**
 * The newest search. Each request writes only to its own search, so a late response changes nothing on the screen.
 * @type {any}
 */
let search = {};

const conditionsOf = (options) => options.getAll("field").map((field, place) =>
	({ field, is: options.getAll("is")[place] ?? "==", value: options.getAll("value")[place] ?? "" }));

const formOf = (options) =>
	({ inputs: Object.fromEntries(INPUTS.map((name) => [name, options.get(name) ?? ""])), where: conditionsOf(options) });

const textOf = (its) => JSON.stringify(its, ["quota", "module", "inputs", "where", ...INPUTS, ...PARTS]);

/** Navigates to the current search with other parameters. Each parameter has a list of values. */
function change(others, names = state.place.slice(1)) {
	const options = new URLSearchParams(path(...names) === search.id ? state.options : "");
	for (const [name, values] of Object.entries({ cursor: [], ...others })) {
		options.delete(name);
		for (const value of values) options.append(name, value);
	}
	const hash = `${to("browse", ...names)}${options.size ? `?${options}` : ""}`;
	// Unlike `location.hash`, this leaves no moment in which the form is ahead of the view.
	if (hash !== location.hash) history.pushState(null, "", hash);
	state.go();
}

/** Builds a member of the body. The input stays text, because parsing would round large integers. */
function member(name, given) {
	if (!given.trim()) return [];
	const wrap = (json) => (name === "prefix" ? `[${json}]` : json);
	// A prefix may be pasted with its brackets.
	if (/^\s*\[/.test(given) && f.isJson(given)) return `"${name}":${given}`;
	if (f.isJson(wrap(given))) return `"${name}":${wrap(given)}`;
	// A simple text needs no quotes.
	if (!/[",[{“”']/.test(given)) return `"${name}":${wrap(JSON.stringify(given.trim()))}`;
	throw new Error(`The field "${name}" is not JSON: ${given}. Put each text in double quotes.`);
}

const post = (at, members, cursor) =>
	ask(`${at}${cursor ? `&cursor=${path(cursor)}` : ""}`, { method: "POST", body: `{${members.join()}}` });

const columnsOf = ({ options, about }) => options.get("columns")?.split(",").filter(Boolean) ??
	[...about.types.keys()].filter((name) => !name.includes(".")).slice(0, FIRST_COLUMNS);

/** Continues a count. A node counts for a limited time, so this can take several requests. */
async function countOn(total) {
	if (total.isBusy) return;
	Object.assign(total, { isBusy: true, error: null });
	state.draw();
	try {
		for (let left = MAX_REQUESTS; left && !total.isDone && search.total === total && isShown(search); left -= 1) {
			const page = await post(total.at, total.members, total.next);
			Object.assign(total, { sum: total.sum + page.count, next: page.next, isDone: !page.next, isSlow: !!(page.next || total.next) });
		}
	} catch (error) {
		total.error = error;
	}
	total.isBusy = false;
	state.draw();
}

const isShown = ({ options }) => options === state.options;

/** Loads the page after the URL's last cursor. A node's page may be short, so this can take several requests. */
async function load(own, quota, module) {
	const { options } = own;
	const { inputs, where } = formOf(options);
	own.about ??= await f.describe(quota, module);
	const { types, members, isDescribed, isHidden } = own.about;
	const at = `v1/find/${own.id}/${path(inputs.index || "-")}`;
	const given = (...names) => names.flatMap((name) => member(name, inputs[name]));
	const range = given("prefix", "from", "before", "allow_incomplete");
	if (where.length) range.push(`"where":[${where.map((its) => f.condition(its, types.get(its.field))).join()}]`);
	const isOfTime = ({ field }) => f.operandType(types.get(field) ?? f.ANY).kind === "time";
	if (where.some(isOfTime)) range.push(`"zone":"${ZONE}"`);
	const [order, cursors] = [options.get("order"), options.getAll("cursor")];
	const body = [...range, ...given("query"), ...(order ? [`"order":${JSON.stringify(order)}`] : given("reverse"))];
	// Without a description, states may differ in their fields, and naming a missing field would fail the search.
	if (!isHidden) body.push(`"fields":${JSON.stringify(isDescribed ? columnsOf(own) : [f.WHOLE])}`);
	const found = [];
	let [next, left] = [cursors.at(-1), MAX_REQUESTS];
	do {
		const page = await post(`${at}?limit=${PAGE_ROWS - found.length}`, body, next);
		found.push(...page.agents);
		[next, left] = [page.next, left - 1];
	} while (next && left && found.length < PAGE_ROWS && isShown(own));
	if (!isHidden && !isDescribed) f.guess(types, found.map(({ fields }) => fields));

	const fieldColumn = (name) => {
		const type = types.get(name) ?? f.ANY;
		const draw = ({ fields }) => f.cell(isDescribed ? fields[name] : f.fieldOf(fields, name), type);
		return { head: name === f.WHOLE ? "state" : name, by: f.isSortable(type) && name, kind: type.kind, draw };
	};
	const kinds = members(inputs.index) ?? [];
	const value = (row) => f.cell(row.value, kinds.length === 1 ? kinds[0] : { members: kinds });
	const answer = (row) => (row.message ? h("div.cell", sign("critical", row.message)) : f.cell(row.answer));
	const columns = [
		inputs.index && { head: inputs.index, draw: value },
		...(isHidden ? [] : columnsOf(own).map(fieldColumn)),
		(inputs.query || found.some((row) => row.message)) && { head: "answer", draw: answer },
	].filter(Boolean);
	// The page is drawn every 2 s, so the cells are built only once.
	const rows = found.map((row) => h("tr", { key: `${row.key} ${oneLine(row.value)}` }, [
		h("th", { scope: "row" }, h("div.cell", link(row.key, "agents", quota, module, row.key))),
		columns.map(({ kind, draw }) => h("td", { class: alignment(kind) }, draw(row))),
	]));
	own.page = { columns, rows, next, order };

	// Only a slow count is not repeated for each page.
	if (own.isTurn && own.total?.isSlow) return;
	const isDone = !next && !cursors.length;
	own.total = { at: `${at}/count?`, members: range, sum: isDone ? rows.length : 0, isDone };
	void countOn(own.total);
}

const alignment = (kind) => ["number", "decimal"].includes(kind) && "number";

/** Begins the search of the URL. The last page stays on the screen until the new one arrives. */
async function begin(quota, module, lastError = null) {
	const id = path(quota, module);
	const own = { ...(search.id === id && search), id, options: state.options, error: lastError, isBusy: true };
	own.isTurn = own.turnedTo === state.options;
	search = own;
	try {
		await load(own, quota, module);
		own.error = null;
	} catch (error) {
		Object.assign(own, { error, page: null, total: null });
	}
	own.isBusy = false;
	state.draw();
}

/** Repeats the search or its count if an outage has stopped it. */
export function retrySearch() {
	if (!isShown(search) || search.isBusy) return;
	if (isPassing(search.error)) void begin(state.place[1], state.place[2], search.error);
	else if (isPassing(search.total?.error)) void countOn(search.total);
}

/** A list of `[value, label]`. It also offers a value from the URL that is not in the list. */
function select(props, choices, picked) {
	const all = choices.some(([value]) => value === picked) ? choices : [[picked, picked || "Choose …"], ...choices];
	return h("select", props, all.map(([value, label]) =>
		h("option", { key: value, value, selected: value === picked }, label)));
}

const named = (names) => names.map((name) => [`${name}`, `${name}`]);

const TYPED = { spellcheck: "false", autocomplete: "off" };

/** Returns a handler that stores an input's value in `target`. */
const store = (target, name) => ({ target: { type, checked, value } }) => {
	target[name] = type === "checkbox" && !checked ? "" : value;
	state.draw();
};

function operandInput(its, type) {
	const { kind, variants = kind === "boolean" ? [true, false] : null } = f.operandType(type);
	const props = { key: its.field, "aria-label": "Value", required: kind !== "text", oninput: store(its, "value") };
	if (its.is === "in") return h("input", { ...props, ...TYPED, value: its.value, placeholder: "a, b, c" });
	if (variants) return select(props, named(variants), its.value);
	if (kind === "time") return timeInput(its, props);
	if (!["text", "any"].includes(kind)) return h("input", { ...props, ...TYPED, type: kind === "date" && kind, value: its.value });
	// An `input` would drop the line breaks of a pasted text.
	const onkeydown = (event) => {
		if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
		event.preventDefault();
		if (!event.repeat) event.target.form.requestSubmit();
	};
	return h("textarea", { ...props, ...TYPED, rows: 1, value: its.value, onkeydown });
}

const TIME_HINT = "2026-01-05 14:30:00";

/** A time is typed as the table shows it. The URL has it in UTC, so that it means the same in each zone. */
function timeInput(its, props) {
	its.shown ??= localTime(its.value) ?? its.value;
	const oninput = ({ target }) => {
		Object.assign(its, { shown: target.value, value: utcTime(target.value) });
		target.setCustomValidity(its.value ? "" : `"${its.shown}" is no time. Write it as ${TIME_HINT}.`);
	};
	return h("input", { ...props, ...TYPED, value: its.shown, placeholder: TIME_HINT, oninput });
}

/** The last key that a condition got. */
let serial = 0;

function conditionRow(its, types, fields) {
	const type = types.get(its.field) ?? f.ANY;
	const pick = ({ target }) => {
		Object.assign(its, firstCondition(target.value, types));
		state.draw();
	};
	const remove = () => {
		form.where = form.where.filter((other) => other !== its);
		submit();
	};
	const operator = { key: `is ${its.field}`, "aria-label": "Operator", oninput: store(its, "is") };
	return h("div.row", { key: (its.key ??= `condition ${serial += 1}`), role: "group", "aria-label": "Condition" }, [
		select({ "aria-label": "Field", oninput: pick }, named(fields), its.field),
		select(operator, Object.entries(f.operators(type)), its.is),
		f.hasOperand(its.is) && operandInput(its, type),
		button("Remove", remove),
	]);
}

const firstCondition = (field, types) =>
	({ field, is: Object.keys(f.operators(types.get(field) ?? f.ANY))[0], value: "", shown: "" });

function submit() {
	const names = [form.quota.trim(), form.module.trim()];
	if (!names.every(Boolean)) return;
	// The fields and indexes of one module mean nothing in another.
	if (names[1] !== state.place[2]) Object.assign(form, formOf(new URLSearchParams()));
	const { inputs, where } = form;
	const isUsed = (name) => inputs[name] && (inputs.index || !["prefix", "from", "before", "reverse"].includes(name));
	change(Object.fromEntries([
		...INPUTS.map((name) => [name, isUsed(name) ? [inputs[name]] : []]),
		...PARTS.map((part) => [part, where.map((its) => its[part])]),
	]), names);
}

function searchForm(types) {
	const { inputs, where } = form;
	const modules = !state.me.quotas && told("v1/modules", true)?.modules;
	const quotas = state.me.quotas ?? told("v1/quotas", true)?.quotas.map(({ quota }) => quota) ?? [];
	const { indexes = [], methods = [] } = (modules && modules.find(({ name }) => name === form.module)) || {};
	const picked = indexes.find(({ name }) => name === inputs.index);
	const fields = [...types].filter(([, type]) => Object.keys(f.operators(type)).length).map(([name]) => name);
	const field = (target, name, label, props = {}) =>
		h("label", label, h("input", { value: target[name], oninput: store(target, name), ...TYPED, ...props }));
	const choice = (target, name, label, choices, props = {}) => (modules
		? h("label", label, select({ oninput: store(target, name), ...props }, choices, target[name]))
		: field(target, name, label, props));
	const box = (name, label) => h("label",
		h("input", { type: "checkbox", value: "true", checked: !!inputs[name], oninput: store(inputs, name) }), label);
	const hints = (id, values) => h("datalist", { id }, values.map((value) => h("option", { value })));
	const add = () => {
		where.push(firstCondition(fields[0], types));
		state.draw();
	};
	const onsubmit = (event) => {
		event.preventDefault();
		submit();
	};
	const names = (all) => named((all || []).map(({ name }) => name));
	return h("form.search", { onsubmit }, [
		h("div.fields", [
			field(form, "quota", "Quota", { list: "quotas", required: true }),
			choice(form, "module", "Type", names(modules), { required: true, onchange: submit }),
			choice(inputs, "index", "Index", [["", "none: all agents"], ...names(indexes)]),
			field(inputs, "query", "Query for each agent", { list: "queries", placeholder: "optional" }),
		]),
		hints("quotas", quotas),
		hints("queries", methods.filter(({ kind }) => kind === "query").map(({ body }) => oneLine(body))),
		inputs.index && [
			h("div.fields", [
				field(inputs, "prefix", "Prefix"),
				field(inputs, "from", "From (inclusive)"),
				field(inputs, "before", "Before"),
			]),
			picked && h("p", h("span.value", `(${picked.members.map((its) => its.type).join(", ")}) `), picked.description),
			note('The prefix has the first members of a value, such as "ann", 7. The range applies to the next member. ',
				"Write a time as 2026-01-05T14:30:00Z."),
		],
		where.map((its) => conditionRow(its, types, fields)),
		h("p.row", { key: "buttons" }, [
			h("button.act", "Search"),
			fields.length > 0 && button("Add a condition", add),
			state.options.size > 0 && link("Clear", ...state.place),
			inputs.index && !state.options.has("order") && box("reverse", " Highest first"),
			box("allow_incomplete", " Allow an incomplete result"),
		]),
	]);
}

function summary({ error, total, isBusy, options }) {
	if (error) return sign("critical", error.message);
	if (isBusy || total.isBusy) return isBusy ? "Searching …" : "Counting …";
	return [
		total.isDone ? plural(total.sum, "row") : `At least ${count(total.sum)} rows `,
		!total.isDone && button("Continue counting", () => countOn(total)),
		total.error && sign("critical", total.error.message),
		options.get("allow_incomplete") && sign("warning", "Agents that are unreadable or not indexed yet are missing."),
	];
}

function chooser(own) {
	const shown = columnsOf(own);
	const toggle = (name) => {
		const others = shown.includes(name) ? shown.filter((other) => other !== name) : [...shown, name];
		return button(name, () => change({ columns: [others.join()] }), { "aria-pressed": `${shown.includes(name)}` });
	};
	const all = [...new Set([...own.about.types.keys(), ...shown])];
	return all.length > 1 &&
		h("details.columns", h("summary", `Columns: ${shown.length} of ${all.length}`), h("p.row", all.map(toggle)));
}

function grid({ columns, rows, next, order }, isBusy) {
	if (!rows.length) return note(next ? "No agent has matched so far." : "No agent matches.");
	const head = ({ head: title, by, kind }) => {
		const sorted = by && (order === by ? "ascending" : order === `-${by}` && "descending");
		const sort = () => change({ order: sorted === "descending" ? [] : [sorted ? `-${by}` : by] });
		return h("th", { scope: "col", class: alignment(kind), "aria-sort": sorted }, by ? button(title, sort) : title);
	};
	return h("div.scroll.found", { tabindex: 0, role: "region", "aria-label": "Found agents", "aria-busy": `${isBusy}` },
		h("table", h("thead", h("tr", [{ head: "key" }, ...columns].map(head))), h("tbody", rows)));
}

function result() {
	const { about, page, options, isBusy } = search;
	const cursors = options.getAll("cursor");
	const turn = (cursor) => {
		if (search.isBusy || !isShown(search)) return;
		change({ cursor });
		search.turnedTo = state.options;
	};
	return card("Agents", h("p.note", `Times are in ${ZONE}`), [
		h("p", { role: "status" }, summary(search)),
		page && about.isHidden && note("This type hides its state, so it has no columns or conditions. ",
			"Use an index or a query, or have its program set show_state."),
		about && chooser(search),
		page && grid(page, isBusy),
		pager(cursors, page?.next, turn),
		page?.next && page.rows.length < PAGE_ROWS && note("The search has paused. Next continues it."),
	]);
}

export function browse(quota = state.me.quotas?.[0] ?? "", module = "") {
	if (module && !isShown(search)) void begin(quota, module);
	// Sorting and paging keep the inputs that are not submitted yet.
	const wanted = { ...formOf(state.options), quota, module };
	const source = textOf(wanted);
	if (![form.source, textOf(form)].includes(source)) form = wanted;
	form.source = source;
	return [
		card("Search", "", searchForm((module && search.about?.types) || new Map())),
		module ? result() : note("Choose a quota and a type of agents."),
		module && search.error?.status === 503 && progress(quota, module),
	];
}
