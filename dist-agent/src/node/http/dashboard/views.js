/** The views of the page. Each requests its data from the node. */

import { balancingAction, effectAction, nodeAction, policyAction, queryAll, quotaAction, tryIt } from "./actions.js";
import { browse } from "./browse.js";
import { budget } from "./budget.js";
import { h } from "./dom.js";
import { failures } from "./failures.js";
import { find } from "./find.js";
import { progress } from "./indexes.js";
import { messages } from "./messages.js";
import * as n from "./numbers.js";
import * as p from "./parts.js";
import { previewColumns, reloadButton } from "./previews.js";
import { ctl, here, path, since, state } from "./state.js";
import { timeline } from "./timeline.js";
import { oneLine, pretty } from "./values.js";

const { card, extra, known, link, note, number, sign, table, text } = p;

const [STATS, NODES, SHARDS, EVENTS] = ["v1/stats", "v1/nodes", "v1/shards", "v1/events?last=200"];

/** The maximum number of rows per list in the overview. */
const FEW = 12;

const charts = (type = "", node = "") => known(STATS, ({ missing }) => {
	const { commands, queries, failed, half, most, sync } = n.series(state.numbers, type, node);
	const events = (p.told(EVENTS)?.events ?? [])
		.filter(({ event }) => /^node_(un|re|dead|left|joined)/.test(event))
		.map((event) => ({ at: Date.parse(event.time), text: n.sentence(event) }));
	const gap = p.without(missing.filter((name) => !node || name === node));
	return [gap, h("div.charts", { key: "charts" }, [
		p.chart("Requests to agents", { commands, queries }, n.rate, 10, events),
		p.chart("Latency", { p99: most, median: half }, n.duration, 1, events),
		p.chart("Refused or failed", { "of all requests": failed }, n.percent, 0.01, events),
		!type && p.chart("Log sync latency", { "p99 on the slowest node": sync }, n.duration, 5, events),
	])];
});

const typeTable = () => card("Agent types", !state.place[0] && link("all agents", "agents"), known(STATS, ({ missing }) => {
	const rows = n.types(state.numbers).map((type) => ({ type, row: n.series(state.numbers, type), ...n.recent(state.numbers, type) }));
	const columns = [
		text("type", ({ type }) => link(type, "types", type)),
		extra(text("10 minutes", ({ row }) => p.spark(row.all), "all")),
		number("commands", n.rate),
		extra(number("queries", n.rate)),
		number("p99 latency", n.duration, "most"),
		extra(number("failed", n.percent)),
	];
	const first = h("div", [
		note("No agent got a request in the last ten minutes. Send the first one:"),
		h("p", p.code(ctl("command default counter c1 '{\"add\": 1}'"))),
		h("p", link("or try it here", "agents", "default", "counter", "c1")),
	]);
	return [p.without(missing), table("Agent types", columns, rows, !missing.length && first, ({ type }) => type)];
}));

function keyLink({ keyspace, key }) {
	const [quota, module, ...rest] = key.split("/");
	if (keyspace !== "agents") return link(`${keyspace}/${key}`, "keys", keyspace, key);
	return link(key, "agents", quota, module, rest.join("/"));
}

const hot = () => card("Hot keys", "", known("v1/hot", ({ keys, missing }) => [p.without(missing), table("Hot keys", [
	text("agent or key", keyLink, "key"),
	text("share", ({ share }) => h("span.meter", { "--part": share }, n.percent(share))),
	text("leader", ({ leader }) => p.nodeName(leader)),
], keys, !missing.length && note("No agent or key is unusually busy."), ({ keyspace, key }) => `${keyspace}/${key}`)]));

function spaces(most) {
	const space = ([name, own]) =>
		h("li", { key: name }, h("h3", link(name, "keyspaces", name)), p.bar(own), note(p.size(own), p.moving(own)));
	const legend = h("span.note", "coloured by leader; hatched ranges are moving");
	return card("Keyspaces", legend, known(SHARDS, ({ shards }) => {
		const all = Object.entries(Object.groupBy(shards, ({ keyspace }) => keyspace));
		return [h("ul.spaces", all.slice(0, most).map(space)), all.length > most && link(`All ${all.length}`, "keyspaces")];
	}));
}

const LEVELS = { active: "ok", draining: "busy", unreachable: "critical", dead: "critical" };

const nodeState = ({ state: its, since: begun, left }) => [
	sign(LEVELS[its], its),
	its !== "active" && h("span.note", left === undefined ? ` for ${since(begun)}` : ` ${n.plural(left, "replica")} left`),
];

