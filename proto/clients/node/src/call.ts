import {probeProtocol} from "./channel";
import type {Attempt, Connection} from "./connection";
import type {Endpoints} from "./endpoints";
import {ConnectionError, isTransient, TlsError, UnavailableError} from "./errors";
import type {Method, Request, Response} from "./protocol";
import {MAX_BACKOFF_MS, sleep} from "./timing";

const MIN_BACKOFF_MS = 20;
const PROBE_TIMEOUT_MS = 1000;

export interface CallSettings {
  deadline: number;
  attemptTimeoutMs: number;
  signal?: AbortSignal;
  urgent?: boolean;
  /** Whether an attempt that is in progress at the deadline is completed. */
  completesAttempt?: boolean;
}

/** The attempts of one call, which continue until its deadline. */
export class Call implements Attempt {
  deadline: number;
  readonly attemptTimeoutMs: number;
  readonly signal: AbortSignal | undefined;
  readonly urgent: boolean;
  // Set once an urgent attempt has timed out without a result. The pipeline may be delayed by large
  // results or by a backlog of calls, which a unary call does not wait for.
  unary = false;

  readonly #completesAttempt: boolean;
  #backoffMs = MIN_BACKOFF_MS;
  #retriedAt = -Infinity;
  #silences = 0;
  #lastFailure: UnavailableError | undefined;
  // A likely cause of the failures, which is appended to the final error.
  #hint = "";
  // The latest failure of each endpoint, until an attempt reaches a gateway.
  #unreachable: Map<string, ConnectionError> | undefined = new Map();

  constructor(private readonly endpoints: Endpoints, settings: CallSettings) {
    this.deadline = settings.deadline;
    this.attemptTimeoutMs = settings.attemptTimeoutMs;
    this.signal = settings.signal;
    this.urgent = settings.urgent ?? false;
    this.#completesAttempt = settings.completesAttempt ?? false;
  }

  get remainingMs(): number {
    return this.deadline - performance.now();
  }

  get patient(): boolean {
    return this.#silences >= this.endpoints.count;
  }

  /** Runs `attempt`, and repeats it with backoff after each transient failure. */
  async retry<T>(attempt: () => Promise<T>): Promise<T> {
    while (this.remainingMs > 0) {
      try {
        return await attempt();
      } catch (error) {
        this.#throwIfCanceled();
        if (!isTransient(error)) {
          throw error;
        }
        this.#recordFailure(error);
        await this.#checkTls(error);
      }
      const delayMs = this.#backoffMs * (1 - Math.random() / 2);
      this.#backoffMs = Math.min(2 * this.#backoffMs, MAX_BACKOFF_MS);
      await sleep(Math.min(delayMs, this.remainingMs), this.signal, this.endpoints.closed);
      this.#retriedAt = performance.now();
    }
    this.#throwIfCanceled();
    throw this.timeoutError("timed out before the request was sent");
  }

  /** Returns an error that reports the last failure, or has `message` if there was none. */
  timeoutError(message: string): UnavailableError {
    const cause = this.#lastFailure;
    return cause
      ? new UnavailableError(cause.code, `timed out; last failure: ${cause.message}${this.#hint}`,
                             {cause})
      : new UnavailableError("DEADLINE_EXCEEDED", message);
  }

  /** Returns the connection for the next attempt. */
  connection(): Connection {
    this.#throwIfCanceled();
    return this.endpoints.connection();
  }

  /** Sends a request once. */
  send<M extends Method>(method: M, request: Request<M>,
                         connection = this.connection()): Promise<Response<M>> {
    const limitMs = this.#completesAttempt ? Infinity : this.remainingMs;
    return connection.call(method, request, Math.min(this.attemptTimeoutMs, limitMs), this);
  }

  /** Forgets the earlier failures of a stream that has recovered. */
  recordProgress(): void {
    // A stream that fails soon after each success must still back off.
    if (performance.now() - this.#retriedAt > MAX_BACKOFF_MS) {
      this.#backoffMs = MIN_BACKOFF_MS;
    }
    this.#silences = 0;
    this.#hint = "";
    this.#lastFailure = this.#unreachable = undefined;
  }

  #throwIfCanceled(): void {
    this.signal?.throwIfAborted();
    this.endpoints.closed.throwIfAborted();
  }

  #recordFailure(error: UnavailableError): void {
    if (!(error instanceof ConnectionError)) {
      // An attempt can consist of calls that have timed out themselves.
      this.#lastFailure = error.cause instanceof UnavailableError ? error.cause : error;
      this.#unreachable = undefined;
      return;
    }
    // The deadline cuts the last attempt short, so an earlier failure is more informative.
    if (error.reason !== "timeout" || !this.#lastFailure) {
      this.#lastFailure = error;
    }
    this.unary ||= this.urgent && error.reason === "timeout";
    this.#silences += Number(error.reason === "silent");
    this.#unreachable?.set(error.endpoint, error);
  }

  /** Throws TlsError if every endpoint is unreachable, and TLS is the cause for one of them. */
  async #checkTls(latest: UnavailableError): Promise<void> {
    const {count, usesTls, closed} = this.endpoints;
    if (this.#unreachable?.size !== count) {
      return;
    }
    let cause = [...this.#unreachable.values()].find(({reason}) => reason === "tls")?.message;
    if (!cause && latest instanceof ConnectionError && latest.reason === "dropped") {
      const timeoutMs = Math.min(PROBE_TIMEOUT_MS, this.remainingMs);
      const protocol = await probeProtocol(latest.endpoint, timeoutMs, this.signal, closed);
      if (protocol === (usesTls ? "http2" : "tls")) {
        cause = `${latest.endpoint}: the server ${usesTls ? "does not use" : "requires"} TLS`;
      } else if (protocol === "http1" && !usesTls) {
        this.#hint = ` (${latest.endpoint} is an HTTP port, or a proxy that requires TLS; `
          + "the gRPC port is 7447 by default)";
      }
    }
    if (cause) {
      throw new TlsError("UNAVAILABLE", `TLS handshake failed with ${cause}`);
    }
  }
}
