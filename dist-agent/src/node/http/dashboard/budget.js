/** A budget's limits as bars, and its open holds. Both come from queries, because the stored state does not refill. */

import { h } from "./dom.js";
import { count, exactSpan } from "./numbers.js";
import { card, extra, known, note, number, pager, sign, table, text, told } from "./parts.js";
import { path, queryPath, state, until } from "./state.js";

/** The open budget: its path, and the cursors that lead to the current page of holds. */
let paging = { at: "", cursors: [] };

/** A program may have its own module `budget`, with other answers. */
const isUsage = (usage) => !!usage && Object.values(usage).every((its) => its?.limit?.units >= 0 && "left" in its);

/** Describes a budget's stored state in a line. Returns null for the states of other modules. */
export function unitsLeft(stored) {
	const usage = stored?.usage_when_last_changed;
	if (!isUsage(usage)) return null;
	const all = Object.entries(usage).map(([name, { left }]) => `${name}: ${count(left)} left`);
	return `${all.join(", ")} (at the last change)`;
}

function limitRow([name, usage]) {
	const total = Number(usage.limit.units) + Number(usage.added);
	// Waived units do not count, so the bar is calculated from `left`, and not from `used`.
	const [taken, held] = [total - Number(usage.left), Number(usage.held)];
	const scale = Math.max(total, taken, 1);
	const parts = { "--used": Math.max(0, taken - held) / scale, "--taken": taken / scale };
	return { ...usage, name, total, parts, share: total ? taken / total : 1 };
}

function bar({ used, held, left, parts }) {
	const label = `${count(used)} used, ${count(held)} held, ${count(left)} left`;
	return h(left > 0 ? "div.usage" : "div.usage.spent", { role: "img", "aria-label": label, title: label, ...parts });
}

function refill({ limit, resets_at_ms: at }) {
	const every = limit.every_ms && `${limit.window ? "every" : "steadily, within"} ${exactSpan(limit.every_ms)}`;
	return [limit.resets ?? every ?? "never", at && h("span.note", `, next in ${until(at)}`)];
}

const plus = (units, kind) => units > 0 && h("span.note", ` + ${count(units)} ${kind}`);

const limits = ({ answer }) => table("Limits", [
	text("limit", ({ name }) => h("span", { title: name }, name), "name"),
	{ head: "usage", by: "share", cell: bar },
	extra(number("used")),
	extra(number("held")),
	number("left", (left) => (left > 0 ? count(left) : sign("critical", count(left)))),
	extra({
		head: "units",
		by: "total",
		cell: ({ limit, added, waived }) => [count(limit.units), plus(added, "added"), plus(waived, "waived")],
	}),
	extra(text("refill", refill, "")),
], Object.entries(answer.usage).map(limitRow));

function holds(names) {
	const at = path(...names);
	if (paging.at !== at) paging = { at, cursors: [] };
	const { cursors } = paging;
	const what = queryPath(names, { holds: { after: cursors.at(-1) ?? null } });
	const next = told(what)?.answer.holds.next;
	const pages = pager(cursors, next, (others) => {
		state.answers.delete(what);
		paging.cursors = others;
		state.look();
		state.draw();
	});
	const units = (hold) => Object.entries(hold.units).map(([name, held]) => `${name}: ${count(held)}`).join(", ");
	const columns = [
		text("hold", ({ hold }) => h("span", { title: hold }, hold)),
		text("units", (hold) => h("div.wrapped", units(hold)), ""),
		number("ends in", until, "ends_at_ms"),
		extra(text("at timeout", null, "at_end")),
	];
	return card("Holds", pages, known(what, ({ answer }) =>
		table("Holds", columns, answer.holds.holds, note("No open holds"), ({ hold }) => hold)));
}

export function budget(names) {
	const what = queryPath(names, "usage");
	const isActive = names[1] === "budget" && told(`v1/agents/${path(...names)}`)?.active;
	if (!isActive || state.errors.get(what)?.status === 400) return null;
	const found = told(what);
	if (found && !isUsage(found.answer?.usage)) return null;
	const legend = h("span.note", "solid: used; hatched: held");
	return h("div.place.budget", { key: "budget" }, card("Limits", legend, known(what, limits)), found && holds(names));
}
