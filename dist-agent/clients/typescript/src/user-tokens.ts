/** Signs tokens for end users: JSON Web Tokens with the algorithm HS256. */

import { typeOf } from "./json.js";
import { DAY, milliseconds } from "./requests.js";

/** The limits that nodes apply. */
const MIN_SECRET_BYTES = 32;
const MAX_SUBJECT_BYTES = 256;
const MAX_TOKEN_BYTES = 8 << 10;

const DEFAULT_LIFETIME = 600_000;

/**
 * The rights of an end user for the agent with this `key`, or for all agents whose keys start with `prefix`. End a
 * prefix with a separator, because `"ann"` also matches `"anna"`.
 */
export type Grant = {
  readonly quota: string;
  readonly module: string;
  /** The names of the allowed commands. Defaults to none. */
  readonly commands?: readonly string[] | undefined;
  /** The names of the allowed queries. Defaults to none. */
  readonly queries?: readonly string[] | undefined;
  /** Whether the user may watch the allowed queries. Defaults to false. */
  readonly watch?: boolean | undefined;
  /** Whether the user may also read all messages of the agent, and the streams of its tasks. Defaults to false. */
  readonly listen?: boolean | undefined;
} & ({ readonly key: string; readonly prefix?: undefined } | { readonly prefix: string; readonly key?: undefined });

/** Returns a token for an end user. Call this on your server only, because anybody with the secret can sign. */
export async function signToken(options: {
  /** The `name` of a `[[signer]]` in the nodes' file of tokens. */
  readonly signer: string;
  /** The `secret` of that signer. */
  readonly secret: string;
  /** The user's id in your application. */
  readonly subject: string;
  readonly agents: readonly Grant[];
  /** How long the token is valid, in milliseconds: 1 second to 24 hours. Defaults to 10 minutes. */
  readonly expires?: number | undefined;
}): Promise<string> {
  const { signer, subject, agents, expires = DEFAULT_LIFETIME } = options;
  const secret = bytesOf("secret", options.secret, MIN_SECRET_BYTES, Infinity);
  bytesOf("signer", signer, 1, Infinity);
  bytesOf("subject", subject, 1, MAX_SUBJECT_BYTES);
  const exp = Math.floor((Date.now() + milliseconds("expires", expires, 1_000, DAY, "1 second to 24 hours")) / 1_000);
  if (crypto.subtle === undefined) throw new TypeError("this page cannot sign tokens: sign them on your server");
  const encoder = new TextEncoder();
  const parts = [{ alg: "HS256", typ: "JWT", kid: signer }, { sub: subject, exp, agents: agents.map(checkedGrant) }];
  const signed = parts.map((part) => base64url(encoder.encode(JSON.stringify(part)))).join(".");
  const key = await crypto.subtle.importKey("raw", secret, { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
  const token = `${signed}.${base64url(new Uint8Array(await crypto.subtle.sign("HMAC", key, encoder.encode(signed))))}`;
  if (token.length <= MAX_TOKEN_BYTES) return token;
  const advice = "replace many keys with one `prefix`";
  throw new TypeError(`the token has ${token.length} bytes, but may have at most ${MAX_TOKEN_BYTES}: ${advice}`);
}

function checkedGrant(grant: Grant): Grant {
  const { quota, module, key, prefix, commands = [], queries = [], watch = false, listen = false, ...others } = grant;
  const isValid =
    (key === undefined) !== (prefix === undefined) &&
    [[quota, module, key ?? prefix], commands, queries].every(isListOfStrings) &&
    [watch, listen].every((flag) => typeof flag === "boolean") &&
    Object.keys(others).length === 0;
  if (isValid) return grant;
  throw new TypeError(
    `${JSON.stringify(grant)} in \`agents\` must have the strings \`quota\`, \`module\`, and either \`key\` or ` +
      "`prefix`; it may also have the lists of names `commands` and `queries`, and the booleans `watch` and `listen`",
  );
}

function isListOfStrings(list: unknown): boolean {
  return Array.isArray(list) && list.every((item) => typeof item === "string");
}

/** Encodes the option `name` as UTF-8. Errors do not quote its value, which may be secret. */
function bytesOf(name: string, text: unknown, least: number, most: number): Uint8Array<ArrayBuffer> {
  if (typeof text !== "string") throw new TypeError(`\`${name}\` has type ${typeOf(text)}, but must be a string`);
  const bytes = new TextEncoder().encode(text);
  if (bytes.length >= least && bytes.length <= most) return bytes;
  const allowed = most === Infinity ? `at least ${least}` : `${least} to ${most}`;
  throw new TypeError(`\`${name}\` has ${bytes.length} bytes, but must have ${allowed}`);
}

function base64url(bytes: Uint8Array): string {
  const text = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  return text.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}
