/** Reads the errors of nodes that run an earlier release. */

/** Nodes with data formats up to 5 send no `detail` for an expired token. Nor does a proxy. */
export function guessDetail(status: number, message: string): string | undefined {
  return status === 401 && message.includes("expired") ? "token_expired" : undefined;
}
