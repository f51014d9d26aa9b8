/** An agent's live messages. The stream is read with `fetch`, because an `EventSource` cannot send the token. */

import { h } from "./dom.js";
import { clock, count, cut } from "./numbers.js";
import { button, card, expandable, note, sign, told } from "./parts.js";
import { Refusal, path, request, state } from "./state.js";

/** The limits: kept messages, and kept characters per message. */
const [MAX_MESSAGES, MAX_CHARS] = [200, 10_000];

/** In ms: the longest silence (a node writes every 15 s), and the delay of a redraw. */
const [MAX_SILENCE, REDRAW] = [40_000, 100];

/** The pause before a reconnect, in ms. It doubles with each failure. */
const [MIN_PAUSE, MAX_PAUSE] = [500, 8000];

/** The messages of the open agent, and the position after the last one; null if no such agent is open. */
let feed = null;

/** The open stream: its feed, and its `AbortController`. */
let stream = null;

let redraw = 0;

function drawSoon() {
	redraw ||= setTimeout(() => {
		redraw = 0;
		state.draw();
	}, REDRAW);
}

function receive(its, event) {
	const lines = event.split("\n");
	const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
	const [kind, data] = [field("event"), field("data")];
	its.position = field("id") ?? its.position;
	if (kind === "ready") Object.assign(its, { status: sign("ok", "Live"), pause: MIN_PAUSE });
	else if (data) {
		its.received += 1;
		its.rows.unshift({ key: its.received, time: Date.now(), text: kind === "missed" ? null : cut(data, MAX_CHARS) });
		its.rows.splice(MAX_MESSAGES);
	}
}

/** Reads one connection until it ends. An incomplete last event is dropped, and the next connection repeats it. */
async function read(its, closed) {
	const silence = new AbortController();
	const watch = () => setTimeout(() => silence.abort(), MAX_SILENCE);
	let timer = watch();
	try {
		const signal = AbortSignal.any([closed, silence.signal]);
		const answer = await request(`v1/agents/${its.id}/listen?after=${its.position}`, { signal, cache: "no-store" });
		const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
		for (let rest = ""; ;) {
			const { done, value } = await reader.read();
			if (done || closed.aborted) return;
			clearTimeout(timer);
			timer = watch();
			const events = (rest + value).split("\n\n");
			rest = events.pop();
			for (const event of events) receive(its, event);
			drawSoon();
		}
	} finally {
		clearTimeout(timer);
	}
}

async function listen(its, closed) {
	while (!closed.aborted) {
		const error = await read(its, closed).catch((thrown) => thrown);
		if (closed.aborted) return;
		its.status = sign("warning", error instanceof Refusal ? `Reconnecting: ${error.message}` : "Reconnecting …");
		state.draw();
		await new Promise((resolve) => setTimeout(resolve, its.pause));
		its.pause = Math.min(2 * its.pause, MAX_PAUSE);
	}
}

/**
 * Opens or closes the stream, so that it runs only while the user can see it. All tabs share six connections to a
 * node, so the streams of hidden tabs would soon block the visible tab.
 */
export function updateStream() {
	if (!document.querySelector(".messages")) feed = null;
	const wanted = document.hidden || feed?.isPaused ? null : feed;
	if (stream?.feed === wanted) return;
	stream?.controller.abort();
	if (stream) stream.feed.status = null;
	stream = wanted && { feed: wanted, controller: new AbortController() };
	if (stream) void listen(wanted, stream.controller.signal);
}

const MISSED = "Messages may be missing here, because the agent keeps only its newest ones.";

// Formatting a time is slow, so each row is built once.
const row = (message) => (message.shown ??= h("li", { key: message.key }, [
	h("time", clock(message.time)),
	message.text ? expandable("div", message.text) : sign("warning", MISSED),
]));

export function messages(names) {
	const id = path(...names);
	if (!told(`v1/agents/${id}`)?.allows_listeners) return null;
	if (feed?.id !== id) feed = { id, position: "0", rows: [], received: 0, pause: MIN_PAUSE };
	const { rows, isPaused, received } = feed;
	const status = isPaused ? sign("unknown", "Paused") : feed.status ?? sign("busy", "Connecting …");
	const toggle = button(isPaused ? "Continue" : "Pause", () => {
		feed.isPaused = !isPaused;
		state.draw();
	}, { key: "toggle" });
	const order = received > rows.length ? `The newest ${rows.length} of ${count(received)}` : "Newest first";
	return card("Messages", h("div.row", h("span", { role: "status" }, status), toggle), [
		note(rows.length ? `${order}, with the times at which this page received them` : "No messages yet"),
		h("ol.events.messages", { tabindex: 0, "aria-label": "Messages" }, rows.map(row)),
	]);
}
