/** The iterator that `Agent.listen` returns. */

import type { CallOptions } from "./errors.js";
import type { Ready, Received } from "./requests.js";
import { onAbort } from "./timers.js";

/** The options of `Agent.listen`. */
export interface ListenOptions extends CallOptions {
  /**
   * The position after which the listener begins: the `position` of an earlier item, or `START` for the oldest message
   * that the agent keeps. If the agent has already dropped older messages, `START` first yields an item with `missed`
   * set. By default, and with `null`, you get only new messages.
   */
  readonly after?: string | null | undefined;
}

type MessageStream<Message> = AsyncGenerator<Ready | Received<Message>, void, undefined>;

/** An async iterator over an agent's messages. To close its connection, leave the `for await` loop or call `close`. */
export class Listener<Message> implements AsyncIterableIterator<Received<Message>> {
  readonly #stop = new AbortController();
  readonly #events: MessageStream<Message>;
  readonly #forget: () => void;
  #position = "";
  #isClosed = false;

  private constructor(connect: (signal: AbortSignal) => MessageStream<Message>, caller: AbortSignal | undefined) {
    this.#events = connect(this.#stop.signal);
    this.#forget = onAbort(caller, () => this.#stop.abort(caller?.reason));
  }

  /** @internal */
  static async begin<Message>(
    connect: (signal: AbortSignal) => MessageStream<Message>,
    caller: AbortSignal | undefined,
  ): Promise<Listener<Message>> {
    caller?.throwIfAborted();
    const listener = new Listener(connect, caller);
    await listener.#nextEvent();
    return listener;
  }

  /**
   * The position after the last item that you have received. Before the first item, it is the position at which the
   * listener has begun. Pass it to `listen` to continue there, even in another process.
   */
  get position(): string {
    return this.#position;
  }

  /** Waits for the next item. */
  async next(): Promise<IteratorResult<Received<Message>, undefined>> {
    for (;;) {
      const event = await this.#nextEvent();
      if (event === undefined) return { done: true, value: undefined };
      if ("missed" in event) return { done: false, value: event };
    }
  }

  /** Closes the connection, and ends the iteration, even if a loop is waiting for the next item. */
  close(): void {
    this.#isClosed = true;
    this.#forget();
    this.#stop.abort();
  }

  /** Closes the listener. A `for await` loop calls this method when you leave the loop. */
  return(): Promise<IteratorResult<Received<Message>, undefined>> {
    this.close();
    return Promise.resolve({ done: true, value: undefined });
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async #nextEvent(): Promise<Ready | Received<Message> | undefined> {
    try {
      const { done, value } = await this.#events.next();
      // After an abort, the stream may still yield events that it had received before.
      this.#stop.signal.throwIfAborted();
      if (done) return undefined;
      this.#position = value.position;
      return value;
    } catch (error) {
      if (this.#isClosed) return undefined;
      this.close();
      throw error;
    }
  }
}
