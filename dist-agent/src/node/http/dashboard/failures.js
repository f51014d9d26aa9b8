/** The recent failures of agents' code, by cause. */

import { h } from "./dom.js";
import { plural } from "./numbers.js";
import { card, known, link, note, without } from "./parts.js";
import { may, path, since, state } from "./state.js";

function agentLink(id) {
	const [quota, module, ...key] = id.split("/");
	return [" ", link(id, "agents", quota, module, key.join("/"))];
}

const cause = ({ id, kind, method, message, traceback, count, first, last, agents, nodes }) => h("li", { key: id }, h("details", [
	h("summary", h("b", kind, method && ` ${method}`), h("span.note", ` ${plural(count, "time")}, last ${since(last)} ago`), h("p", message)),
	note(`First ${since(first)} ago, on ${nodes.join(", ")}. Latest agents:`, agents.map(agentLink)),
	h("pre", { tabindex: 0 }, traceback ?? message),
]));

const causes = ({ failures: all, missing }) => [
	all.length ? h("ul.failures", all.map(cause)) : note("None in the last hour", missing.length > 0 && " on the nodes that answer"),
	without(missing),
];

/** The failures of the agent with these names, or of all agents. */
export const failures = (names = []) => card("Failures", "", may("admin")
	? known(names.length ? `v1/agents/${path(...names)}/failures` : "v1/failures", causes)
	: note(`Failures may quote users' data, so they need the role admin. You have the role ${state.me.role}.`));
