/**
 * Reads and writes JSON without silently changing numbers. Integers beyond 2^53 - 1 are `bigint`s, because a `number`
 * would round them. Writing throws for a value that `JSON.stringify` would turn into `null`, such as `NaN`. Reading
 * throws for a number that would overflow to infinity.
 *
 * Not every JavaScript engine gives access to the source text of a JSON number. So a `bigint` passes through
 * `JSON.parse` and `JSON.stringify` as a string, marked with a prefix that no other string in the text has.
 */

/** Matches 16 consecutive digits. A `number` represents every integer with fewer digits exactly. */
const LONG_NUMBER = /\d{16}/;

/** Matches a positive exponent of three or more digits. A short number with a smaller exponent cannot overflow. */
const LARGE_EXPONENT = /\d[eE]\+?\d{3}/;

/** Matches quotes, escape sequences and numbers. These tokens suffice to distinguish numbers from digits in strings. */
const QUOTE_ESCAPE_OR_NUMBER = /"|\\.|-?\d[\d.eE+-]*/g;

/** Matches the tokens that suffice to find the start and the end of an object. */
const QUOTE_ESCAPE_OR_BRACE = /["{}]|\\./g;

/** Parses JSON. If a number overflows to infinity, throws a `RangeError` that quotes the number. */
export function parse(text: string): unknown {
  // Parse the text as it is first. This throws if the text is not valid JSON.
  const rounded: unknown = JSON.parse(text);
  if (!LONG_NUMBER.test(text) && !LARGE_EXPONENT.test(text)) return rounded;
  const start = unusedStart(text);
  let isInString = false;
  const marked = text.replace(QUOTE_ESCAPE_OR_NUMBER, (found) => {
    if (found === '"') isInString = !isInString;
    if (isInString || found === '"') return found;
    if (isRounded(found)) return `"${start.written}${found}"`;
    if (!Number.isFinite(Number(found))) throw new RangeError(`the number ${found} overflows to infinity`);
    return found;
  });
  return JSON.parse(marked, (_, value: unknown) =>
    typeof value === "string" && value.startsWith(start.read) ? BigInt(value.slice(start.read.length)) : value,
  );
}

/** Takes valid JSON of the form `{"name": [{…}, {…}]}`, and returns the text of each object in the list. */
export function objectsInList(text: string): string[] {
  const found: string[] = [];
  let [depth, start, isInString] = [0, 0, false];
  for (const { 0: token, index } of text.matchAll(QUOTE_ESCAPE_OR_BRACE)) {
    if (token === '"') isInString = !isInString;
    if (isInString) continue;
    if (token === "{" && ++depth === 2) start = index;
    if (token === "}" && depth-- === 2) found.push(text.slice(start, index + 1));
  }
  return found;
}

/** Serializes a value as JSON. Throws a `TypeError` if JSON cannot represent the value. */
export function write(value: unknown): string {
  return writeExact(value).text;
}

/**
 * Like `write`, but also returns `isExact`: whether the value contains a `bigint` beyond 64 bits. The node cannot see
 * this in the text, because JavaScript writes a large `number` like an integer, too.
 */
export function writeExact(value: unknown): { readonly text: string; readonly isExact: boolean } {
  let [hasLong, isExact] = [false, false];
  const writeWith = (start: string): string | undefined =>
    JSON.stringify(value, function (this: Record<string, unknown>, name, part: unknown) {
      if (typeof part === "bigint") {
        hasLong = true;
        isExact ||= BigInt.asUintN(64, part) !== part && BigInt.asIntN(64, part) !== part;
        return `${start}${part}`;
      }
      const isLost = typeof part === "number" ? !Number.isFinite(part) : part === null && this[name] instanceof Date;
      if (isLost) throw new TypeError(`${String(this[name])} cannot be sent as JSON, because it would become null`);
      return part;
    });
  const text = writeWith("");
  // `JSON.stringify` returns `undefined` for a value that JSON cannot represent, such as a function.
  if (text === undefined) throw new TypeError(`${String(value)} cannot be sent as JSON`);
  if (!hasLong) return { text, isExact };
  const start = unusedStart(text);
  const marked = new RegExp(`"${start.written.replaceAll("\\", "\\\\")}(-?\\d+)"`, "g");
  return { text: (writeWith(start.read) ?? "").replaceAll(marked, "$1"), isExact };
}

function isRounded(found: string): boolean {
  return /^-?\d+$/.test(found) && !Number.isSafeInteger(Number(found));
}

/**
 * Returns a run of U+0000 characters that occurs in no string of this JSON text. `read` is the run itself, and
 * `written` is its escaped form. A plain text search is enough, because JSON has only one way to write U+0000.
 */
function unusedStart(text: string): { readonly read: string; readonly written: string } {
  let count = 1;
  while (text.includes("\\u0000".repeat(count))) count *= 2;
  return { read: "\0".repeat(count), written: "\\u0000".repeat(count) };
}