const nodeTable = (isWhole = true, only = "") => known(NODES, ({ nodes, stale }) => {
	const missing = p.told(STATS)?.missing ?? [];
	const rows = nodes.filter(({ name }) => !only || name === only).map((node) => {
		const isDown = LEVELS[node.state] === "critical";
		const last = isDown || missing.includes(node.name) ? null : n.latest(state.numbers, node.name);
		const free = last?.disk_size && last.disk_free / last.disk_size;
		return { ...last, ...node, free, up: last && node.started_at, leads: isDown && stale ? null : node.leads };
	});
	const columns = [
		text("node", ({ name }) => p.nodeName(name), "name"),
		text("state", nodeState),
		extra(text("zone")),
		extra(number("leads")),
		number("CPU", n.percent, "cpu"),
		extra(number("memory", n.bytes)),
		extra(number("disk free", n.percent, "free")),
		extra(number("up", since)),
	];
	const more = [
		extra(number("replicas")),
		extra(number("version", (version) => version ?? "–")),
		extra(text("address")),
		// Removal is permanent, so the list offers it only for a dead node.
		{ cell: (row) => !stale && (only || row.state !== "unreachable") && nodeAction(row, nodes) },
	];
	return [
		stale && note(sign("warning", `This may be outdated: ${here()} cannot reach a majority of the cluster.`)),
		table("Nodes", isWhole ? [...columns, ...more] : columns, rows, note("There is no such node, or it left.")),
	];
});

const storage = (only = "") => card("Memory and disk", "", known(NODES, ({ nodes }) => {
	const shown = nodes.filter((node) => LEVELS[node.state] !== "critical" && (!only || node.name === only));
	const row = ({ name }) => (p.told(STATS)?.missing.includes(name)
		? { name }
		: { ...n.latest(state.numbers, name), name, hits: n.cacheHits(state.numbers, name) });
	return table("Memory and disk", [
		text("node", ({ name }) => p.nodeName(name), "name"),
		number("memory", n.bytes),
		extra(number("max memory", n.bytes, "max_memory")),
		number("tables", n.bytes, "table_bytes"),
		extra(number("disk free", n.bytes, "disk_free")),
		number("cache hits", n.percent, "hits"),
	], shown.map(row), note("Only reachable nodes report these numbers."));
}));

const balance = () => known(NODES, ({ nodes, stale, balancing_paused: isPaused = false }) => {
	if (stale) return card("Balance", "", note(sign("unknown", "Unknown without a majority")));
	const moves = nodes.flatMap(({ name, incoming = [] }) => incoming.map((copy) => ({ ...copy, to: name })));
	return card("Balance", balancingAction(isPaused), [
		isPaused && note(sign("warning", "Balancing is paused.")),
		table("Shares of the nodes", [
			text("node", ({ name }) => p.nodeName(name), "name"),
			number("data", n.bytes, "bytes"),
			number("room", n.bytes),
			number("load", n.percent),
		], nodes.filter(({ bytes }) => bytes !== undefined), note("The nodes have not been measured yet.")),
		table("Moving replicas", [
			text("moving", ({ group }) => group, "group"),
			text("from", ({ from }) => from && p.nodeName(from)),
			text("to", ({ to }) => p.nodeName(to)),
			number("size", n.bytes, "bytes"),
		], moves, note("No replica is moving."), ({ group, to }) => `${group} ${to}`),
	]);
});

const eventList = (most = Infinity, about = "") => known(EVENTS, ({ events }) => {
	const its = events.filter((event) => !about || Object.values(event).includes(about));
	const row = (event) => h("li", { key: event.id }, h("time", n.clock(event.time)), n.sentence(event));
	return its.length ? h("ol.events", n.gather(its).slice(0, most).map(row)) : note("No events yet");
});

const overview = () => [
	charts(),
	h("div.pair", typeTable(), hot()),
	spaces(FEW),
	h("div.pair", [
		card("Nodes", link("more", "nodes"), nodeTable(false)),
		card("Events", link("more", "events"), eventList(FEW)),
	]),
];

const quotaTable = (rows) => table("Quotas", [
	text("quota", ({ quota }) => link(quota, "agents", quota)),
	number("agents", n.count, "count"),
	number("limit", (limit) => limit?.toLocaleString("en") ?? "none", "limit"),
	extra(number("size", (bytes) => bytes == null ? "" : n.bytes(bytes), "bytes")),
	extra(number("size limit", (bytes) => bytes == null ? "none" : n.bytes(bytes), "max_bytes")),
	extra(number("rate limit", (rate) => rate ?? "none", "rate_limit")),
	{ cell: quotaAction },
], rows, undefined, ({ quota }) => quota);

const truncated = (answer) => answer.next && note("The list is truncated. Use the search at the top.");

/** A table whose rows are loaded once, without polling. */
const list = (title, what, columns, name) => known(what, (answer) => [
	table(title, columns, answer[title.toLowerCase()], undefined, name),
	truncated(answer),
], true);

