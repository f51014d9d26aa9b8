/** The dialogs for admins, and the forms that send requests to agents. */

import { fill, h } from "./dom.js";
import { foresee, oneLine, plural, pretty, python, without, word } from "./numbers.js";
import { button, code, copy, link, note, number, sign, table, text as textColumn, told } from "./parts.js";
import { ask, ctl, list, may, path, state, token } from "./state.js";

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById("dialog"));

/** A button for admins that opens a dialog. */
const action = (text, question) =>
	may("admin") && button(text, () => void question().then(confirm, ({ message }) => state.say(message)));

/** The id of the newest dialog. */
let asked = 0;

/** Opens a dialog. `tell(values)` previews the change, and `act(values)` makes it. */
function confirm({ title, verb, fields = [], tell, act }) {
	const values = Object.fromEntries(fields.map(([name, , value = ""]) => [name, `${value}`]));
	const key = (asked += 1);
	let [error, isBusy] = ["", false];
	const onsubmit = async (event) => {
		event.preventDefault();
		[error, isBusy] = ["", true];
		draw();
		try {
			state.say(await act(values));
			if (asked === key) dialog.close();
			state.look();
		} catch (refusal) {
			error = refusal.message;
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
				h("button.act", { disabled: !isReady || isBusy }, verb),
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
		act: () => put("v1/balancing", { paused: !isPaused }).then(() => line),
	}));
}

