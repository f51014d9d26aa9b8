/** Turns an attempt into an HTTP request, and an HTTP response into a node's answer. */

import type { Answer, Send } from "./core.js";
import type { Incoming, Outgoing } from "./dispatching.js";
import type { Sending } from "./sender.js";

/** Returns the request of one attempt. */
export function outgoing({ request, serial, kept }: Sending<unknown>, send: Send, token: string | undefined): Outgoing {
  const headers = {
    "X-Timeout-Ms": String(send.nodeTimeout),
    // Disable compression, because a compressing proxy would change the ETags of values. Browsers drop this header.
    "Accept-Encoding": "identity",
    ...(token === undefined ? {} : { Authorization: `Bearer ${token}` }),
    ...request.headers,
    ...(request.key === undefined ? {} : { "Idempotency-Key": request.key }),
    ...(request.keep === undefined ? {} : { "Idempotency-Keep-Ms": String(request.keep) }),
    ...(serial === undefined ? {} : { "Idempotency-Key": serial.key, "Idempotency-Keep-Ms": String(Math.ceil(kept)) }),
  };
  return { method: request.method, headers, body: request.body ?? null };
}

/** Reads the whole body of a response. */
export async function read(response: Response): Promise<Incoming> {
  return { status: response.status, headers: response.headers, body: new Uint8Array(await response.arrayBuffer()) };
}

/** Keeps the parts of a response that the client needs. */
export function answerOf({ status, headers, body }: Incoming): Answer {
  const [leader, etag] = [headers.get("x-leader") ?? undefined, headers.get("etag") ?? null];
  return { status, body, leader, etag };
}
