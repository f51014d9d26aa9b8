/** The dialogs for admins, and the forms that send requests to agents. */

import { fill, h } from "./dom.js";
import { clock, count, cut, foresee, plural, without, word } from "./numbers.js";
import { button, code, copy, link, note, number, sign, table, text as textColumn, told } from "./parts.js";
import { ask, ctl, list, may, path, since, state, token } from "./state.js";
import { isNested, isNumber, oneLine, parse, pretty, python, typescript } from "./values.js";

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById("dialog"));

/** A button for admins that opens a dialog. */
const action = (text, question) =>
	may("admin") && button(text, () => void question().then(confirm, ({ message }) => state.say(message)), { "aria-haspopup": "dialog" });

/** The id of the newest dialog. */
let asked = 0;

/** Opens a dialog. `tell(values)` previews the change, and `act(values)` makes it. */
function confirm({ title, verb, fields = [], tell, act }) {
	const values = Object.fromEntries(fields.map(([name, , value = ""]) => [name, `${value}`]));
	const key = (asked += 1);
	let [error, isBusy] = ["", false];
	const onsubmit = async (event) => {
		event.preventDefault();
		if (isBusy) return;
		[error, isBusy] = ["", true];
		draw();
		try {
			state.say(await act(values));
			if (asked === key) dialog.close();
			state.look();
		} catch (refusal) {
			error = refusal.message;
			if (asked !== key || !dialog.open) state.say(error);
		}
		isBusy = false;
		draw();
	};
	const field = ([name, label, value]) => {
		const oninput = (event) => {
			values[name] = event.target.value.trim();
			draw();
		};
		return h("label", label, h("input", { value, autocomplete: "off", spellcheck: "false", oninput }));
	};
	function draw() {
		if (asked !== key) return;
		const { lines, same, isReady = true } = tell(values);
		fill(dialog, h("form", { onsubmit, key }, [
			h("h2", { id: "asked" }, title),
			h("div.fields", fields.map(field)),
			lines.map((line) => line && h("p", line)),
			note("In a terminal: ", code(same)),
			h("p", { role: "alert" }, error && sign("critical", error)),
			h("footer", [
				button("Cancel", () => dialog.close(), { autofocus: true }),
				h("button.act", { disabled: !isReady, "aria-disabled": isBusy && "true" }, verb),
			]),
		]));
	}
	draw();
	dialog.showModal();
}

/** @param {boolean} isPaused */
export function balancingAction(isPaused) {
	const verb = isPaused ? "Resume" : "Pause";
	const line = isPaused ? "Replicas and leaders move again." : "Replicas and leaders stay. Drains and repairs go on.";
	return action(`${verb} balancing`, async () => ({
		title: `${verb} balancing?`,
		verb,
		tell: () => ({ lines: [line], same: ctl(`balancing ${verb.toLowerCase()}`) }),
		act: () => put("v1/balancing", pretty({ paused: !isPaused })).then(() => line),
	}));
}

