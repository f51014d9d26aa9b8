/**
 * Computes rates and latencies from samples, and formats numbers and events. A sample is one node's statistics for an
 * interval of 2 s.
 */

/** The number of samples in ten minutes. */
export const KEPT = 300;

/** Charts do not wait for a node that is this many samples behind. */
const LATE = 4;

/** Tables show the mean of this many samples. */
const RECENT = 5;

export const NOTHING = { step: 2000, bounds: [], next: null, nodes: new Map(), made: new Map() };

/** Merges a `/v1/stats` answer into `numbers`. */
export function remember(numbers, { nodes: told, next, step_ms: step, bounds_ms: bounds }) {
	const nodes = new Map(numbers.nodes);
	for (const { node, samples } of told) {
		nodes.set(node, new Map([...(nodes.get(node) ?? []), ...samples.map((sample) => [sample.at, sample])]));
	}
	for (const [node, samples] of nodes) {
		const kept = [...samples].filter(([at]) => at >= next - KEPT);
		if (kept.length) nodes.set(node, new Map(kept));
		else nodes.delete(node);
	}
	return { step, bounds, next, nodes, made: new Map() };
}

/** The time of the newest sample that all nodes have sent. */
export function end({ nodes }) {
	const last = [...nodes.values()].map((samples) => Math.max(...samples.keys()));
	return Math.min(...last.filter((at) => at > Math.max(...last) - LATE));
}

const sum = (values) => values.reduce((all, value) => all + value, 0);

/** Returns the time series for the charts, optionally for one agent type or node. Missing samples are null. */
export function series(numbers, type = "", node = "") {
	const id = `${type} ${node}`;
	if (numbers.made.has(id)) return numbers.made.get(id);
	const { bounds, step } = numbers;
	const row = () => Array(KEPT).fill(null);
	const made = { all: row(), commands: row(), queries: row(), failed: row(), half: row(), most: row(), sync: row() };
	const first = end(numbers) - KEPT + 1;
	for (let place = 0; place < KEPT; place += 1) {
		const of = [...numbers.nodes].filter(([name]) => !node || name === node);
		const samples = of.flatMap(([, all]) => all.get(first + place) ?? []);
		if (!samples.length) continue;
		const its = samples.flatMap(({ types }) => (type ? (types[type] ?? []) : Object.values(types)));
		const rate = (count) => (sum(its.map(count)) * 1000) / step;
		const buckets = [...bounds, Infinity].map((_, bucket) => sum(its.map((one) => one.buckets[bucket])));
		const [commands, queries] = [rate((one) => one.commands), rate((one) => one.queries)];
		const failed = rate(({ errors }) => sum(Object.values(errors))) / (commands + queries) || 0;
		const syncs = samples.flatMap((sample) => sample.sync_p99_ms ?? []);
		const sync = syncs.length ? Math.max(...syncs) : null;
		const [half, most] = [quantile(bounds, buckets, 0.5), quantile(bounds, buckets, 0.99)];
		const now = { all: commands + queries, commands, queries, failed, half, most, sync };
		for (const [name, value] of Object.entries(now)) made[name][place] = value;
	}
	numbers.made.set(id, made);
	return made;
}

/** Estimates a latency quantile from a histogram. `part` is 0.99 for p99. */
export function quantile(bounds, buckets, part) {
	let [left, lower] = [part * sum(buckets), 0];
	if (!left) return null;
	for (const [bucket, count] of buckets.entries()) {
		const upper = bounds[bucket] ?? lower;
		if (count >= left) return lower + ((upper - lower) * left) / count;
		[left, lower] = [left - count, upper];
	}
	return lower;
}

export function recent(row) {
	const known = row.slice(-RECENT).filter((value) => value !== null);
	return known.length ? sum(known) / known.length : null;
}

export const latest = ({ nodes }, node) => [...(nodes.get(node)?.values() ?? [])].at(-1);

/** The number of samples in a minute. */
const CACHE_SAMPLES = 30;

/** The share of a node's recent reads from its tables that the cache has answered; null without reads. */
export function cacheHits({ nodes }, node) {
	const samples = [...(nodes.get(node)?.values() ?? [])].slice(-CACHE_SAMPLES);
	const total = (field) => samples.reduce((all, sample) => all + (sample[field] ?? 0), 0);
	const reads = total("cache_hits") + total("cache_misses");
	return reads ? total("cache_hits") / reads : null;
}

/** The agent types that got requests. */
export function types({ nodes }) {
	const samples = [...nodes.values()].flatMap((all) => [...all.values()]);
	return [...new Set(samples.flatMap((sample) => Object.keys(sample.types)))].toSorted();
}

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export function short(value, unit = "") {
	const text = value > 0 && value < 0.01 ? "<0.01" : compact.format(value).replace("K", "k");
	return Number.isFinite(value) ? text + unit : "–";
}
export const count = (value) => value?.toLocaleString("en") ?? "–";
export const rate = (value) => short(value, "/s");
export const duration = (ms) => (ms >= 1000 ? short(ms / 1000, " s") : short(ms, " ms"));
export const percent = (part) => short(part && part * 100, " %");
export const bytes = (value) => short(value, "B").replace(/([kMBT]?)B$/, (_, unit) => ` ${unit === "B" ? "G" : unit}B`);
export const clock = (time) => (time ? new Date(time).toLocaleTimeString("en-GB") : "–");
export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

