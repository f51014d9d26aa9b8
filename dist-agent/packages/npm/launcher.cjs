#!/usr/bin/env node
/** The command `dist-agent`: runs this platform's program, and passes on its signals and its exit code. */

const { spawn } = require("node:child_process");
const { accessSync, constants } = require("node:fs");
const { signals } = require("node:os").constants;
const { isatty } = require("node:tty");

const { programPath } = require("./index.cjs");

/** The signals that a terminal's keys send to both processes. */
const KEYBOARD_SIGNALS = ["SIGINT", "SIGQUIT"];
const OTHER_SIGNALS = ["SIGTERM", "SIGHUP"];

function fail(error) {
  console.error(`error: ${error.message}`);
  process.exitCode = 1;
}

/** Runs the program as a child, because Node.js before 22.15 cannot replace its own process. */
function runAsChild(program, words) {
  // A second Ctrl-C makes the program skip its graceful stop. So do not repeat a signal that the terminal has sent.
  const hasTerminal = [0, 1, 2].some(isatty);
  for (const signal of [...KEYBOARD_SIGNALS, ...OTHER_SIGNALS]) {
    process.on(signal, () => {
      if (!hasTerminal || OTHER_SIGNALS.includes(signal)) child.kill(signal);
    });
  }
  const child = spawn(program, words, { stdio: "inherit" });
  child.on("error", fail);
  child.on("exit", (code, signal) => {
    // Node.js ignores some signals, such as SIGPIPE. For those, exit with the code that a shell would report.
    process.exitCode = code ?? 128 + signals[signal];
    if (signal !== null) process.removeAllListeners(signal).kill(process.pid, signal);
  });
}

try {
  const [program, words] = [programPath(), process.argv.slice(2)];
  // Check first, because a failed `execve` aborts this process.
  accessSync(program, constants.X_OK);
  if (process.execve) process.execve(program, [program, ...words], process.env);
  else runAsChild(program, words);
} catch (error) {
  fail(error);
}
