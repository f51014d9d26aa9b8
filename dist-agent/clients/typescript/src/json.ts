/**
 * Reads and writes JSON without silently changing a value. Integers beyond 2^53 - 1 are `bigint`s, and fractions whose
 * digits a `number` would change are read as strings. Writing throws for a value that `JSON.stringify` would drop, or
 * turn into `null` or `{}`. Reading throws for a number that would overflow to infinity.
 *
 * Not every JavaScript engine gives access to the source text of a JSON number. So a `bigint` passes through
 * `JSON.parse` and `JSON.stringify` as a string, marked with a prefix that no other string in the text has.
 */

/** Matches the start of a number with 16 digits. A `number` keeps all digits of a shorter one. */
const LONG_NUMBER = /[\d.]{16}/;

/** Matches an exponent of three or more digits. A short number with a smaller one cannot overflow or underflow. */
const LARGE_EXPONENT = /\d[eE][+-]?\d{3}/;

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
    return digitsOf(found) === digitsOf(String(Number(found))) ? found : `"${found}"`;
  });
  if (marked === text) return rounded;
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
      const loss = lossOf(part, this, name);
      if (loss !== undefined) throw new TypeError(`${placeOf(this, name)} cannot be sent as JSON: ${loss}`);
      return part;
    });
  const text = writeWith("");
  if (text === undefined) throw new TypeError(`${String(value)} cannot be sent as JSON`);
  if (!hasLong) return { text, isExact };
  const start = unusedStart(text);
  const marked = new RegExp(`"${start.written.replaceAll("\\", "\\\\")}(-?\\d+)"`, "g");
  return { text: (writeWith(start.read) ?? "").replaceAll(marked, "$1"), isExact };
}

/** Says why `JSON.stringify` would lose content of `holder[name]`. `part` is that value after its `toJSON`. */
function lossOf(part: unknown, holder: Record<string, unknown>, name: string): string | undefined {
  if (part === null || part === undefined) {
    const given = holder[name];
    if (given !== part) return `this ${typeOf(given)} would become ${part}, so it may be invalid`;
    return part === undefined && Array.isArray(holder) ? "it is undefined: pass a value, or null" : undefined;
  }
  if (typeof part === "function" || typeof part === "symbol") return `it is a ${typeof part}: pass data`;
  if (typeof part === "number") return Number.isFinite(part) ? undefined : `${part} would become null`;
  if (typeof part !== "object" || Array.isArray(part)) return undefined;
  const type = typeOf(part);
  if (type === "Number") return lossOf(Number(part), holder, name);
  if (type === "String" || type === "Boolean") return undefined;
  if (type !== "Object" && Symbol.iterator in part) {
    return `it has type ${type}: pass \`[...value]\`, or \`Object.fromEntries(value)\``;
  }
  if (type !== "Error" && !hasOnlyHiddenContent(part)) return undefined;
  return `it has type ${type}, and its content is not in own fields: pass a plain object, or add \`toJSON\``;
}

/** Whether an object would become `{}`, although it may have private fields, inherited ones, or symbols as keys. */
function hasOnlyHiddenContent(part: object): boolean {
  if (Object.keys(part).length > 0) return false;
  if (Object.getOwnPropertySymbols({ ...part }).length > 0) return true;
  // Stop before `Object.prototype`, which may belong to another window or `vm` context.
  let above = Reflect.getPrototypeOf(part);
  while (above !== null && Reflect.getPrototypeOf(above) !== null) {
    if (Reflect.ownKeys(above).some((key) => key !== "constructor")) return true;
    above = Reflect.getPrototypeOf(above);
  }
  return false;
}

function placeOf(holder: object, name: string): string {
  if (Array.isArray(holder)) return `the item at index ${name}`;
  return name === "" ? "the value" : `the field ${JSON.stringify(name)}`;
}

/** Returns the name of a value's type, such as `Null`, `Blob` or `Uint8Array`. */
export function typeOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

/** Returns the significant digits of a number. */
function digitsOf(text: string): string {
  return text.replace(/[eE].*|\D/g, "").replace(/^0+|0+$/g, "");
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
