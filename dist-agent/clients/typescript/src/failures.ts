/** Determines whether a failed request may have reached its node. */

import type { Lost } from "./core.js";
import type { AttemptTimer } from "./timers.js";

/** Classifies an error from `fetch`. */
export function lost(error: unknown, attempt: Pick<AttemptTimer, "hasBegun" | "mayBeResent">): Lost {
  const { cause } = (error ?? {}) as { cause?: Failure };
  const failure = (cause ?? error ?? {}) as Failure;
  const reason = cause?.message || cause?.code || String(error);
  const isPermanent = UNTRUSTED.test(failure.code ?? "") || UNTRUSTED_IN_DENO.test(failure.message);
  const isBeforeSending = isPermanent || isUnsent(failure);
  return { reason, wasSent: attempt.hasBegun && (attempt.mayBeResent || !isBeforeSending), isPermanent };
}

/** The details of a failure. Node.js has them in an error's `cause`, and Bun in the error. Browsers have none. */
interface Failure {
  readonly message: string;
  readonly code?: string;
  readonly syscall?: string;
  /** One failure for each address of the host. */
  readonly errors?: readonly Failure[];
}

/** Matches the error codes for an untrusted certificate. These errors occur before the request is sent. */
const UNTRUSTED = /^(CERT|DEPTH|SELF|UNABLE|ERR_TLS_CERT)/;

/** Match the messages of Deno for failures while connecting. Its errors have no codes. */
const CONNECTING_IN_DENO = /: client error \(Connect\)/;
const UNTRUSTED_IN_DENO = /: client error \(Connect\): invalid peer certificate/;

/** Whether the failure occurred during the DNS lookup or while connecting, and thus before the request was sent. */
function isUnsent({ syscall, code, message, errors }: Failure): boolean {
  if (errors !== undefined) return errors.every(isUnsent);
  if (syscall === "connect" || syscall === "getaddrinfo" || CONNECTING_IN_DENO.test(message)) return true;
  return code === "UND_ERR_CONNECT_TIMEOUT" || code === "ConnectionRefused";
}
