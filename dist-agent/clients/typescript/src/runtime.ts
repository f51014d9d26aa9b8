/** Deals with the runtimes other than Node.js and browsers: Bun, Deno, and Cloudflare Workers. */

const IS_BUN = "Bun" in globalThis;

const DENO = Reflect.get(globalThis, "Deno") as { createHttpClient?(options: object): { close(): void } } | undefined;

/**
 * Whether the program serves requests, and the runtime drops the timers and the I/O of each one when it ends. A call
 * must then never wait for work that a call of another request has begun.
 */
export const ENDS_WITH_REQUEST = "WebSocketPair" in globalThis || "EdgeRuntime" in globalThis;

/** The first bytes of data that zstd has compressed. */
const ZSTD_START = [0x28, 0xb5, 0x2f, 0xfd];

/** Whether `fetch` sends such a request again on its own if a reused connection breaks. It reports only that repeat. */
export function resends(method: string): boolean {
  return DENO !== undefined || (IS_BUN && method !== "POST");
}

/** Whether `fetch` has undone this `Content-Encoding` of a body. If it cannot, it returns the body without an error. */
export function isDecoded(encoding: string, body: Uint8Array): boolean {
  // Deno decodes nothing for a request that forbids compression.
  if (DENO !== undefined) return false;
  if (ENDS_WITH_REQUEST) return encoding === "gzip" || encoding === "br";
  if (encoding === "zstd") return ZSTD_START.some((byte, at) => body[at] !== byte);
  return ["gzip", "x-gzip", "deflate", "br"].includes(encoding);
}

/** The addresses that have answered since the last loss. All clients share them, as they share the connections. */
const answering = new Set<string>();

/**
 * Chooses between a new and an idle connection for one request. Bun and Deno keep idle connections for minutes, and a
 * NAT or a load balancer that fails over forgets all of them. So after a loss, requests use new connections until their
 * node has answered. Node.js needs none of this, because it closes an idle connection after 4 s.
 */
export class Connection {
  /** Whether the connection is certain to be new. The runtime has then sent the request at most once. */
  readonly isNew: boolean;
  readonly #address: string;

  constructor(address: string) {
    this.#address = address;
    this.isNew = (IS_BUN || DENO?.createHttpClient !== undefined) && !answering.has(address);
  }

  /** Calls `fetch` with the options that this connection needs. */
  async open(fetchWith: (options: object) => Promise<Response>): Promise<Response> {
    const client = this.isNew ? DENO?.createHttpClient?.({}) : undefined;
    try {
      if (!this.isNew) return await fetchWith({});
      const response = await fetchWith(IS_BUN ? { keepalive: false } : { client });
      answering.add(this.#address);
      return response;
    } catch (error) {
      if (!this.isNew) answering.clear();
      throw error;
    } finally {
      client?.close();
    }
  }
}
