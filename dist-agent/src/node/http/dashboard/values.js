/** Reads and formats users' JSON, without losing a digit or changing a text. */

/** A JSON number that a Number would not print in the same way, such as 1.10 or 0.1234567890123456789. */
class Decimal {
	constructor(text) {
		this.text = text;
	}
	toString() {
		return this.text;
	}
	/** The approximate value, for sorting. */
	valueOf() {
		return Number(this.text);
	}
}

/** Parses JSON. Large integers become BigInts. With `keepsDecimals`, all other numbers keep their digits too. */
export const parse = (text, keepsDecimals) => JSON.parse(text, /** @type {any} */ ((_, value, context) => {
	if (typeof value !== "number" || !context) return value;
	if (/^-?\d+$/.test(context.source) && !Number.isSafeInteger(value)) return BigInt(context.source);
	return keepsDecimals && `${value}` !== context.source ? new Decimal(context.source) : value;
}));

export const isNumber = (value) => ["number", "bigint"].includes(typeof value) || value instanceof Decimal;
export const isNested = (value) => typeof value === "object" && value !== null && !isNumber(value);

/** Formats indented JSON. `start` begins each line after the first. */
export function pretty(value, start = "\n") {
	if (!isNested(value)) return isNumber(value) ? `${value}` : JSON.stringify(value);
	const [open, close] = Array.isArray(value) ? "[]" : "{}";
	const lines = Object.entries(value).map(([name, its]) =>
		`${start}  ${open === "{" ? `${JSON.stringify(name)}: ` : ""}${pretty(its, `${start}  `)}`);
	return open + lines.join() + (lines.length ? start : "") + close;
}

export const oneLine = (value) => pretty(value).replace(/\n */g, " ");

/** Lists the fields in which two JSON values differ, as `[path, old, new]`. A missing value is undefined. */
export function differences(old, now, at = "") {
	if (!isNested(old) || !isNested(now) || Array.isArray(old) !== Array.isArray(now)) {
		return pretty(old) === pretty(now) ? [] : [[at, old, now]];
	}
	const [one, other] = [old, now].map((its) => new Map(Object.entries(its)));
	const below = (name) => (Array.isArray(old) ? `${at}[${name}]` : `${at}${at && "."}${name}`);
	return [...new Set([...one.keys(), ...other.keys()])].flatMap((name) => differences(one.get(name), other.get(name), below(name)));
}

/** Matches the texts, numbers and words in JSON. */
const TOKENS = /"(\\.|[^"\\])*"|-?\d[\d.eE+-]*|true|false|null/g;

const isInteger = (token) => /^-?\d+$/.test(token);
const digits = (number) => number.replace(/e.*|\D/gi, "").replace(/^0+|0+$/g, "");
const isRounded = (token) => /^-?\d/.test(token) && digits(token) !== digits(`${Number(token)}`);

const WORDS = { true: "True", false: "False", null: "None" };

/** Converts JSON to a Python literal. A decimal that a float would round becomes a text, as the clients send it. */
export const python = (text) =>
	text.replace(TOKENS, (token) => WORDS[token] ?? (!isInteger(token) && isRounded(token) ? `"${token}"` : token));

/** Converts JSON to a TypeScript literal, with the same rule for decimals. */
export const typescript = (text) => text.replace(TOKENS, (token) => {
	if (isInteger(token)) return Number.isSafeInteger(Number(token)) ? token : `${token}n`;
	return isRounded(token) ? `"${token}"` : token;
});

/** Sweden writes times in the order of ISO 8601. */
const LOCAL = new Intl.DateTimeFormat("sv", { dateStyle: "short", timeStyle: "medium" });

const TIME = /^(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d)(:\d\d)?(\.\d+)?)? ?(Z|[+-]\d\d:\d\d)?$/;

/** Converts a time to UTC, with all its digits. Without a zone, it is in the browser's. Returns "" if it is invalid. */
export function utcTime(text) {
	const [, day, minute = "00:00", second = ":00", fraction = "", zone] = TIME.exec(text.trim()) ?? [];
	const time = new Date(`${day}T${minute}${second}${zone ?? ""}`);
	// `Date` silently turns February 30 into a day of March.
	const exists = time.toJSON() && new Date(day).toJSON()?.startsWith(day);
	return exists ? `${time.toJSON().slice(0, -5)}${fraction}Z` : "";
}

/** Reads milliseconds, a `SystemTime` or RFC 3339. */
function instant(value) {
	if (typeof value === "string") {
		const time = new Date(value.replace(/\[.*/, ""));
		return { time, fraction: /\.(\d+)/.exec(value)?.[1] ?? "" };
	}
	const time = new Date(isNested(value) ? Number(value.secs_since_epoch) * 1000 : Number(value));
	return { time, fraction: `${isNested(value) ? value.nanos_since_epoch : time.getUTCMilliseconds() * 1e6}`.padStart(9, "0") };
}

/**
 * Formats a time in the browser's zone, such as "2026-01-05 14:30:00.25", so that `utcTime` reads the same time. If the
 * clocks show that time twice, the second one is in UTC. Returns nothing for an invalid time.
 */
export function localTime(value) {
	// The page's searches put a time without a zone in the browser's zone, so it needs no conversion.
	if (typeof value === "string" && /[T ][\d:.]+$/.test(value)) return value.replace("T", " ");
	const { time, fraction } = instant(value);
	const utc = time.toJSON()?.slice(0, -5);
	if (!utc) return undefined;
	const [local, rest] = [LOCAL.format(time), `.${fraction}`.replace(/\.?0*$/, "")];
	return utcTime(local) === `${utc}Z` ? local + rest : `${utc.replace("T", " ")}${rest}Z`;
}
