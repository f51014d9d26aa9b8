/** Turns an attempt into an HTTP request, and an HTTP response into a node's answer. */

import type { Answer, Send } from "./core.js";
import type { Incoming, Outgoing } from "./dispatching.js";
import { MAX_BODY_BYTES, type Request } from "./requests.js";
import { isDecoded } from "./runtime.js";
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
  const body = new Uint8Array(await response.arrayBuffer());
  checkDecoded(response, body);
  return { status: response.status, headers: response.headers, body };
}

/** Throws if a body, or the first chunk of a stream, is still compressed. */
export function checkDecoded({ headers }: Response, body: Uint8Array): void {
  const encoding = encodingsOf(headers).find((one) => body.length > 0 && !isDecoded(one, body));
  if (encoding === undefined) return;
  throw new TypeError(`a proxy has encoded the response as "${encoding}": switch its compression off`);
}

/** Returns the encodings that a proxy has applied to a response. */
export function encodingsOf(headers: Incoming["headers"]): string[] {
  const names = headers.get("content-encoding")?.toLowerCase().match(/[^\s,]+/g) ?? [];
  return names.filter((name) => name !== "identity");
}

/** Whether the response is a stream of server-sent events. */
export function isStream({ status, headers }: Response): boolean {
  return status === 200 && (headers.get("Content-Type") ?? "").startsWith("text/event-stream");
}

/**
 * Returns a node's refusal of a body above its limit. The node may close the connection before it has read such a body.
 * Its own response would then be lost, and the outcome would seem unknown.
 */
export function tooLarge({ body }: Request<unknown>): Answer | undefined {
  // One UTF-16 code unit takes up to three bytes.
  if (body === undefined || 3 * body.length <= MAX_BODY_BYTES) return undefined;
  const { length } = typeof body === "string" ? new TextEncoder().encode(body) : body;
  if (length <= MAX_BODY_BYTES) return undefined;
  const message = `the body has ${length} bytes, and the limit is ${MAX_BODY_BYTES} bytes: send less in one call`;
  return { status: 413, body: new TextEncoder().encode(JSON.stringify({ error: "too_large", message })) };
}

/** Keeps the parts of a response that the client needs. */
export function answerOf({ status, headers, body }: Incoming): Answer {
  const [leader, etag] = [headers.get("x-leader") ?? undefined, headers.get("etag") ?? null];
  return { status, body, leader, etag };
}
