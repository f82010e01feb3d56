import type {Call} from "./call";
import {NoriKVError, UnavailableError} from "./errors";
import {decodeEntry, encodeData, encodeRange, type Request, type Response} from "./protocol";
import type {WatchSubscription} from "./subscription";
import {onAbort} from "./timing";
import type {Transport} from "./transport";
import type {Data, KeyRange, WatchEvent, WatchOptions, WatchUpdate} from "./types";

const EVENT_TYPES = {PUT: "put", DELETE: "delete", EXPIRE: "expire"} as const;

/** An update, which may be empty, and the position of the watch after that update. */
interface Progress {
  update: WatchUpdate;
  resumeToken: Buffer | undefined;
  synced: boolean;
}

/**
 * The updates of a key or a range. Create a watch with `Client.watch`.
 *
 * An interrupted watch resumes without skipping or repeating events, however long the outage lasts.
 * If the cluster no longer has the missed events, the next update is a reset. Leaving a `for await`
 * loop closes the watch.
 */
export class Watch implements AsyncIterableIterator<WatchUpdate> {
  // Aborted with the error that iteration throws, or with null if iteration ends normally.
  readonly #ending = new AbortController();
  readonly #call: Call;
  // The request for the next subscription, which always has the latest resume token.
  readonly #request: Request<"Watch"> & {resumeToken?: Buffer};
  #subscription: WatchSubscription | undefined;
  #updates!: AsyncGenerator<WatchUpdate, undefined>;
  #resumeToken: Buffer | undefined;
  // The events that the current subscription has sent since the latest token.
  readonly #sinceToken = new Set<string>();
  // The events that the application has received and this subscription has yet to repeat.
  readonly #repeats = new Set<string>();

  /** @internal */
  static async open(transport: Transport, target: Data | KeyRange,
                    options: WatchOptions): Promise<Watch> {
    options.signal?.throwIfAborted();
    const watch = new Watch(transport, target, options);
    // A resumed watch receives the missed events before `synced`.
    const backlog: Progress[] = [];
    do {
      backlog.push(await watch.#receive());
    } while (!backlog.at(-1)!.synced);
    watch.#call.deadline = Infinity;
    watch.#updates = watch.#iterate(backlog.reverse());
    return watch;
  }

  /** @internal */
  private constructor(transport: Transport, target: Data | KeyRange, options: WatchOptions) {
    const {initialState = true, keysOnly, resumeToken, timeoutMs} = options;
    this.#resumeToken = resumeToken?.length ? Buffer.from(resumeToken) : undefined;
    this.#request = {
      ...typeof target === "string" || ArrayBuffer.isView(target)
        ? {key: encodeData(target)} : {range: encodeRange(target)},
      keysOnly,
      resumeToken: this.#resumeToken,
      sendInitialState: initialState && !this.#resumeToken,
    };
    this.#call = transport.newCall({timeoutMs, signal: this.#ending.signal});
    for (const signal of [options.signal, transport.endpoints.closed]) {
      onAbort(this.#ending.signal, onAbort(signal, reason => this.#ending.abort(reason)));
    }
  }

  /**
   * A token with which a new watch receives all events after the updates returned so far, and
   * possibly some earlier events. It also advances while the iterator waits.
   */
  get resumeToken(): Buffer | undefined {
    return this.#resumeToken;
  }

  next(): Promise<IteratorResult<WatchUpdate, undefined>> {
    return this.#updates.next();
  }

  async return(): Promise<IteratorResult<WatchUpdate, undefined>> {
    this.close();
    return {done: true, value: undefined};
  }

  /** Ends the iteration, even if it is waiting for an update. */
  close(): void {
    this.#ending.abort(null);
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  [Symbol.dispose](): void {
    this.close();
  }

  /** Yields the backlog, whose oldest update is last, and then the later updates. */
  async *#iterate(backlog: Progress[]): AsyncGenerator<WatchUpdate, undefined> {
    try {
      while (true) {
        const {update, resumeToken} = backlog.pop() ?? await this.#receive();
        this.#ending.signal.throwIfAborted();
        this.#resumeToken = resumeToken;
        if (update.reset || update.events.length) {
          yield update;
        }
      }
    } catch (error) {
      if (this.#ending.signal.reason !== null) {
        throw error;
      }
    }
  }

  /** Returns the next update, which may be empty. An error ends the watch. */
  async #receive(): Promise<Progress> {
    try {
      return await this.#call.retry(() => this.#receiveOnce());
    } catch (error) {
      this.#ending.abort(error);
      throw error;
    }
  }

  async #receiveOnce(): Promise<Progress> {
    const subscription =
      this.#subscription ??= this.#call.connection().watch(this.#request, this.#call);
    try {
      return await (this.#request.resumeToken ? this.#readChanges(subscription)
                                              : this.#sync(subscription));
    } catch (error) {
      subscription.close();
      this.#subscription = undefined;
      this.#sinceToken.forEach(id => this.#repeats.add(id));
      this.#sinceToken.clear();
      if (!(error instanceof NoriKVError)) {
        throw error;
      }
      if (error.code === "OUT_OF_RANGE") {
        this.#repeats.clear();
        this.#request.resumeToken = undefined;
        this.#request.sendInitialState = true;
      }
      const resumable = error.code === "OUT_OF_RANGE" || error.code === "RESOURCE_EXHAUSTED";
      throw resumable ? new UnavailableError(error.code, error.message) : error;
    }
  }

  /** Reads a subscription up to `synced`, because the state is inconsistent before that point. */
  async #sync(subscription: WatchSubscription): Promise<Progress> {
    let events: WatchEvent[] = [];
    let response;
    do {
      response = await subscription.receive();
      decodeEvents(response).forEach(event => events.push(event));
    } while (!response.synced);

    const reset = Boolean(this.#request.sendInitialState);
    if (reset) {
      const latest = new Map(events.map(event => [event.key.toString("latin1"), event]));
      events = [...latest.values()].filter(({type}) => type === "put")
                                   .sort((a, b) => a.key.compare(b.key));
    }
    this.#request.sendInitialState = false;
    this.#recordToken(response.resumeToken);
    return {update: {events, reset}, resumeToken: response.resumeToken, synced: true};
  }

  /** Reads one response, and omits the events that an earlier subscription has delivered. */
  async #readChanges(subscription: WatchSubscription): Promise<Progress> {
    const response = await subscription.receive();
    const events = decodeEvents(response).filter(({key, version}) => {
      const id = `${version} ${key.toString("latin1")}`;
      this.#sinceToken.add(id);
      return !this.#repeats.delete(id);
    });
    if (response.resumeToken.length) {
      this.#recordToken(response.resumeToken);
    }
    const {resumeToken} = this.#request;
    return {update: {events, reset: false}, resumeToken, synced: response.synced};
  }

  #recordToken(token: Buffer): void {
    this.#request.resumeToken = token;
    this.#sinceToken.clear();
    this.#call.recordProgress();
  }
}

function decodeEvents({events}: Response<"Watch">): WatchEvent[] {
  return events.map(({type, kv}) => ({type: EVENT_TYPES[type], ...decodeEntry(kv!)}));
}