export function nodeAction({ name, state: its, since: begun, replicas, leads }, nodes) {
	const what = `v1/nodes/${path(name)}`;
	const same = ctl(`drain ${name}`);
	if (its === "draining") {
		return action("Cancel the drain", async () => ({
			title: `Keep ${name}?`,
			verb: "Keep it",
			tell: () => ({ lines: [`${name} stays, and gets replicas again.`], same: `${same} --cancel` }),
			act: () => ask(`${what}/drain`, { method: "DELETE" }).then(() => `${name} stays`),
		}));
	}
	if (its === "active") {
		const left = nodes.filter((node) => node.state === "active").length - 1;
		const lines = [
			`The node hands over ${plural(replicas, "replica")} and ${plural(leads, "leadership")}, leaves, and exits.`,
			left < 3 && sign("warning", `With ${left} active nodes left, requests fail if one is down.`),
		];
		return action("Drain", async () => ({
			title: `Drain ${name}?`,
			verb: "Drain it",
			tell: () => ({ lines, same }),
			act: () => ask(`${what}/drain`, { method: "POST" }).then(() => `${name} is draining`),
		}));
	}
	return action("Remove", async () => {
		const [held, lost] = without(name, (await list("v1/groups")).groups, nodes);
		const lines = [
			its !== "dead" && sign("warning", `${name} stopped answering only ${since(begun)} ago. Start it again, unless its disk is lost.`),
			`Other nodes replace its ${plural(held.length, "replica")}. It cannot rejoin with its old data.`,
			`${plural(held.length - lost.length, "group keeps", "groups keep")} a majority without it.`,
			lost.length > 0 && sign("critical", `${plural(lost.length, "group")} will not, such as ${lost[0].name}.`),
		];
		return {
			title: `Remove ${name} permanently?`,
			verb: "Remove it",
			fields: [["name", "Type its name"]],
			tell: (values) => ({ lines, same: ctl(`remove ${name}`), isReady: values.name === name }),
			act: () => ask(what, { method: "DELETE" }).then(() => `${name} is removed`),
		};
	});
}

const isNumeral = (text) => /^(0|[1-9]\d*)(\.\d+)?$/.test(text);

export const policyAction = ({ name, policy }, shards) => action("Change", async () => {
	// Only changed fields are sent, so that another admin's change stays.
	const changed = (values) => Object.entries(values).filter(([field, value]) => value !== `${policy[field]}`);
	const body = (values) => `{${changed(values).map(([field, value]) => `"${field}":${value}`).join()}}`;
	return {
		title: `Shard policy of ${name}`,
		verb: "Change it",
		fields: Object.entries(policy).map(([field, value]) => [field, field, `${value}`]),
		tell: (values) => {
			const isReady = changed(values).length > 0 && changed(values).every(([, value]) => isNumeral(value));
			const changes = changed(values).map(([field, value]) => `${field}: ${policy[field]} → ${value}`);
			const effect = isReady && foresee({ ...policy, ...parse(body(values)) }, shards);
			const lines = isReady ? [changes.join(", "), effect] : ["Change a number to see the effect."];
			return { lines, same: ctl(`keyspace put ${name} ${word(body(values))}`), isReady };
		},
		act: (values) => put(`v1/keyspaces/${path(name)}`, body(values)).then(() => `${name} has a new policy`),
	};
});

const put = (what, body) => ask(what, { method: "PUT", body });

async function refuseExisting(quota) {
	const found = await ask(`v1/quotas/${path(quota)}`).catch((error) => {
		if (error.status !== 404) throw error;
	});
	if (found) throw new Error(`The quota ${quota} already exists. To change its limits, choose "Change" in its row.`);
}

/** Changes a quota, or creates one if none is given. */
export const quotaAction = ({ quota = "" } = {}) => action(quota ? "Change" : "New quota", async () => {
	// The list of quotas is not polled, so its row may be old.
	const { limit: old, rate_limit: most, count: agents } = quota && await ask(`v1/quotas/${path(quota)}`);
	return {
		title: quota ? `Limits of ${quota}` : "New quota",
		verb: quota ? "Change it" : "Create it",
		fields: [
			...(quota ? [] : [["name", "Name (the first part of an agent's address)"]]),
			["limit", "Maximum agents (empty: unlimited)", `${old ?? ""}`],
			["rate", "Rate limit per agent (100,30: a token every 100 ms, bursts of 30)", most ?? ""],
		],
		tell: ({ name = quota, limit, rate }) => ({
			lines: [limit && Number(limit) < agents && sign("warning", `Its ${agents} agents stay, but new agents are refused.`)],
			same: ctl(`quota put ${word(name)} ${limit || "unlimited"}`) +
				(rate || most ? ` --rate-limit ${word(rate || "unlimited")}` : ""),
			isReady: name && /^\d*$/.test(limit),
		}),
		act: async ({ name = quota, limit, rate }) => {
			if (!quota) await refuseExisting(name);
			const rateLimit = rate !== (most ?? "") && { rate_limit: rate || null };
			await put(`v1/quotas/${path(name)}`, pretty({ limit: limit ? BigInt(limit) : null, ...rateLimit }));
			return `${name} may have ${limit || "any number of"} agents`;
		},
	};
});

