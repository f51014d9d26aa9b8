/** The servers around a page in the browser tests: the application's own server, and a proxy in front of a node. */

import { once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import { createServer, request, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { basename, join } from "node:path";
import { buildSync } from "esbuild";

import { signToken } from "../src/index.js";
import { folder, SIGNER } from "./nodes.js";

const MODULES = join(folder, "build/src");

abstract class Server {
  readonly #server = createServer((asked, answer) => void this.serve(asked, answer));

  protected abstract serve(asked: IncomingMessage, answer: ServerResponse): Promise<void> | void;

  async start(): Promise<this> {
    await once(this.#server.listen(0, "127.0.0.1"), "listening");
    return this;
  }

  get port(): number {
    return (this.#server.address() as AddressInfo).port;
  }

  breakConnections(): void {
    this.#server.closeAllConnections();
  }

  stop(): void {
    this.#server.close();
    this.breakConnections();
  }
}

/** Serves the client's modules, tokens, and an empty page. The page `/bundled` imports the client as one file. */
export class Site extends Server {
  /** The user who is logged in. */
  user: string | undefined;
  /** The lifetime of new tokens. */
  expires: number | undefined;
  readonly tokens: string[] = [];

  protected async serve({ url = "" }: IncomingMessage, answer: ServerResponse): Promise<void> {
    const [file, script] = [join(MODULES, basename(url)), { "Content-Type": "text/javascript" }];
    if (url === "/token" && this.user === undefined) {
      answer.writeHead(403).end();
    } else if (url === "/token" && this.user !== undefined) {
      const agents = [{ quota: "default", module: "topic", key: this.user, commands: ["publish"], listen: true }];
      this.tokens.push(await signToken({ ...SIGNER, subject: this.user, agents, expires: this.expires }));
      answer.end(this.tokens.at(-1));
    } else if (url === "/bundle.js") {
      const entryPoints = [join(MODULES, "index.js")];
      const { outputFiles } = buildSync({ entryPoints, bundle: true, minify: true, format: "esm", write: false });
      answer.writeHead(200, script).end(outputFiles[0]?.text);
    } else if (url.endsWith(".js") && existsSync(file)) {
      answer.writeHead(200, script).end(readFileSync(file));
    } else {
      const map = JSON.stringify({ imports: { "dist-agent": url === "/bundled" ? "/bundle.js" : "/index.js" } });
      answer.setHeader("Content-Type", "text/html").end(`<!doctype html><script type="importmap">${map}</script>`);
    }
  }
}

/** Forwards requests to one node. */
export class Proxy extends Server {
  /** The next requests for a stream get a 502, each with one of these sets of headers. */
  readonly failures: Record<string, string>[] = [];
  /** If set, the proxy drops the next reply to a command, calls this function, and then breaks the connection. */
  insteadOfNextReply: (() => void) | undefined;
  /** If set, this token replaces the token of each request. */
  token: string | undefined;
  readonly methods: string[] = [];

  constructor(readonly node: string) {
    super();
  }

  get address(): string {
    return `http://127.0.0.1:${this.port}`;
  }

  protected serve(asked: IncomingMessage, answer: ServerResponse): void {
    const { method = "", headers, url } = asked;
    this.methods.push(method);
    if (method === "GET" && this.failures.length > 0) {
      answer.writeHead(502, this.failures.shift()).end("Bad Gateway");
      return;
    }
    if (this.token !== undefined) headers.authorization = `Bearer ${this.token}`;
    const passed = request(`${this.node}${url}`, { method, headers, agent: false }, (given) => {
      given.on("error", () => answer.destroy());
      if (method === "POST" && given.statusCode === 200 && this.insteadOfNextReply) {
        this.insteadOfNextReply();
        answer.destroy();
        this.insteadOfNextReply = undefined;
      } else {
        given.pipe(answer.writeHead(given.statusCode ?? 502, given.headers));
      }
    });
    passed.on("error", () => answer.destroy());
    answer.on("close", () => passed.destroy());
    asked.pipe(passed);
  }
}