const UNITS = { d: 864e5, h: 36e5, min: 6e4, s: 1000 };

/** Formats a duration, such as "3 min". */
export function span(ms) {
	const [unit, size] = Object.entries(UNITS).find(([, size]) => ms >= size) ?? ["s", 1000];
	return `${Math.floor(ms / size)} ${unit}`;
}

/** Formats a duration without rounding it, such as "90 s". */
export function exactSpan(ms) {
	const [unit, size] = Object.entries({ ...UNITS, ms: 1 }).find(([, size]) => ms % size === 0);
	return `${count(ms / size)} ${unit}`;
}

/** Words in capitals stand for the event's fields. */
const SENTENCES = {
	node_unreachable: "NODE does not answer",
	node_reachable: "NODE answers again",
	drain_progress: "NODE has LEFT replicas left",
	leader_elected: "LEADER leads GROUP",
	leader_lost: "GROUP lost its leader BEFORE",
	shard_split: "KEYSPACE: INTO was split off GROUP",
	shard_merged: "KEYSPACE: GROUP was merged into INTO",
};

/** Formats an event. Without a template, `node_joined` becomes "n4 joined". */
export function sentence({ event, ...fields }) {
	const [subject, ...verb] = event.split("_");
	const known = SENTENCES[event]?.replace(/[A-Z]{4,}/g, (name) => fields[name.toLowerCase()]);
	return known ?? `${fields[subject] ?? fields.node ?? subject} ${verb.join(" ")}`;
}

/** Returns the events newest first, and merges those that differ only in their group. */
export function gather(events) {
	const all = [];
	for (const event of events) {
		const last = all.at(-1);
		const isSame = event.group && ["event", "leader", "keyspace"].every((name) => last?.[name] === event[name]);
		if (isSame && Date.parse(event.time) - Date.parse(last.time) < 2000) last.more += 1;
		else all.push({ ...event, more: 0 });
	}
	const name = ({ group, more }) => (more ? `${group} and ${more} more` : group);
	return all.toReversed().map((event) => ({ ...event, group: name(event) }));
}

/** Returns the groups on the node `name`, and those of them that have no majority without that node. */
export function without(name, groups, nodes) {
	const away = [name, ...nodes.filter((node) => /unreachable|dead/.test(node.state)).map((node) => node.name)];
	const held = groups.filter(({ replicas }) => replicas.includes(name));
	const left = (replicas) => replicas.filter((replica) => !away.includes(replica)).length;
	return [held, held.filter(({ replicas }) => left(replicas) <= replicas.length / 2)];
}

const LIMITS = { keys: "max_keys_per_shard", bytes: "max_bytes_per_shard", load_per_second: "max_load_per_shard" };

/** Describes how a new policy affects the shards. */
export function foresee(policy, shards) {
	const isFull = (shard) => Object.entries(LIMITS).some(([size, limit]) => shard[size] > policy[limit]);
	const have = plural(shards.length, "shard");
	if (shards.length < policy.min_shards) return `${have} will be split into ${policy.min_shards}.`;
	if (shards.length > policy.max_shards) return `${have} will be merged into ${policy.max_shards}.`;
	return `${shards.filter(isFull).length} of ${have} will be split.`;
}

/** Quotes a text for a shell. */
export const word = (text) => (/^[\w./:=,@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** Formats indented JSON, with each BigInt as a plain number. */
export const pretty = (value) =>
	JSON.stringify(value, (_, its) => (typeof its === "bigint" ? `\0${its}` : its), 2).replace(/"\\u0000(-?\d{16,})"/g, "$1");

export const oneLine = (value) => pretty(value).replace(/\n */g, " ");

/** Shortens a text. The result is a copy, because a slice would keep the whole text in memory. */
export const cut = (text, most) =>
	structuredClone(text.length > most ? `${text.slice(0, most)} … (${count(text.length)} characters)` : text);

const WORDS = { true: "True", false: "False", null: "None" };

/** Converts JSON to a Python literal. */
export const python = (text) => text.replace(/"(\\.|[^"\\])*"|true|false|null/g, (part) => WORDS[part] ?? part);

const isNested = (value) => typeof value === "object" && value !== null;

/** Lists the fields in which two JSON values differ, as `[path, old, new]`. A missing value is undefined. */
export function differences(old, now, at = "") {
	if (!isNested(old) || !isNested(now) || Array.isArray(old) !== Array.isArray(now)) return old === now ? [] : [[at, old, now]];
	const [one, other] = [old, now].map((its) => new Map(Object.entries(its)));
	const below = (name) => (Array.isArray(old) ? `${at}[${name}]` : `${at}${at && "."}${name}`);
	return [...new Set([...one.keys(), ...other.keys()])].flatMap((name) => differences(one.get(name), other.get(name), below(name)));
}