const allQuotas = (answer) => [quotaTable(answer.quotas), truncated(answer)];

const agents = () => [
	typeTable(),
	h("div.pair", [
		card("Quotas", quotaAction(), known("v1/quotas?details=true", allQuotas, true)),
		hot(),
	]),
	progress(),
];

function ofQuota(quota, type) {
	const columns = [
		text("key", ({ module, key }) => link(key, "agents", quota, module, key)),
		text("type", ({ module }) => link(module, "agents", quota, module), "module"),
		...previewColumns(quota),
	];
	const name = ({ module, key }) => `${module}/${key}`;
	const what = `v1/agents/${path(quota)}${type ? `?module=${path(type)}` : ""}`;
	const asTable = link("Search by fields or by an index", "browse", ...state.place.slice(1));
	return [
		card("Quota", "", known(`v1/quotas/${path(quota)}`, (its) => quotaTable([its]))),
		progress(quota, type),
		type && card("Query all agents", "", queryAll(quota, type)),
		card("Agents", h("div.row", asTable, reloadButton()), list("Agents", what, columns, name)),
	];
}

function effects(title, rows, names, verbs) {
	const missing = ({ deliveries }) => deliveries ? "not shown for a backlog" : "for admins only";
	const columns = [
		text("effect"),
		text("payload", (row) => h("div.long", { tabindex: 0 }, row.payload ?? row.payload_base64 ?? missing(row))),
		text("reason", ({ reason }) => h("div.long", { tabindex: 0 }, reason)),
		text("", (row) => verbs.map((verb) => [" ", effectAction(verb, names, row)])),
	];
	// Equal letters have the same id.
	const named = rows.map((row, place) => ({ ...row, name: `${row.effect} ${row.reason} ${place}` }));
	return rows.length > 0 && card(title, "", table(title, columns, named));
}

/** The open collection: its path, its direction, and the cursors that lead to the current page. */
let paging = {};

const rowsPath = ({ at = "", isReverse = false, cursors = [] }) =>
	`${at}?limit=25&reverse=${isReverse}${cursors.length ? `&cursor=${cursors.at(-1)}` : ""}`;

function turn(other) {
	state.answers.delete(rowsPath(paging));
	paging = { ...paging, ...other };
	state.look();
	state.draw();
}

function rowPage(name) {
	const [{ cursors }, what] = [paging, rowsPath(paging)];
	const next = p.told(what)?.next;
	const cell = (value) => h("div.long", { tabindex: 0 }, oneLine(value));
	const columns = ["key", "value"].map((field) => text(field, (row) => cell(row[field]), ""));
	return [
		p.pager(cursors, next, (others) => turn({ cursors: others })),
		known(what, ({ rows }) => table(`Rows of ${name}`, columns, rows, undefined, ({ key }) => pretty(key))),
	];
}

const collections = (names) => p.told(`v1/agents/${path(...names)}`)?.collections?.map(({ name, rows, bytes }) => {
	const at = `v1/agents/${path(...names, "collections", name)}`;
	const end = (label, isReverse) =>
		p.button(label, () => turn({ at, isReverse, cursors: [] }), { "aria-pressed": `${paging.at === at && paging.isReverse === isReverse}` });
	const ends = h("div.row", `${n.plural(rows, "row")}, ${n.bytes(bytes)}`, end("First rows", false), end("Last rows", true));
	return card(`Collection ${name}`, ends, paging.at === at && rowPage(name));
});

const outbox = (names) => known(`v1/agents/${path(...names)}/effects`, (its) => [
	effects("Dead letters", its.dead_letters, names, ["Resend", "Drop"]),
	effects("Waiting effects", its.waiting, names, ["Give up"]),
	its.incoming && card("Calls that wait for this agent", "", table("Waiting calls", [text("agent"), text("reason")], its.incoming, undefined, ({ agent }) => agent)),
]);

const agent = (...names) => [budget, agentState, messages, collections, outbox, failures, timeline].map((part) => part(names));

const agentState = (names) => h("div.pair", { key: "state" }, stateCard(names), card("Try it", "", tryIt(names)));

const stateCard = (names) => card("State", "", known(`v1/agents/${path(...names)}`, (its) => [
	its.active
		? "state" in its ? h("pre", { tabindex: 0 }, pretty(its.state)) : note(its.state_missing)
		: note(`${its.dead_letters || its.effects_waiting ? "This agent has ended" : "No such agent"}. A command can create it.`),
	p.facts({
		...(its.active && { size: n.bytes(its.bytes), changed: `${since(its.changed_at)} ago` }),
		"next timeout": its.next_timeout ? `in ${since(its.next_timeout)}` : "none",
		effects: `${its.effects_waiting ?? 0} waiting`,
		...(its.dead_letters && { "dead letters": sign("warning", n.plural(its.dead_letters, "effect")) }),
		shard: its.group,
		leader: p.nodeName(its.leader),
		replicas: its.replicas?.join(", "),
	}),
]));

