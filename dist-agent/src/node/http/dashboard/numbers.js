/**
 * Computes rates and latencies from samples, and formats numbers and events. A sample is one node's statistics for an
 * interval of 2 s.
 */

/** The number of samples in ten minutes. */
export const KEPT = 300;

/** Charts do not wait for a node that is this many samples behind. */
const LATE = 4;

/** Tables sum up this many samples. */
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

/** Sums up the last `length` samples up to `last`, optionally for one agent type or node. Unknown figures are null. */
function figures({ nodes, bounds, step }, type, node, last, length) {
	const of = [...nodes].filter(([name]) => !node || name === node);
	const steps = Array.from({ length }, (_, back) => of.flatMap(([, all]) => all.get(last - back) ?? []));
	const [samples, seconds] = [steps.flat(), (steps.filter((its) => its.length).length * step) / 1000];
	const its = samples.flatMap(({ types }) => (type ? (types[type] ?? []) : Object.values(types)));
	const total = (field) => sum(its.map((one) => one[field] ?? 0));
	const rate = (count) => (seconds ? count / seconds : null);
	const [commands, queries, syncs] = [total("commands"), total("queries"), samples.flatMap((one) => one.sync_p99_ms ?? [])];
	const buckets = [...bounds, Infinity].map((_, bucket) => sum(its.map((one) => one.buckets[bucket])));
	// The errors include those of other agents' commands.
	const requests = commands + queries + total("effects");
	return {
		all: rate(commands + queries),
		commands: rate(commands),
		queries: rate(queries),
		failed: requests ? sum(its.flatMap(({ errors }) => Object.values(errors))) / requests : null,
		half: quantile(bounds, buckets, 0.5),
		most: quantile(bounds, buckets, 0.99),
		sync: syncs.length ? Math.max(...syncs) : null,
	};
}

/** Returns each figure as a time series for the charts. */
export function series(numbers, type = "", node = "") {
	const id = `${type} ${node}`;
	if (!numbers.made.has(id)) {
		const first = end(numbers) - KEPT + 1;
		const all = Array.from({ length: KEPT }, (_, place) => figures(numbers, type, node, first + place, 1));
		numbers.made.set(id, Object.fromEntries(Object.keys(all[0]).map((name) => [name, all.map((its) => its[name])])));
	}
	return numbers.made.get(id);
}

/** The figures of an agent type for the tables. Each request has the same weight. */
export const recent = (numbers, type) => figures(numbers, type, "", end(numbers), RECENT);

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
	return Number.isFinite(value) || typeof value === "bigint" ? text + unit : "–";
}
/** Formats a number with all its digits. */
export const count = (value) =>
	(Number.isSafeInteger(value) || typeof value === "bigint" ? value.toLocaleString("en") : `${value ?? "–"}`);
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
		const node = event.event === "leader_lost" ? "before" : "leader";
		const isSame = event.group && ["event", node, "keyspace"].every((name) => last?.[name] === event[name]);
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
	const unknown = shards.filter(({ keys }) => keys === null).length;
	return `${shards.filter(isFull).length} of ${have} will be split${unknown ? `, and the size of ${unknown} is unknown` : ""}.`;
}

/** Quotes a text for a shell. */
export const word = (text) => (/^[\w./:=,@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** Shortens a text. The result is a copy, because a slice would keep the whole text in memory. */
export const cut = (text, most) =>
	structuredClone(text.length > most ? `${text.slice(0, most)} … (${count(text.length)} characters)` : text);
