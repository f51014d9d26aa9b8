/** The fields of a module's states: their types, the conditions that fit them, and their values as cells. */

import { h } from "./dom.js";
import { cut } from "./numbers.js";
import { link } from "./parts.js";
import { ask, path, state } from "./state.js";
import { isNested, localTime, oneLine } from "./values.js";

/** The limits: characters that a cell shows without a click and with one, and states read to find the fields. */
const [SHORT_CHARS, MAX_CHARS, SAMPLES] = [60, 10_000, 5];

/** The name of the field that stands for the whole state. */
export const WHOLE = "*";

export const ANY = { kind: "any", optional: true };

const isRecord = (value) => isNested(value) && !Array.isArray(value);
const member = (value, name) => (isRecord(value) && Object.hasOwn(value, name) ? value[name] : undefined);

/** Returns a field of a whole state. */
export const fieldOf = (whole, name) => (name === WHOLE ? whole : name.split(".").reduce(member, whole));

/** Adds the fields of whole states to `types`, and guesses the types of the new ones. */
export function guess(types, states) {
	for (const whole of states) {
		for (const [name, value] of isRecord(whole) ? Object.entries(whole) : [[WHOLE, whole]]) {
			const kind = Array.isArray(value) ? "list" : { string: "text", boolean: "boolean" }[typeof value];
			if (!types.has(name)) types.set(name, { ...ANY, kind: kind ?? "any" });
		}
	}
	return types;
}

const flatten = (fields = {}, parent = "") => Object.entries(fields)
	.flatMap(([name, type]) => [[parent + name, type], ...flatten(type.fields, `${parent}${name}.`)]);

/** Loads the types of a module's fields and indexes. A user who is limited to quotas may not read OpenAPI. */
export async function describe(quota, module) {
	const body = JSON.stringify({ fields: [WHOLE], allow_incomplete: true });
	const [openapi, sample] = await Promise.all([
		!state.me.quotas && ask("v1/openapi.json"),
		ask(`v1/find/${path(quota, module)}/-?limit=${SAMPLES}`, { method: "POST", body }).catch((error) => {
			if (error.status !== 403) throw error;
		}),
		// The cells need the modules' names to recognize ids.
		!state.me.quotas && ask("v1/modules").then((answer) => state.answers.set("v1/modules", answer)),
	]);
	const described = flatten(member(openapi["x-states"], module)?.fields);
	// OpenAPI sorts the fields by name, but a state has them in the order of the source.
	const types = guess(new Map(), sample?.agents.map(({ fields }) => fields) ?? []);
	for (const [name, type] of described) types.set(name, type);
	const members = (index) => openapi.paths?.[`/v1/find/{quota}/${module}/${index}`]?.post["x-index"].formats
		.map((format) => ({ kind: format === "date-time" ? "time" : "any" }));
	return { types, members, isDescribed: described.length > 0, isHidden: !sample };
}

const EQUAL = { "==": "is", "!=": "is not" };
const ONE_OF = { ...EQUAL, in: "is one of" };
const RANGE = { "<": "is below", "<=": "is at most", ">": "is above", ">=": "is at least" };
const NULL = { null: "is null", "!null": "is not null" };

/** The operators for each kind of field, with their labels. */
const OPERATORS = {
	any: { ...ONE_OF, ...RANGE, words: "has the words", contains: "contains" },
	text: { ...ONE_OF, words: "has the words", ...RANGE },
	number: { ...ONE_OF, ...RANGE },
	decimal: { ...ONE_OF, ...RANGE },
	time: { ">=": "is at or after", "<": "is before", ...EQUAL },
	date: { ">=": "is on or after", "<": "is before", ...EQUAL },
	boolean: EQUAL,
	list: { contains: "contains" },
	map: {},
	record: {},
};

export const operators = ({ kind, optional }) => ({ ...(OPERATORS[kind] ?? ONE_OF), ...(optional && NULL) });
export const hasOperand = (operator) => !Object.hasOwn(NULL, operator);
export const isSortable = ({ kind }) => !["enum", "unordered", "list", "map", "record"].includes(kind);

/** The type of the values with which a field is compared. */
export const operandType = (type) => (type.kind === "list" ? type.items ?? ANY : type);

export function isJson(given) {
	try {
		JSON.parse(given);
		return true;
	} catch {
		return false;
	}
}

/** Converts an input to JSON. A number stays text, because parsing would round it. */
function operand(given, { kind, variants = [] }) {
	const isLiteral = ["number", "boolean", "any", "unordered"].includes(kind) && isJson(given);
	return isLiteral ? given : JSON.stringify(variants.find((variant) => `${variant}` === given) ?? given);
}

/** Returns the JSON of a condition. */
export function condition({ field, is, value }, type = ANY) {
	if (!hasOperand(is)) return JSON.stringify([field, is === "null" ? "==" : "!=", null]);
	const one = (given) => operand(given, is === "words" ? { kind: "text" } : operandType(type));
	const json = is === "in" ? `[${value.split(",").map((given) => one(given.trim())).join()}]` : one(value);
	return `[${JSON.stringify(field)},${JSON.stringify(is)},${json}]`;
}

/** Returns a link if the text is an agent's id. A path or a date has slashes too, so the module must exist. */
function agentLink(text) {
	const [, quota, module, key] = /^([\w.-]+)\/([\w.-]+)\/(.+)$/s.exec(text) ?? [];
	const isId = state.me.quotas?.includes(quota) ??
		state.answers.get("v1/modules")?.modules.some(({ name }) => name === module);
	return isId && link(text, "agents", quota, module, key);
}

const joined = (parts) => parts.map((part, place) => h("span", place > 0 && ", ", part));

/** A value without the punctuation of JSON. Only inner lists and records have brackets. */
function readable(value, type, isInner = false) {
	if (value === null) return h("span.note", "null");
	const time = type?.kind === "time" && localTime(value);
	if (time) return h("time", { title: oneLine(value) }, time);
	if (typeof value === "string") return agentLink(value) || value;
	if (!isNested(value)) return `${value}`;
	const item = (its, place) => readable(its, type?.members?.[place] ?? type?.items, true);
	const field = ([name, its]) => [h("span.note", `${name}: `), readable(its, member(type?.fields, name), true)];
	const [open, close] = Array.isArray(value) ? "[]" : "{}";
	const parts = Array.isArray(value) ? value.map(item) : Object.entries(value).map(field);
	if (!parts.length) return h("span.note", open, close);
	return isInner ? [open, joined(parts), close] : joined(parts);
}

const textOf = (part) => (part.tag ? textOf(part.kids) : Array.isArray(part) ? part.map(textOf).join("") : part || "");

/** The content of a cell. A long value opens on a click. */
export function cell(value, type) {
	if (value === undefined) return null;
	const json = oneLine(value);
	const whole = json.length > MAX_CHARS ? cut(json, MAX_CHARS) : readable(value, type);
	const text = textOf(whole);
	return h("div.cell", text.length <= SHORT_CHARS || whole.tag === "a"
		? whole
		: h("details", h("summary", `${text.slice(0, SHORT_CHARS)} …`), h("div.long", { tabindex: 0 }, whole)));
}