export function nodeAction({ name, state: its, replicas, leads }, nodes) {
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

export const policyAction = ({ name, policy }, shards) => action("Change", async () => ({
	title: `Shard policy of ${name}`,
	verb: "Change it",
	fields: Object.entries(policy).map(([field, value]) => [field, field, value]),
	tell: (values) => {
		const wanted = numbers(values);
		const changed = Object.keys(values).filter((field) => wanted[field] !== policy[field]);
		const isReady = changed.length > 0 && changed.every((field) => values[field] && wanted[field] >= 0);
		const changes = changed.map((field) => `${field}: ${policy[field]} → ${values[field]}`);
		const lines = isReady ? [changes.join(", "), foresee(wanted, shards)] : ["Change a number to see the effect."];
		return { lines, same: ctl(`keyspace put ${name} ${word(JSON.stringify(wanted))}`), isReady };
	},
	act: (values) => put(`v1/keyspaces/${path(name)}`, numbers(values)).then(() => `${name} has a new policy`),
}));

const put = (what, body) => ask(what, { method: "PUT", body: JSON.stringify(body) });
const numbers = (values) => Object.fromEntries(Object.entries(values).map(([field, value]) => [field, Number(value)]));

/** Changes a quota, or creates one if none is given. */
export const quotaAction = ({ quota = "", limit: old = "", rate_limit: most = "", count = 0 } = {}) =>
	action(quota ? "Change" : "New quota", async () => ({
		title: quota ? `Limits of ${quota}` : "New quota",
		verb: quota ? "Change it" : "Create it",
		fields: [
			...(quota ? [] : [["name", "Name (the first part of an agent's address)"]]),
			["limit", "Maximum agents (empty: unlimited)", old ?? ""],
			["rate", "Rate limit per agent (100,30: a token every 100 ms, bursts of 30)", most ?? ""],
		],
		tell: ({ name = quota, limit, rate }) => ({
			lines: [limit && Number(limit) < count && sign("warning", `Its ${count} agents stay, but new agents are refused.`)],
			same: ctl(`quota put ${word(name)} ${limit || "unlimited"}`) +
				(rate || most ? ` --rate-limit ${word(rate || "unlimited")}` : ""),
			isReady: name && /^\d*$/.test(limit),
		}),
		act: async ({ name = quota, limit, rate }) => {
			const rateLimit = (rate || most) && { rate_limit: rate || null };
			await put(`v1/quotas/${path(name)}`, { limit: limit ? Number(limit) : null, ...rateLimit });
			return `${name} may have ${limit || "any number of"} agents`;
		},
	}));

/** For each change to an effect: its HTTP method, its path, its `ctl` command and flags, and its result. */
const REPAIRS = {
	"Give up": ["POST", "effects/ID/give_up", "effects", "--give-up", "It becomes a dead letter. It may have run."],
	Resend: ["POST", "dead_letters/ID", "dead-letters", "--send --id", "It is sent as a new effect."],
	Drop: ["DELETE", "dead_letters/ID", "dead-letters", "--drop --id", "It is deleted permanently."],
};

export const effectAction = (verb, names, { id, effect, reason }) => action(verb, async () => {
	const [method, route, command, flags, result] = REPAIRS[verb];
	const headers = { "Idempotency-Key": `page-${Math.random()}` };
	return {
		title: `${verb} ${effect}?`,
		verb: `${verb} this effect`,
		tell: () => ({ lines: [reason, result], same: ctl(`${command} ${names.map(word).join(" ")} ${flags} ${id}`) }),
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

/** The command and the query with which a form begins. */
const examples = (type) => ["command", "query"].map((kind, index) =>
	EXAMPLES[type]?.[index] ?? oneLine(methodsOf(type).find((method) => method.kind === kind)?.body ?? [{}, null][index]));

/** The inputs and answers of the form, by agent. */
const trials = new Map();

/** The page's idempotency keys are `sender:serial`. */
const sender = `_page-${crypto.getRandomValues(new Uint32Array(1))[0]}`;
let serial = 0;

/** The form that sends a command or query to an agent. */
export function tryIt(agent) {
	const id = path(...agent);
	const kinds = may("write") ? ["command", "query"] : ["query"];
	const [command, query] = examples(agent[1]);
	const trial = trials.get(id) ?? { kind: kinds[0], command, query, picks: 0 };
	const { kind } = trial;
	const change = (other) => {
		trials.set(id, Object.assign(trial, other));
		state.draw();
	};
	const onsubmit = async (event) => {
		event.preventDefault();
		const begun = performance.now();
		// If the last attempt's outcome is unknown, reuse its serial, so that the command runs only once.
		const number = trial.open ?? (serial += 1);
		const headers = kind === "command" ? { "Idempotency-Key": `${sender}:${number}` } : {};
		change({ answer: note("Sending …") });
		try {
			const answer = await ask(`v1/agents/${id}/${kind}`, { method: "POST", body: trial[kind], headers });
			const took = `Answered after ${(performance.now() - begun).toFixed(1)} ms`;
			const shown = h("pre", { tabindex: 0 }, pretty(Object.values(answer)[0]));
			change({ open: null, answer: [h("p", sign("ok", took)), shown] });
		} catch ({ status, message }) {
			// Even if a retry is refused, the first attempt may have run.
			const isOpen = trial.open || [0, 502, 504].includes(status);
			const open = kind === "command" && status !== 409 && isOpen ? number : null;
			const hint = open && ". The command may have run. You can safely resend it unchanged.";
			change({ open, answer: h("p", sign("critical", message), hint) });
		}
		state.look();
	};
	const sample = (name) => button(name, () => {
		change({ sample: SAMPLES[name](agent, kind, trial[kind]) });
		copy(trial.sample);
	});
	const choice = (name) => {
		const onchange = () => change({ kind: name, open: null });
		return h("label", h("input", { type: "radio", name: "kind", checked: name === kind, onchange }), ` ${name} `);
	};
	const oninput = (event) => change({ [kind]: event.target.value, open: null });
	const methods = methodsOf(agent[1]).filter((method) => kinds.includes(method.kind));
	const picked = methods.find(({ name }) => name === /^[\s{]*"(.*?)"/.exec(trial[kind])?.[1]);
	const offer = (method) => button(method.name, () => {
		change({ kind: method.kind, [method.kind]: pretty(method.body), picks: trial.picks + 1, open: null });
	}, { title: method.description, "aria-pressed": `${method === picked}` });
	// An edited textarea ignores new content, so each pick needs a new element.
	const field = { key: kind + trial.picks, rows: Math.min(12, Math.max(4, trial[kind].split("\n").length)), oninput };
	return h("form", { onsubmit, key: id }, [
		methods.length > 0 && h("p.row", h("span.note", "Methods"), methods.map(offer)),
		picked && note(picked.description),
		h("p", { key: `kinds ${trial.picks}` }, kinds.map(choice)),
		h("textarea", { ...field, "aria-label": `The ${kind}, as JSON`, spellcheck: "false" }, trial[kind]),
		h("p.row", h("button.act", "Send"), h("span.note", "Copy as"), Object.keys(SAMPLES).map(sample)),
		trial.sample && h("pre", { key: "sample", tabindex: 0 }, trial.sample),
		h("div", { key: "answer", role: "status" }, trial.answer),
	]);
}

/** The limits of `queryAll`: rows, characters shown per answer, and columns with numbers. */
const [MAX_ROWS, MAX_CHARS, MAX_COLUMNS] = [5000, 200, 12];

/** The form's last query and its results. */
let search = {};

/** Each number in a value, with its path. */
const numbersIn = (value, at) => ["number", "bigint"].includes(typeof value)
	? [[at, value]]
	: Object.entries(typeof value === "object" ? value ?? {} : {})
		.flatMap(([name, its]) => numbersIn(its, `${at}.${name}`));

/** The form that sends a query to all agents of a type. */
export function queryAll(quota, type) {
	const id = path(quota, type);
	if (search.id !== id) search = { id };
	const [, example] = examples(type);
	const onsubmit = async (event) => {
		event.preventDefault();
		const body = search.query ?? example;
		search = { id, query: body, rows: [], fields: new Set(), status: "Asking …" };
		const own = search;
		try {
			let next;
			do {
				const page = await ask(`v1/query_all/${id}${next ? `?cursor=${next}` : ""}`, { method: "POST", body });
				if (own !== search) return;
				for (const { key, answer, message } of page.agents) {
					const found = numbersIn(answer, "#").slice(0, MAX_COLUMNS);
					for (const [field] of found) if (own.fields.size < MAX_COLUMNS) own.fields.add(field);
					const shown = (message ?? oneLine(answer)).slice(0, MAX_CHARS);
					own.rows.push({ key, shown, isFailed: !!message, ...Object.fromEntries(found) });
				}
				({ next } = page);
				state.draw();
			} while (next && own.rows.length < MAX_ROWS);
			const all = code(ctl(`query-all ${word(quota)} ${word(type)} ${word(body)}`));
			own.status = next ? ["The list is truncated. Run ", all] : "The agents were read at different moments.";
		} catch ({ message }) {
			own.status = sign("critical", message);
		}
		state.draw();
	};
	const { query = example, rows, fields = [], status } = search;
	const columns = [
		textColumn("key", ({ key }) => link(key, "agents", quota, type, key)),
		...[...fields].map((at) => number(at.slice(2) || "number", (its) => its?.toLocaleString("en"), at)),
		textColumn("answer", ({ shown, isFailed }) => (isFailed ? sign("critical", shown) : shown), "shown"),
	];
	const oninput = (event) => (search.query = event.target.value);
	const field = { "aria-label": "The query, as JSON", value: query, spellcheck: "false", oninput };
	return [
		h("form.row", { onsubmit }, h("input", field), h("button.act", "Ask")),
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
console.log(await ${called(agent, kind, text)});`,
};