/** For each change to an effect: its HTTP method, its path, its `ctl` command and flags, and its result. */
const REPAIRS = {
	"Give up": ["POST", "effects/ID/give_up", "effects", "--give-up", "It becomes a dead letter. It may have run."],
	Resend: ["POST", "dead_letters/ID", "dead-letters", "--send --id", "It is sent as a new effect."],
	Drop: ["DELETE", "dead_letters/ID", "dead-letters", "--drop --id", "It is deleted permanently."],
};

export const effectAction = (verb, names, { id, effect, reason, deliveries }) => action(verb, async () => {
	const [method, route, command, flags, result] = REPAIRS[verb];
	const headers = { "Idempotency-Key": `page-${Math.random()}` };
	const backlog = deliveries && sign("warning", `This is a backlog of ${plural(deliveries, "delivery", "deliveries")}.`);
	return {
		title: `${verb} ${effect}?`,
		verb: `${verb} this effect`,
		tell: () => ({ lines: [reason, backlog, result], same: ctl(`${command} ${names.map(word).join(" ")} ${flags} ${id}`) }),
		act: () => ask(`v1/agents/${path(...names)}/${route.replace("ID", id)}`, { method, headers }).then(() => result),
	};
});

/** A command and a query for built-in modules. They also serve users who may not read the list of methods. */
const EXAMPLES = {
	counter: ['{"add": 1}', '"get"'],
	register: ['{"set": "here"}', '"get"'],
	budget: ['{"take": {"tokens": 1}}', '"usage"'],
	topic: ['{"publish": "hello"}', '"count"'],
	list: ['{"append": {"value": "hello"}}', '"count"'],
	lease: ['{"acquire": {"owner": "ann", "ticks": 60}}', '"owner"'],
	schedule: ['{"set": {"name": "tea", "after_ms": 5000, "note": "ready"}}', '"pending"'],
	timer: ['{"after": {"ticks": 5, "note": "ready"}}', '"fired"'],
	log: ['{"append": "hello"}', '{"from": 0}'],
};

/** A module's methods. A user who is limited to quotas may not read them. */
const methodsOf = (type) =>
	(!state.me?.quotas && told("v1/modules", true)?.modules.find(({ name }) => name === type)?.methods) || [];

/** The request with which a form begins; undefined if there is none. Only a missing agent gets a constructor. */
function example(type, kind, exists = true) {
	const methods = methodsOf(type).filter((method) => method.kind === kind);
	const method = methods.find(({ creates = false }) => creates !== exists) ?? (exists ? undefined : methods[0]);
	return EXAMPLES[type]?.[Number(kind === "query")] ?? (method && oneLine(method.body));
}

/** A form ignores submissions for at least this many ms after the last one, because they are slips. */
const MIN_PAUSE = 500;

/** Makes a form's handler, which runs `send` unless `form.isBusy`. */
const submitOnce = (form, send) => async (event) => {
	event.preventDefault();
	if (form.isBusy) return;
	form.isBusy = true;
	state.draw();
	await Promise.all([send(), new Promise((resolve) => setTimeout(resolve, MIN_PAUSE))]);
	form.isBusy = false;
	state.draw();
};

const submitButton = (form, text) => h("button.act", { "aria-disabled": form.isBusy && "true" }, text);

/** The inputs and answers of the form, by agent. */
const trials = new Map();

/** The page's idempotency keys are `sender:serial`. */
const sender = `_page-${crypto.getRandomValues(new Uint32Array(1))[0]}`;
let serial = 0;

