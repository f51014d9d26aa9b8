/** Starts real nodes. `DIST_AGENT_PROGRAM` is the path of the node executable. */

import { spawn, type ChildProcess } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface, type Interface } from "node:readline";
import { fileURLToPath } from "node:url";

export const program = process.env["DIST_AGENT_PROGRAM"] ?? "";
export const skip = program === "" && "DIST_AGENT_PROGRAM is not set";
export const folder = fileURLToPath(new URL("../..", import.meta.url));

/** The token that `nodes.py` sends. */
export const ADMIN = "a-token-for-tests-only";
export const SIGNER = { signer: "web-1", secret: "a sécret that is only used in tests" };

interface Known {
  readonly nodes: readonly string[];
  readonly ca: string;
  readonly token: string;
  readonly certificate: string;
  readonly key: string;
}

/** Runs `nodes.py` from the Python client's tests as a subprocess, and sends commands to it. */
export class Nodes {
  readonly #process: ChildProcess;
  readonly #lines: Interface;

  private constructor(process: ChildProcess, lines: Interface, readonly known: Known) {
    [this.#process, this.#lines] = [process, lines];
  }

  static start(...flags: string[]): Promise<Nodes> {
    return Nodes.of(program, ...flags);
  }

  static async of(executable: string, ...flags: string[]): Promise<Nodes> {
    const script = join(folder, "../python/tests/nodes.py");
    const process = spawn("python3", [script, executable, ...flags], { stdio: ["pipe", "pipe", "inherit"] });
    const lines = createInterface(process.stdout);
    const [line] = (await Promise.race([once(lines, "line"), once(lines, "close")])) as [string?];
    if (line === undefined) throw new Error("nodes.py has exited: see its output above");
    return new Nodes(process, lines, JSON.parse(line) as Known);
  }

  async send(what: string): Promise<void> {
    this.#process.stdin?.write(`${what}\n`);
    await once(this.#lines, "line");
  }

  async stop(): Promise<void> {
    this.#process.stdin?.end();
    await once(this.#process, "exit");
  }
}

/** Writes a temporary file for `--tokens` with `ADMIN`, `SIGNER` and more entries, and returns its path. */
export function tokensFile(more = ""): string {
  const temporary = mkdtempSync(join(tmpdir(), "dist-agent-tokens-"));
  process.on("exit", () => rmSync(temporary, { recursive: true }));
  const client = `name = "tests"\nrole = "admin"\ntoken = "${ADMIN}"`;
  const signer = `name = "${SIGNER.signer}"\nalgorithm = "HS256"\nsecret = "${SIGNER.secret}"\nmodules = ["topic"]`;
  const path = join(temporary, "tokens.toml");
  writeFileSync(path, `[[client]]\n${client}\n[[signer]]\n${signer}\n${more}`, { mode: 0o600 });
  return path;
}
