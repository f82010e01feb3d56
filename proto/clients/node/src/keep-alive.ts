import {ConflictError, UnavailableError} from "./errors";
import {checkDuration, decodeVersion, encodeCondition, encodePut} from "./protocol";
import {at, sleep} from "./timing";
import type {Options, Transport} from "./transport";
import type {Data, KeepAliveOptions} from "./types";
import {ABSENT} from "./version";

/** The longest delay after a write that has failed with an error that is not transient. */
const MAX_RETRY_DELAY_MS = 1000;

/** Rewrites a key before it expires. Create the helper with `Client.keepAlive`. */
export class KeepAlive {
  readonly #transport: Transport;
  readonly #request: ReturnType<typeof encodePut>;
  readonly #ttlMs: number;
  readonly #stopping = new AbortController();
  // Aborted when closing times out.
  readonly #abandoned = new AbortController();
  #version = ABSENT;
  #dueAt = 0;
  #loop: Promise<void> | undefined;
  #close: Promise<void> | undefined;

  /** @internal */
  static async start(transport: Transport, key: Data, value: Data,
                     options: KeepAliveOptions): Promise<KeepAlive> {
    const helper = new KeepAlive(transport, key, value, checkDuration("ttlMs", options.ttlMs, 1));
    await helper.#write(options);
    helper.#loop = helper.#repeatWrites(options.onError);
    return helper;
  }

  /** @internal */
  private constructor(transport: Transport, key: Data, value: Data, ttlMs: number) {
    this.#transport = transport;
    this.#request = encodePut(key, value, {ttlMs});
    this.#ttlMs = ttlMs;
  }

  /**
   * Deletes the key, unless another client has written it since this helper did. During an outage,
   * gives up after the TTL or the client's timeout, and lets the key expire.
   */
  close(): Promise<void> {
    return this.#close ??= this.#deleteKey();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #write(options: Options): Promise<void> {
    // Any attempt may start the TTL, so the interval is measured from before the first attempt.
    const dueAt = performance.now() + this.#ttlMs / 3;
    const response = await this.#transport.write("Put", {...this.#request}, options);
    this.#version = decodeVersion(response.version);
    this.#dueAt = dueAt;
  }

  async #repeatWrites(onError: KeepAliveOptions["onError"]): Promise<void> {
    const signals = [this.#stopping.signal, this.#transport.endpoints.closed];
    const stopped = () => signals.some(signal => signal.aborted);
    while (true) {
      await sleep(this.#dueAt - performance.now(), ...signals);
      if (stopped()) {
        return;
      }
      await this.#write(this.#writeOptions()).catch(error => {
        this.#dueAt = performance.now() + Math.min(this.#ttlMs / 3, MAX_RETRY_DELAY_MS);
        if (onError && !stopped()) {
          // An exception in the callback must not end the loop.
          queueMicrotask(() => onError(error));
        }
      });
    }
  }

  async #deleteKey(): Promise<void> {
    this.#stopping.abort();
    const deadline = performance.now() + Math.min(this.#ttlMs, this.#transport.timeoutMs);
    const cancelTimer = at(deadline, () => this.#abandoned.abort(
      new UnavailableError("DEADLINE_EXCEEDED", "the deletion of the key timed out")));
    try {
      // A write that is in progress changes the version.
      await this.#loop;
      const request = encodeCondition(this.#request.key, {ifMatch: this.#version});
      await this.#transport.write("Delete", request, this.#writeOptions());
    } catch (error) {
      if (!(error instanceof ConflictError || error instanceof UnavailableError)) {
        throw error;
      }
    } finally {
      cancelTimer();
    }
  }

  #writeOptions(): Options {
    return {...this.#transport.renewalOptions(this.#ttlMs), signal: this.#abandoned.signal};
  }
}