const keyspace = (name) => known(SHARDS, ({ shards: all }) => {
	const shards = all.filter((shard) => shard.keyspace === name);
	const own = `v1/keyspaces/${path(name)}`;
	const columns = [
		text("shard", null, "group"),
		text("leader", ({ leader }) => p.nodeName(leader)),
		number("keys"),
		number("size", n.bytes, "bytes"),
		extra(number("load", n.rate, "load_per_second")),
		text("phase", ({ phase }) => sign({ serving: "ok", unknown: "unknown" }[phase] ?? "busy", phase)),
	];
	const keys = () => list("Keys", `v1/kv/${path(name)}`, [text("key", (key) => link(key, "keys", name, key), "")], String);
	return [
		card("Shards", p.moving(shards), p.bar(shards), table("Shards", columns, shards, undefined, ({ group }) => group)),
		h("div.pair",
			card("Policy", known(own, (its) => policyAction(its, shards)), known(own, ({ policy }) => p.facts(policy))),
			card("Keys", name !== "agents" && reloadButton(), name === "agents" ? link("Browse these agents by quota", "agents") : keys()),
		),
	];
});

const oneKey = (space, key) => {
	const value = known(`v1/kv/${path(space, key)}`, ({ text, isBinary }) =>
		[isBinary && note("The value is not text. These are its bytes, in hexadecimal."), h("pre", { tabindex: 0 }, text)]);
	return card("Value", link(space, "keyspaces", space), value);
};

const workers = () => card("Live workers", "", known("v1/workers", ({ workers: rows, unheard }) => [
	p.without(unheard),
	table("Live workers", [
		text("name"),
		extra(text("kind", ({ type, kind }) => `${type} of ${kind}`)),
		text("node", ({ node }) => p.nodeName(node)),
		number("workers"),
		extra(number("busy")),
		number("waiting"),
		extra(number("restarts")),
		text("last failure", ({ failure }) => failure && sign("warning", failure), "failure"),
	], rows, !unheard.length && note("There are no workers."), ({ name, kind, node }) => `${name} ${kind} ${node}`),
]));

/** The tabs, by first URL segment. */
export const PLACES = {
	"": "Overview",
	agents: "Agents",
	browse: "Browse",
	keyspaces: "Keyspaces",
	nodes: "Nodes",
	workers: "Workers",
	failures: "Failures",
	events: "Events",
};

/** The views, keyed by the first URL segment and the number of further segments. */
const VIEWS = {
	agents0: agents,
	agents1: ofQuota,
	agents2: ofQuota,
	agents3: agent,
	browse0: browse,
	browse1: browse,
	browse2: browse,
	find1: find,
	types1: charts,
	keyspaces0: spaces,
	keyspaces1: keyspace,
	keys2: oneKey,
	nodes0: () => [card("Nodes", "", nodeTable()), balance(), storage()],
	nodes1: (name) => [
		card("Node", "", nodeTable(true, name)),
		storage(name),
		charts("", name),
		card("Events", "", eventList(Infinity, name)),
	],
	workers0: workers,
	failures0: () => failures(),
	events0: () => card("Events", "", eventList()),
};

export function view([name = "", ...names] = state.place) {
	const quotas = state.me.quotas;
	// This user may see only these quotas.
	const own = (quota) => h("p", link(quota, "agents", quota));
	if (quotas && !names.length && name !== "browse") return card("Quotas", "", quotas.map(own));
	return (VIEWS[name + names.length] ?? overview)(...names);
}

const problem = ({ severity, code, subject, since: begun, message, command }) =>
	h("li", { key: `${code} ${message}`, class: severity }, [
		sign(severity, severity),
		h("p", message, " ", code.startsWith("node_") && link(`Show ${subject}`, "nodes", subject)),
		h("time", begun && `for ${since(begun)}`),
		command && p.code(command),
	]);

/** Warnings with the same code show only the first one, until the user asks for the others. */
const equalProblems = ([first, ...others]) => first.severity === "warning" && others.length > 0
	? [problem(first), h("li.equal", { key: first.code }, h("details", [
		h("summary", `${n.plural(others.length, "more warning")} of this kind`),
		h("ul", others.map(problem)),
	]))]
	: [first, ...others].map(problem);

/** The cluster's problems, with suggested commands. */
export const problems = ({ problems: all, omitted }) => h("ul.problems", { key: "problems" }, [
	Object.values(Object.groupBy(all, ({ severity, code }) => `${severity} ${code}`)).map(equalProblems),
	omitted > 0 && h("li", { key: "omitted" }, `and ${n.plural(omitted, "more problem")}`),
]);
