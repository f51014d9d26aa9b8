/** Three fake nodes on loopback that send scripted responses, in the format of `answers` in `cases.json`. */

import { createServer, type IncomingHttpHeaders, type Server, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import type { TestContext } from "node:test";

import { Client } from "../src/index.js";
import { write } from "../src/json.js";

export type Answer =
  // A function computes the response from the request.
  | ((asked: Asked) => Answer | Promise<Answer>)
  | "break"
  | "hang"
  | readonly [status: number, code: string | null, retryAfter?: number]
  | { readonly events: readonly unknown[] }
  | { readonly stream: string; readonly stays_open?: boolean }
  // A 204 with these headers.
  | { readonly noContent: Readonly<Record<string, string>> }
  | { readonly bytes?: string; readonly httpStatus?: number; readonly etag?: string; readonly reply?: unknown };

export interface Asked {
  readonly server: number;
  readonly at: number;
  readonly headers: IncomingHttpHeaders;
  readonly body: string;
  /** The method and the path, such as `GET /v1/kv/orders`. */
  readonly target: string;
  /** Resolves when the response has ended, or when the client has closed the connection. */
  readonly closed: Promise<unknown>;
}

/** Three servers that share one list of responses. Each incoming request gets the next response in the list. */
export class Servers {
  readonly asked: Asked[] = [];
  readonly addresses: string[] = [];
  readonly #servers: Server[] = [];

  static async start(answers: readonly Answer[], down: readonly number[] = []): Promise<Servers> {
    const servers = new Servers();
    for (const number of [0, 1, 2]) {
      const server = createServer((request, response) => {
        let body = "";
        request.setEncoding("utf8").on("data", (part: string) => (body += part));
        request.on("end", () => {
          const { headers, method, url } = request;
          const target = `${method} ${url}`;
          const closed = new Promise((resolve) => response.on("close", resolve));
          const asked = { server: number, at: performance.now(), headers, body, target, closed };
          servers.asked.push(asked);
          give(response, answers[servers.asked.length - 1] ?? [400, "one_too_many"], asked);
        });
      });
      await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
      servers.addresses.push(`http://127.0.0.1:${(server.address() as AddressInfo).port}`);
      if (down.includes(number)) await new Promise((resolve) => server.close(resolve));
      else servers.#servers.push(server);
    }
    return servers;
  }

  stop(): void {
    for (const server of this.#servers) {
      server.close();
      server.closeAllConnections();
    }
  }
}

/** The responses that make a write to a single node fail immediately with `UnknownOutcome`. */
export const UNKNOWN: readonly Answer[] = ["break", [429, "overloaded", 60_000]];

/** Starts servers for one test. Returns a client of the first server, and the list of the requests that arrive. */
export async function connect(context: TestContext, answers: readonly Answer[]): Promise<[Client, Asked[]]> {
  const servers = await Servers.start(answers, [1, 2]);
  context.after(() => servers.stop());
  return [new Client(servers.addresses.slice(0, 1)), servers.asked];
}

/** Returns the error of a call, which must fail with an error of this class. */
export async function failure<E>(call: Promise<unknown>, kind: new (...given: never[]) => E): Promise<E> {
  const error = await call.then(
    () => new Error("the call succeeded"),
    (thrown: unknown) => thrown,
  );
  if (error instanceof kind) return error;
  throw error;
}

function give(response: ServerResponse, answer: Answer, asked: Asked): void {
  if (answer === "hang") return;
  if (typeof answer === "function") {
    void Promise.resolve(answer(asked)).then((computed) => give(response, computed, asked));
  } else if (answer === "break") {
    response.destroy();
  } else if (Array.isArray(answer)) {
    const [status, code, retryAfter] = answer as readonly [number, string | null, number?];
    const error = { error: code, message: "as the case says", retry_after_ms: retryAfter };
    response.writeHead(status).end(code === null ? "<html>" : JSON.stringify(error));
  } else if ("noContent" in answer) {
    response.writeHead(204, answer.noContent).end();
  } else if ("stream" in answer) {
    response.writeHead(200, { "Content-Type": "text/event-stream" }).write(answer.stream);
    if (answer.stays_open !== true) response.end();
  } else if ("events" in answer) {
    response.writeHead(200, { "Content-Type": "text/event-stream" });
    const events = answer.events.map((event) => `:\n\nevent: agent\nid: 1\ndata: ${write(event)}\n\n`);
    response.end(events.join(""));
  } else {
    const { bytes, httpStatus = 200, etag } = answer as { bytes?: string; httpStatus?: number; etag?: string };
    const headers = etag === undefined ? {} : { ETag: etag };
    // A node confirms a write with 204 and the new ETag.
    if (etag !== undefined && bytes === undefined) response.writeHead(204, headers).end();
    else response.writeHead(httpStatus, headers).end(bytes ?? write(answer));
  }
}
