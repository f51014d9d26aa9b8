/** The progress of indexes. */

import { plural } from "./numbers.js";
import { card, extra, known, link, note, number, sign, table, text, told } from "./parts.js";
import { state } from "./state.js";

/** The modules that have indexes. A user who is limited to quotas may not read them. */
const indexed = (type) => ((!state.me.quotas && told("v1/modules", true)?.modules) || [])
	.filter(({ name, indexes }) => indexes?.length && (!type || name === type));

function status({ ready, on_all_nodes: isEverywhere, unfinished_shards: shards }) {
	if (ready) return sign("ok", "ready");
	if (!isEverywhere) return sign("warning", "not on all nodes yet");
	return sign("busy", shards ? `building, ${plural(shards, "shard")} still to scan` : "building");
}

export const progress = (quota = "", type = "") => indexed(type).length > 0 &&
	card("Indexes", note("agents of all quotas"), known("v1/indexes", ({ indexes }) => table("Indexes", [
		text("index", null, "name"),
		text("type", ({ module }) => (quota ? link(module, "agents", quota, module) : module), "module"),
		text("state", status, "ready"),
		extra(number("indexed")),
		number("missing"),
	], indexes.filter(({ module }) => !type || module === type), undefined, ({ module, name }) => `${module}/${name}`)));
