/** Starts real nodes on the loopback interface, a proxy that serves one under a path prefix, and a load balancer. */

import { spawn, type ChildProcess } from "node:child_process";
import { once } from "node:events";
import { createServer, request, type Server } from "node:http";
import type { AddressInfo } from "node:net";
import { createInterface, type Interface } from "node:readline";
import { fileURLToPath } from "node:url";
import type { Page } from "playwright-core";

export interface Known {
  readonly nodes: readonly string[];
  /** The tokens of an admin and of a reader, if the nodes require tokens. */
  readonly token: string;
  readonly reader: string;
}

/** A cluster that is run by `nodes.py`, the script that the tests of the client libraries also use. */
export class Nodes {
  readonly #process: ChildProcess;
  readonly #lines: Interface;

  private constructor(process: ChildProcess, lines: Interface, readonly known: Known) {
    [this.#process, this.#lines] = [process, lines];
  }

  static async start(program: string, ...flags: string[]): Promise<Nodes> {
    const script = fileURLToPath(new URL("../nodes.py", import.meta.url));
    const process = spawn("python3", [script, program, ...flags], { stdio: ["pipe", "pipe", "inherit"] });
    const lines = createInterface(process.stdout);
    const [line] = (await once(lines, "line")) as [string];
    return new Nodes(process, lines, JSON.parse(line) as Known);
  }

  async tell(what: string): Promise<void> {
    this.#process.stdin?.write(`${what}\n`);
    await once(this.#lines, "line");
  }

  async stop(): Promise<void> {
    this.#process.stdin?.end();
    await once(this.#process, "exit");
  }
}

/** Forwards requests under `/ops/da/` to the node, and answers all other requests with 404. */
export class Proxy {
  /** The paths of the requests that were outside `/ops/da/`. */
  readonly strays: string[] = [];
  /** The number of open streams of messages. */
  streams = 0;
  readonly #server: Server;

  private constructor(node: string) {
    this.#server = createServer((asked, answer) => {
      const path = asked.url ?? "";
      if (!path.startsWith("/ops/da/")) {
        this.strays.push(path);
        answer.writeHead(404).end();
        return;
      }
      const passed = request(node + path.slice("/ops/da".length), { method: asked.method, headers: asked.headers }, (given) => {
        answer.writeHead(given.statusCode ?? 502, given.headers);
        given.pipe(answer);
      });
      passed.on("error", () => answer.destroy());
      if (path.includes("/listen?")) {
        this.streams += 1;
        answer.on("close", () => {
          this.streams -= 1;
          passed.destroy();
        });
      }
      asked.pipe(passed);
    });
  }

  static async start(node: string): Promise<Proxy> {
    const proxy = new Proxy(node);
    await new Promise<void>((resolve) => proxy.#server.listen(0, "127.0.0.1", resolve));
    return proxy;
  }

  get page(): string {
    return `http://127.0.0.1:${(this.#server.address() as AddressInfo).port}/ops/da/`;
  }

  stop(): void {
    this.#server.close();
    this.#server.closeAllConnections();
  }
}

/** A load balancer. It forwards all requests to one node. When a request fails, it answers 502 and takes the next node. */
export class Balancer {
  /** If set, the next answer to a command is not forwarded. The balancer calls this function instead, and then answers 502. */
  insteadOfNextReply: (() => Promise<void>) | undefined;
  /** The index of the node that gets the requests. */
  current: number;
  readonly #server: Server;

  private constructor(nodes: readonly string[], first: number) {
    this.current = first;
    this.#server = createServer((asked, answer) => {
      const node = this.current;
      const fail = (): void => {
        if (answer.destroyed) return;
        if (this.current === node) this.current = (node + 1) % nodes.length;
        if (answer.headersSent) answer.destroy();
        else answer.writeHead(502).end("Bad Gateway");
      };
      const options = { method: asked.method, headers: asked.headers, agent: false };
      const passed = request(`${nodes[node]}${asked.url}`, options, (given) => {
        given.on("error", fail);
        const instead = asked.method === "POST" && given.statusCode === 200 ? this.insteadOfNextReply : undefined;
        if (instead) {
          this.insteadOfNextReply = undefined;
          void instead().then(fail);
          return;
        }
        answer.writeHead(given.statusCode ?? 502, given.headers);
        given.pipe(answer);
      });
      passed.on("error", fail);
      answer.on("close", () => passed.destroy());
      asked.pipe(passed);
    });
  }

  static async start(nodes: readonly string[], first: number): Promise<Balancer> {
    const balancer = new Balancer(nodes, first);
    await new Promise<void>((resolve) => balancer.#server.listen(0, "127.0.0.1", resolve));
    return balancer;
  }

  get address(): string {
    return `http://127.0.0.1:${(this.#server.address() as AddressInfo).port}`;
  }

  stop(): void {
    this.#server.close();
    this.#server.closeAllConnections();
  }
}

/**
 * Goes to a URL, and waits until the page has drawn it. If only the fragment changes, `goto` returns while the previous
 * view is still shown, because the page draws with the first frame after the event `hashchange`.
 */
export async function visit(page: Page, url: string): Promise<void> {
  await page.goto(url);
  await page.evaluate("new Promise((drawn) => requestAnimationFrame(() => requestAnimationFrame(drawn)))");
}
