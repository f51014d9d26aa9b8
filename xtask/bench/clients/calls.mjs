// Makes concurrent calls with the compiled TypeScript client, and prints the results as one line of JSON. `calls.py`
// describes the arguments and the loads.

import { pathToFileURL } from "node:url";

const QUOTA = "bench";

const [folder, load, countText, secondsText, ...nodes] = process.argv.slice(2);
const { Client } = await import(pathToFileURL(`${folder}/index.js`).href);
const cluster = new Client(nodes);
const numbers = Array.from({ length: Number(countText) }, (_, number) => number);

/**
 * Runs callers that each wait for their replies, and returns the number of calls.
 * @param {number} seconds
 * @returns {Promise<number>}
 */
async function run(seconds) {
  const end = performance.now() + seconds * 1e3;
  let calls = 0;
  await Promise.all(numbers.map(async (number) => {
    const counter = cluster.agent(QUOTA, "counter", `agent-${String(number).padStart(7, "0")}`);
    let exists = false;
    do {
      if (load === "queries" && exists) await counter.query("get", { timeout: 60_000 });
      else await counter.command({ add: 1 }, { timeout: 60_000 });
      exists = true;
      calls += 1;
    } while (performance.now() < end);
  }));
  return calls;
}

/**
 * Measures the CPU time per call, after a warm-up.
 * @param {number} seconds
 * @returns {Promise<{ calls: number, cpu_us: number }>}
 */
async function callers(seconds) {
  await run(seconds / 2);
  const before = process.cpuUsage();
  const calls = await run(seconds);
  const { user, system } = process.cpuUsage(before);
  return { calls, cpu_us: (user + system) / calls };
}

/**
 * Starts all calls at once. A call fails if it throws an error, or if its reply shows that a call ran twice.
 * @returns {Promise<{ seconds: number, failed: number, error: string | null }>}
 */
async function gather() {
  const budget = cluster.budget(QUOTA, "shared");
  await budget.set({ units: { units: numbers.length } });
  /** @type {(number: number) => Promise<unknown>} */
  const call = async (number) => {
    if (load === "budget") return budget.take({ units: 1 });
    const value = await cluster.agent(QUOTA, "counter", `spread-${number}`).command({ add: 1 });
    if (value !== 1) throw new Error(`a new counter has the value ${value}`);
    return value;
  };
  /** @type {string[]} */
  const errors = [];
  const start = performance.now();
  await Promise.all(numbers.map((number) => call(number).catch((error) => errors.push(String(error)))));
  const seconds = (performance.now() - start) / 1e3;
  if (load === "budget" && errors.length === 0) {
    const { used } = (await budget.usage()).units;
    if (used !== numbers.length) throw new Error(`${numbers.length} units were taken, but ${used} are used`);
  }
  return { seconds, failed: errors.length, error: errors[0] ?? null };
}

const isTimed = load === "callers" || load === "queries";
console.log(JSON.stringify(await (isTimed ? callers(Number(secondsText)) : gather())));
