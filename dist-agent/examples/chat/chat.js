/** The chat page. It listens to the user's `room` and `person` agents, and retries unanswered commands. */

const RETRY_MS = 500;
const REQUEST_TIMEOUT_MS = 10_000;
/** The page removes its oldest lines beyond this number. */
const MAX_SHOWN_LINES = 2_000;
const NAME = /^[\p{L}\p{N}][\p{L}\p{M}\p{N}_.-]{0,31}$/u;

/** @typedef {{ from: string, to?: string, text: string }} Message */

const element = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (document.getElementById(id));
const pause = () => new Promise((resolve) => setTimeout(resolve, RETRY_MS * (0.5 + Math.random())));
/** Returns the agent's key for a name, so that "Ann" and "ann" are the same person. */
const keyOf = (/** @type {string} */ name) => name.trim().toLowerCase().normalize().replaceAll(/\s+/g, "-");
const url = (/** @type {string} */ module, /** @type {string} */ key) => `v1/agents/default/${module}/${encodeURIComponent(key)}`;

/** The URLs of the agents whose streams are not open now. */
const disconnected = new Set();
let unsent = 0;
/** Completes when all earlier commands are answered. A command waits for it, so that your lines keep their order. */
let queue = Promise.resolve();

function showStatus() {
  element("status").textContent = (disconnected.size > 0 ? "Connecting…" : "Connected") + (unsent > 0 ? `, sending ${unsent}` : "");
}

/** Adds a line to the page. `textContent` keeps it from being read as HTML. @param {string} className @param {string} textContent */
function show(className, textContent) {
  const lines = element("lines");
  const isAtEnd = lines.scrollTop + lines.clientHeight >= lines.scrollHeight - 1;
  lines.append(Object.assign(document.createElement("p"), { className, textContent }));
  if (lines.childElementCount > MAX_SHOWN_LINES) lines.firstElementChild?.remove();
  if (isAtEnd) lines.scrollTop = lines.scrollHeight;
}

/** Shows an agent's messages, and continues after the last one whenever the stream breaks. @param {string} agent */
async function listen(agent) {
  disconnected.add(agent);
  showStatus();
  for (let after = "0"; ; await pause()) {
    const events = new EventSource(`${agent}/listen?after=${encodeURIComponent(after)}`);
    for (const type of ["ready", "message", "missed"]) {
      events.addEventListener(type, (event) => {
        after = event.lastEventId;
        const { from, to, text } = /** @type {Message} */ (JSON.parse(event.data));
        if (type === "message") show(to ? "private" : "line", to ? `${from} to ${to}: ${text}` : `${from}: ${text}`);
        if (type === "missed") show("notice", "Some older lines are missing.");
        if (disconnected.delete(agent)) showStatus();
      });
    }
    // An `EventSource` can reconnect automatically, but it gives up forever after an error such as a proxy's 502.
    await new Promise((resolve) => events.addEventListener("error", resolve));
    events.close();
    disconnected.add(agent);
    showStatus();
  }
}

/**
 * Runs a command once: all attempts have the same idempotency key. Returns the reason if the command was refused.
 * @param {string} agent @param {unknown} command @returns {Promise<string | undefined>}
 */
async function run(agent, command) {
  const headers = { "Idempotency-Key": crypto.getRandomValues(new Uint32Array(4)).join("-") };
  for (; ; await pause()) {
    try {
      const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
      const response = await fetch(`${agent}/command`, { method: "POST", headers, body: JSON.stringify(command), signal });
      if (response.status === 429 || response.status > 500) continue;
      const answer = await response.json().catch((/** @type {unknown} */ error) => {
        if (response.ok) throw error;
        return { message: `the server answered ${response.status}` };
      });
      return response.ok ? undefined : (answer.refusal ?? answer.message);
    } catch {
      // No answer has arrived, so the command may or may not have run.
    }
  }
}

/** @param {string} agent @param {unknown} command @param {string} typed */
function send(agent, command, typed) {
  unsent += 1;
  showStatus();
  queue = queue.then(async () => {
    const refusal = await run(agent, command);
    if (refusal) show("notice", `Could not send "${typed}": ${refusal}`);
    unsent -= 1;
    showStatus();
  });
}

/** Whether a name is valid. If it is not, the page shows the reason. @param {string} name */
function checkName(name) {
  if (!NAME.test(name)) show("notice", `"${name}" is not a name: use 1 to 32 letters and digits.`);
  return NAME.test(name);
}

const parameters = new URLSearchParams(location.search);
const [from, room] = [keyOf(parameters.get("name") ?? ""), keyOf(parameters.get("room") || "lobby")];
if (parameters.has("name") && checkName(from) && checkName(room)) {
  document.title = element("title").textContent = `${from} in ${room}`;
  [element("enter").hidden, element("say").hidden] = [true, false];
  element("text").focus();
  send(url("person", from), { enter: {} }, "enter");
  void listen(url("room", room));
  void listen(url("person", from));
  element("say").addEventListener("submit", (event) => {
    event.preventDefault();
    const typed = element("text").value.trim();
    const [, to, text] = /^@(\S*?)[:,]?(?:\s+(.*))?$/s.exec(typed) ?? [];
    if (to === undefined) send(url("room", room), { say: { from, text: typed } }, typed);
    else if (checkName(keyOf(to))) send(url("person", keyOf(to)), { whisper: { from, text: text ?? "" } }, typed);
    else return;
    element("text").value = "";
  });
}
