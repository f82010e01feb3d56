import {ConflictError, UnavailableError} from "./errors";
import {
  checkDuration, decodeGet, decodeVersion, encodeCondition, encodeData, encodePut, encodeTouch,
} from "./protocol";
import {at, sleep} from "./timing";
import type {Options, Transport} from "./transport";
import type {Data, KeepAliveOptions} from "./types";
import {ABSENT, type Version} from "./version";

/** The longest delay after a renewal that has failed with an error that is not transient. */
const MAX_RETRY_DELAY_MS = 1000;

/** Renews a key before it expires. Create the helper with `Client.keepAlive`. */
export class KeepAlive {
  readonly #transport: Transport;
  readonly #key: Buffer;
  readonly #value: Buffer;
  readonly #ttlMs: number;
  readonly #stopping = new AbortController();
  // Aborted when closing times out.
  readonly #abandoned = new AbortController();
  readonly #replaced = new AbortController();
  #version = ABSENT;
  // Whether a write with an unknown outcome may have given the key a newer version.
  #mayBeNewer = false;
  #dueAt = 0;
  #loop: Promise<void> | undefined;
  #close: Promise<void> | undefined;

  /** @internal */
  static async start(transport: Transport, key: Data, value: Data,
                     options: KeepAliveOptions): Promise<KeepAlive> {
    const helper = new KeepAlive(transport, key, value, checkDuration("ttlMs", options.ttlMs, 1));
    await helper.#extend(() => helper.#write(undefined, options));
    helper.#loop = helper.#repeatRenewals(options.onError);
    return helper;
  }

  /** @internal */
  private constructor(transport: Transport, key: Data, value: Data, ttlMs: number) {
    this.#transport = transport;
    this.#key = encodeData(key);
    this.#value = encodeData(value);
    this.#ttlMs = ttlMs;
  }

  /** Aborted with a ConflictError when the helper stops because another client wrote the key. */
  get signal(): AbortSignal {
    return this.#replaced.signal;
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

  /** Runs an action that restarts the TTL, and schedules the next renewal if it succeeds. */
  async #extend(action: () => Promise<void>): Promise<void> {
    // Any attempt may start the TTL, so the interval is measured from before the first attempt.
    const dueAt = performance.now() + this.#ttlMs / 3;
    await action();
    this.#dueAt = dueAt;
  }

  async #write(ifMatch: Version | undefined, options: Options): Promise<void> {
    const request = encodePut(this.#key, this.#value, {ttlMs: this.#ttlMs, ifMatch});
    try {
      this.#version = decodeVersion((await this.#transport.write("Put", request, options)).version);
      this.#mayBeNewer = false;
    } catch (error) {
      this.#mayBeNewer ||= !(error instanceof ConflictError);
      throw error;
    }
  }

  /** Throws ConflictError if the key exists, and this helper has not written it. */
  async #renew(): Promise<void> {
    const options = this.#writeOptions();
    if (this.#mayBeNewer) {
      // Only the value can show whether the key is the result of the helper's own write.
      const key = this.#key;
      const entry = decodeGet(key, await this.#transport.send("Get", {key}, options));
      this.#version = entry?.value.equals(this.#value) ? entry.version : this.#version;
    }
    try {
      const request = encodeTouch(this.#key, this.#ttlMs, {ifMatch: this.#version});
      await this.#transport.send("Touch", request, options);
      this.#mayBeNewer = false;
    } catch (error) {
      if (!(error instanceof ConflictError)) {
        throw error;
      }
      if (!this.#stopping.signal.aborted) {
        await this.#write(ABSENT, options);
      }
    }
  }

  async #repeatRenewals(onError: KeepAliveOptions["onError"]): Promise<void> {
    const signals = [this.#stopping.signal, this.#transport.endpoints.closed];
    const stopped = () => signals.some(signal => signal.aborted);
    while (!this.signal.aborted) {
      await sleep(this.#dueAt - performance.now(), ...signals);
      if (stopped()) {
        return;
      }
      await this.#extend(() => this.#renew()).catch(error => {
        this.#dueAt = performance.now() + Math.min(this.#ttlMs / 3, MAX_RETRY_DELAY_MS);
        if (error instanceof ConflictError) {
          this.#replaced.abort(error = new ConflictError(
            error.code, `another client has written the key "${this.#key}"`, {cause: error}));
        }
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
      // A renewal in progress may create the key with a new version.
      await this.#loop;
      if (!this.signal.aborted) {
        const request = encodeCondition(this.#key, {ifMatch: this.#version});
        await this.#transport.write("Delete", request, this.#writeOptions());
      }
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
