/** The states in a list of agents. A list has thousands of rows, so only those on the screen are loaded, once each. */

import { unitsLeft } from "./budget.js";
import { h } from "./dom.js";
import { bytes, cut, plural } from "./numbers.js";
import { button, extra, sign, text } from "./parts.js";
import { ask, path, since, state } from "./state.js";
import { oneLine } from "./values.js";

/** The limits: open requests, bytes per requested state, and characters per shown state. */
const [MAX_REQUESTS, MAX_STATE_BYTES, MAX_CHARS] = [3, 16_384, 300];

/** The cells of each requested row, by the agent's path. */
const previews = new Map();
let requests = 0;

function summary(agent) {
	if (!agent.active) return h("span.note", "ended");
	if (!("state" in agent)) return h("span.note", { title: agent.state_missing }, agent.state_missing);
	const sizes = (agent.collections ?? []).map(({ name, rows }) => `${name}: ${plural(rows, "row")}`);
	const fields = unitsLeft(agent.state) ?? oneLine(agent.state);
	const shown = cut((sizes.length && fields === "{}" ? sizes : [...sizes, fields]).join(" · "), MAX_CHARS);
	return h("span.value", { title: shown }, shown);
}

async function load(id) {
	const preview = {};
	previews.set(id, preview);
	requests += 1;
	try {
		const agent = await ask(`v1/agents/${id}?max_state_bytes=${MAX_STATE_BYTES}`);
		const letters = agent.dead_letters > 0 && [sign("warning", plural(agent.dead_letters, "dead letter")), " "];
		const size = (agent.collections ?? []).reduce((sum, its) => sum + its.bytes, agent.bytes);
		Object.assign(preview, { state: [letters, summary(agent)], size, changed: agent.changed_at });
	} catch (error) {
		Object.assign(preview, { error, state: sign("unknown", `Request failed: ${error.message}`) });
	}
	requests -= 1;
	loadPreviews();
	state.draw();
}

/** Requests the missing states of the rows on the screen. */
export function loadPreviews() {
	for (const cell of document.querySelectorAll(".preview")) {
		const { top, bottom } = cell.getBoundingClientRect();
		if (requests >= MAX_REQUESTS || top > innerHeight) return;
		const id = cell.getAttribute("data-agent");
		if (bottom > 0 && !previews.has(id)) void load(id);
	}
}

/** Makes the page load these previews again. */
export function forgetPreviews(isOutdated = (_preview) => true) {
	for (const [id, preview] of previews) if (isOutdated(preview)) previews.delete(id);
}

export const reloadButton = () => button("Reload", () => {
	forgetPreviews();
	state.look();
});

/** These columns cannot be sorted, because most rows are not loaded. */
export function previewColumns(quota) {
	const id = ({ module, key }) => path(quota, module, key);
	const of = (row) => previews.get(id(row)) ?? {};
	return [
		text("state", (row) => h("div.preview", { "data-agent": id(row) }, of(row).state ?? "…"), ""),
		extra({ head: "size", cell: (row) => bytes(of(row).size) }),
		extra({ head: "changed", cell: (row) => of(row).changed && `${since(of(row).changed)} ago` }),
	];
}
