/** Parses the events of a watch of the keys with a prefix. */

import { Events } from "./requests.js";

/**
 * One event of a watch of keys. `put` means that the key exists, or has a new value. `removed` means that the key was
 * deleted, or has expired. `ready` comes once, after the keys that existed when the watch began.
 */
export type KeyChange =
  | { readonly kind: "put"; readonly key: string; readonly etag: string }
  | { readonly kind: "removed"; readonly key: string }
  | { readonly kind: "ready" };

/** Each stream begins with all keys, so after a reconnect this parser returns only the differences. */
export class KeyChanges extends Events<KeyChange> {
  readonly #etags = new Map<string, string>();
  /** The known keys that the current stream has not reported yet. */
  #unconfirmed = new Set<string>();
  #wasReady = false;

  override connect(): void {
    super.connect();
    this.#unconfirmed = new Set(this.#etags.keys());
  }

  protected items(data: string, kind: string): KeyChange[] {
    if (kind === "put") {
      const [key, etag] = [field(data, "key"), field(data, "etag")];
      const before = this.#etags.get(key);
      this.#etags.set(key, etag);
      this.#unconfirmed.delete(key);
      return before === etag ? [] : [{ kind, key, etag }];
    }
    if (kind === "removed") return [this.#remove(field(data, "key"))];
    // Skip the kinds of events that newer nodes may add.
    if (kind !== "ready") return [];
    const changes = Array.from(this.#unconfirmed, (key) => this.#remove(key));
    if (!this.#wasReady) changes.push({ kind });
    this.#wasReady = true;
    return changes;
  }

  #remove(key: string): KeyChange {
    this.#etags.delete(key);
    this.#unconfirmed.delete(key);
    return { kind: "removed", key };
  }
}

function field(data: string, name: string): string {
  const found = (JSON.parse(data) as Record<string, unknown>)[name];
  if (typeof found !== "string") throw new TypeError(`the event has no ${name}`);
  return found;
}
