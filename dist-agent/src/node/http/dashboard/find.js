/** The view of the search box. It finds a node, a keyspace, a key, a quota, a type or an agent by its name. */

import { h } from "./dom.js";
import { count } from "./numbers.js";
import { card, link, note, sign, to } from "./parts.js";
import { ask, list, path, state } from "./state.js";

/** The limits: addresses that are tried for a key without its quota or type, and how many at a time. */
const [MAX_TRIES, MAX_REQUESTS] = [200, 4];

let search = {};

/** Adds the places that have this name to `own.places`. */
async function look(own, name) {
	const parts = name.split("/");
	const [{ nodes }, { shards }] = await Promise.all(["v1/nodes", "v1/shards"].map(list));
	const key = parts.slice(1).join("/");
	if (nodes.some((node) => node.name === name)) own.places.push(["nodes", name]);
	if (parts[0] !== "agents" && shards.some(({ keyspace }) => keyspace === parts[0])) {
		own.places.push(key ? ["keys", parts[0], key] : ["keyspaces", name]);
	}
	// Reading the quotas needs a majority, and a node must be found without one.
	if (own.places[0]?.[0] === "nodes") return;
	const [{ quotas: all, next }, { modules }] = await Promise.all(["v1/quotas", "v1/modules"].map(list));
	const isQuota = all.includes(parts[0]) || (next && await ask(`v1/quotas/${path(parts[0])}`).catch(() => null));
	if (own.places.length && !isQuota) return;
	const quotas = isQuota ? [parts.shift()] : all;
	const isType = modules.some((module) => module.name === parts[0]);
	const types = isType ? [parts.shift()] : modules.map((module) => module.name);
	const rest = parts.join("/");
	if (isQuota && (isType || !rest)) {
		own.places.push(["agents", ...[quotas[0], isType && types[0], rest].filter(Boolean)]);
		return;
	}
	const addresses = quotas.flatMap((quota) => types.map((type) => [quota, type, rest].filter(Boolean)));
	own.isCut = addresses.splice(MAX_TRIES).length > 0;
	await Promise.all(Array.from({ length: MAX_REQUESTS }, async () => {
		while (addresses.length && own.options === state.options) {
			const names = addresses.shift();
			if (!rest || (await ask(`v1/agents/${path(...names)}?max_state_bytes=0`)).active) own.places.push(["agents", ...names]);
		}
	}));
}

async function begin(name) {
	const own = (search = { options: state.options, places: [], error: "", isDone: false, isCut: false });
	await look(own, name).catch(({ message }) => (own.error = message));
	own.isDone = true;
	const isClear = own.places.length === 1 && !own.error && !own.isCut;
	if (isClear && own.options === state.options) location.replace(to(...own.places[0]));
	else state.draw();
}

export function find(name) {
	if (search.options !== state.options) void begin(name);
	const { places, error, isDone, isCut } = search;
	const row = ([kind, ...names]) => h("li", link(names.join("/"), kind, ...names), h("span.note", `in ${kind}`));
	return card("Found", "", [
		h("ul.events", places.map(row)),
		h("p", { role: "status" }, error ? sign("unknown", `The search failed: ${error}`) : isDone
			? !places.length && !isCut && "No node, keyspace, quota, type or agent has this name."
			: "Searching …"),
		isDone && note(isCut && `Only the first ${count(MAX_TRIES)} quotas and types were tried. `,
			"The full name of an agent is QUOTA/TYPE/KEY, and that of a key is KEYSPACE/KEY."),
	]);
}
