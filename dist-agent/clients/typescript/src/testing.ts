/**
 * Runs a real node for your tests. The package `dist-agent-node` has the node's program. This module needs Node.js, so
 * it is the separate export `dist-agent/testing`, and no other module imports it.
 *
 * The node runs under `dist-agent dev`, whose input is a pipe from this process. If this process ends or is killed, the
 * pipe closes. `dev` then stops the node and deletes its data.
 */

/// <reference types="node" />

import { spawn } from "node:child_process";
import { createRequire } from "node:module";
import { Socket } from "node:net";
import { join } from "node:path";

/** The lines that `dev` prints when the node is ready. */
const READY = /^ {2}n1 {2}(http:\/\/\S+)\/\ndata and logs: (.+)\n/m;

/** The options of `startNode`. */
export interface NodeOptions {
  /** The path of a file with clients and signers, as for `--tokens`. */
  tokens?: string | undefined;
  /** Further flags of `dist-agent node`, such as `["--tick-interval", "50ms"]`. */
  flags?: readonly string[] | undefined;
  /** The path of the node's program. The default is `DIST_AGENT_PROGRAM`, then the program of `dist-agent-node`. */
  program?: string | undefined;
}

/** A node that `startNode` has started. It does not keep this process alive. */
export interface RunningNode {
  /** The address to pass to a client, such as `http://127.0.0.1:40123`. */
  readonly url: string;
  /** The path of the node's log file. It is deleted when the node stops. */
  readonly log: string;
  /** Stops the node, and deletes its data. You can call this function more than once. */
  readonly stop: () => Promise<void>;
}

/**
 * Starts a new cluster of one node on a free port. The quota `default` exists. Rejects with the end of the node's log
 * if the node exits, or is not ready within a minute.
 */
export async function startNode(options: NodeOptions = {}): Promise<RunningNode> {
  const program = options.program || process.env["DIST_AGENT_PROGRAM"] || packagedProgram();
  const tokens = options.tokens === undefined ? [] : ["--tokens", options.tokens];
  const words = ["dev", "--nodes", "1", "--base-port", "0", ...tokens, "--"].concat(options.flags ?? []);
  // In its own session, `dev` can clean up even if the whole process group of the tests is killed.
  const dev = spawn(program, words, { detached: true });
  const exited = new Promise((resolve) => dev.once("exit", resolve));
  const [, url = "", folder = ""] = await new Promise<RegExpExecArray>((resolve, reject) => {
    let output = "";
    const read = (text: string): void => {
      output += text;
      const ready = READY.exec(output);
      if (ready !== null) resolve(ready);
    };
    dev.on("error", (cause) => reject(new Error(`cannot run the node's program: ${cause.message}`, { cause })));
    dev.on("close", (code, signal) => {
      reject(new Error(`the node did not start (${signal ?? `exit code ${code}`}):\n${output}`));
    });
    for (const stream of [dev.stdout, dev.stderr]) stream.setEncoding("utf8").on("data", read);
  });
  dev.unref();
  for (const pipe of dev.stdio) if (pipe instanceof Socket) pipe.unref();
  const stop = async (): Promise<void> => {
    dev.ref();
    dev.stdin.destroy();
    await exited;
  };
  return { url, log: join(folder, "n1.log"), stop };
}

function packagedProgram(): string {
  let launcher: { programPath(): string };
  try {
    launcher = createRequire(import.meta.url)("dist-agent-node") as typeof launcher;
  } catch (cause) {
    const remedy = "install the package dist-agent-node, or set DIST_AGENT_PROGRAM to the program's path";
    throw new Error(`the node's program is not installed: ${remedy}`, { cause });
  }
  return launcher.programPath();
}