const methodOf = (methods, text) => methods.find(({ name }) => name === /^[\s{]*"(.*?)"/.exec(text)?.[1]);

/** Returns an agent's form. Its first requests are chosen once per visit, so that they never change before a click. */
function trialOf(agent, kinds) {
	const [id, type] = [path(...agent), agent[1]];
	const trial = trials.get(id) ?? { kind: kinds[0] };
	trials.set(id, trial);
	const needed = [`v1/agents/${id}`, ...(state.me.quotas ? [] : ["v1/modules"])];
	const methods = methodsOf(type);
	if (trial.visit === state.options || !needed.every((what) => state.answers.has(what) || state.errors.has(what))) return trial;
	trial.visit = state.options;
	const exists = state.answers.get(needed[0])?.active;
	const [command, query] = ["command", "query"].map((kind) => example(type, kind, exists));
	const isSpent = !trial.open && exists && methodOf(methods, trial.command)?.creates;
	if (trial.command === undefined || isSpent) Object.assign(trial, { command: command ?? "{}" }, !command && query && { kind: "query" });
	trial.query ??= query ?? "null";
	return trial;
}

/** The form that sends a command or query to an agent. */
export function tryIt(agent) {
	const id = path(...agent);
	const kinds = may("write") ? ["command", "query"] : ["query"];
	const trial = trialOf(agent, kinds);
	if (!trial.visit) return note("Loading …");
	const { kind } = trial;
	const change = (other) => {
		Object.assign(trial, other);
		state.draw();
	};
	const onsubmit = submitOnce(trial, async () => {
		const [begun, { kind }] = [performance.now(), trial];
		const [body, isCommand] = [trial[kind], kind === "command"];
		// If the outcome of the same command is unknown, reuse its serial, so that the command runs only once.
		const isRetry = isCommand && trial.open?.body === body;
		const attempt = isRetry ? trial.open : { body, number: (serial += 1) };
		const headers = isCommand ? { "Idempotency-Key": `${sender}:${attempt.number}` } : {};
		change({ answer: note("Sending …") });
		let isOpen = false;
		try {
			const answer = await ask(`v1/agents/${id}/${kind}`, { method: "POST", body, headers });
			const took = `Answered after ${(performance.now() - begun).toFixed(1)} ms`;
			const verdict = answer.refused ? sign("warning", `${took}, with a refusal`) : sign("ok", took);
			change({ answer: [h("p", verdict), h("pre", { tabindex: 0 }, pretty(isCommand ? answer.reply : answer.answer))] });
		} catch ({ status, message }) {
			// Even if a retry is refused, the first attempt may have run.
			isOpen = isCommand && status !== 409 && (isRetry || [0, 502, 504].includes(status));
			const hint = isOpen && ". The command may have run. You can safely resend it unchanged.";
			change({ answer: h("p", sign("critical", message), hint) });
		}
		if (isCommand) trial.open = isOpen && attempt;
		state.look();
	});
	const sample = (name) => button(name, () => {
		change({ sample: SAMPLES[name](agent, kind, trial[kind]) });
		copy(trial.sample);
	});
	const choice = (name) => {
		const onchange = () => change({ kind: name });
		return h("label", h("input", { type: "radio", name: "kind", checked: name === kind, onchange }), ` ${name} `);
	};
	const oninput = (event) => change({ [kind]: event.target.value });
	const methods = methodsOf(agent[1]).filter((method) => kinds.includes(method.kind));
	const picked = methodOf(methods, trial[kind]);
	const offer = (method) => button(method.name, () => {
		change({ kind: method.kind, [method.kind]: pretty(method.body) });
	}, { title: method.description, "aria-pressed": `${method === picked}` });
	const field = { key: kind, value: trial[kind], rows: Math.min(12, Math.max(4, trial[kind].split("\n").length)), oninput };
	return h("form", { onsubmit, key: id }, [
		methods.length > 0 && h("p.row", h("span.note", "Methods"), methods.map(offer)),
		picked && h("p.note.wrapped", picked.description),
		h("p", { key: "kinds" }, kinds.map(choice)),
		h("textarea", { ...field, "aria-label": `The ${kind}, as JSON`, spellcheck: "false" }),
		h("p.row", submitButton(trial, "Send"), h("span.note", "Copy as"), Object.keys(SAMPLES).map(sample)),
		trial.sample && h("pre", { key: "sample", tabindex: 0 }, trial.sample),
		h("div", { key: "answer", role: "status" }, trial.answer),
	]);
}

/** The limits of `queryAll`: rows, characters shown per answer, and columns with numbers. */
const [MAX_ROWS, MAX_CHARS, MAX_COLUMNS] = [5000, 200, 12];

/** The form's last query and its results. */
let search = {};

/** Each number in a value, with its path. */
const numbersIn = (value, at) => isNumber(value)
	? [[at, value]]
	: Object.entries(isNested(value) ? value : {})
		.flatMap(([name, its]) => numbersIn(its, `${at}.${name}`));

/** The form that sends a query to all agents of a type. */
export function queryAll(quota, type) {
	const id = path(quota, type);
	if (search.id !== id) search = { id };
	const own = search;
	const first = example(type, "query") ?? "null";
	const onsubmit = submitOnce(own, async () => {
		const [body, begun] = [own.query ?? first, clock(Date.now())];
		Object.assign(own, { query: body, rows: [], fields: new Set(), status: "Asking …" });
		try {
			let next;
			do {
				const page = await ask(`v1/query_all/${id}${next ? `?cursor=${next}` : ""}`, { method: "POST", body });
				if (own !== search) return;
				for (const { key, answer, message } of page.agents) {
					const found = numbersIn(answer, "#").slice(0, MAX_COLUMNS);
					for (const [field] of found) if (own.fields.size < MAX_COLUMNS) own.fields.add(field);
					const shown = cut(message ?? oneLine(answer), MAX_CHARS);
					own.rows.push({ key, shown, isFailed: !!message, ...Object.fromEntries(found) });
				}
				({ next } = page);
				state.draw();
			} while (next && own.rows.length < MAX_ROWS);
			const all = code(ctl(`query-all ${word(quota)} ${word(type)} ${word(body)}`));
			own.status = next ? ["The list is truncated. Run ", all] : `The agents were read at different moments, from ${begun} on.`;
		} catch ({ message }) {
			own.status = sign("critical", message);
		}
		state.draw();
	});
	const { query = first, rows, fields = [], status } = search;
	const columns = [
		textColumn("key", ({ key }) => link(key, "agents", quota, type, key)),
		...[...fields].map((at) => number(at.slice(2) || "number", count, at)),
		textColumn("answer", ({ shown, isFailed }) => (isFailed ? sign("critical", shown) : shown), "shown"),
	];
	const oninput = (event) => (search.query = event.target.value);
	const field = { "aria-label": "The query, as JSON", value: query, spellcheck: "false", oninput };
	return [
		h("form.row", { onsubmit }, h("input", field), submitButton(own, "Ask")),
		h("p.note", { role: "status" }, status),
		rows && table("Answers", columns, rows, undefined, ({ key }) => key),
	];
}

const here = () => new URL("..", import.meta.url).href.slice(0, -1);
const quoted = (agent) => agent.map((name) => JSON.stringify(name)).join(", ");
const called = (agent, kind, text) => `cluster.agent(${quoted(agent)}).${kind}(${text})`;

/** Code samples for the form's request. They omit the token. */
const SAMPLES = {
	curl: (agent, kind, text) => {
		const proof = token() && '-H "Authorization: Bearer $TOKEN" ';
		return `curl ${proof}-d ${word(text)} ${word(`${here()}/v1/agents/${path(...agent)}/${kind}`)}`;
	},
	Python: (agent, kind, text) => `from dist_agent import Client

with Client(["${here()}"]${token() && ", token=TOKEN"}) as cluster:
    print(${called(agent, kind, python(text))})`,
	TypeScript: (agent, kind, text) => `import { Client } from "dist-agent";

const cluster = new Client(["${here()}"]${token() && ", { token }"});
console.log(await ${called(agent, kind, typescript(text))});`,
};
