import * as grpc from "@grpc/grpc-js";

import {connectionError, openChannel} from "./channel";
import {
  ConnectionError, isTransient, isTransientCode, statusError, type NoriKVError,
} from "./errors";
import {decodeCode, methods, type Method, type Request, type Response} from "./protocol";
import {at, onAbort} from "./timing";
import type {TlsOptions} from "./types";

export const HEARTBEAT_INTERVAL_MS = 500;
const SILENCE_LIMIT_MS = 2000;
const IDLE_LIMIT_MS = 10_000;
const TICK_MS = 100;

/** The properties of a call that affect its current attempt. They can change during a stream. */
export interface Attempt {
  readonly signal: AbortSignal | undefined;
  readonly deadline: number;
  readonly attemptTimeoutMs: number;
  /** Whether every endpoint has appeared silent, which suggests that the link is merely slow. */
  readonly patient: boolean;
  /** Whether a timeout without any message causes a failover. */
  readonly urgent: boolean;
}

export interface Stream<M extends Method> {
  /** Returns the next response. Throws if the stream has ended or is silent. */
  receive(): Promise<Response<M>>;
  close(): void;
}

/** A call or a stream in progress. */
interface Exchange {
  readonly attempt: Attempt;
  /** Since when the application has been waiting for the stream's next response. */
  waitingSince?: number;
  fail(error: unknown): void;
}

/** A channel to one gateway, which detects when the gateway is silent. */
export class Connection {
  readonly #channel: grpc.Client;
  readonly #exchanges = new Set<Exchange>();
  #state: "current" | "replaced" | "closed" = "current";

  // The connection's clock counts timer ticks, so it stops while the event loop is blocked.
  #now = 0;
  #lastMessageAt = 0;
  #lastUsedAt = 0;
  #messageCount = 0;
  // A patient call extends the silence limit until the next message, even between its attempts.
  #graceMs = 0;
  // The ticker runs while heartbeats are expected.
  #ticker: NodeJS.Timeout | undefined;
  #heartbeat: grpc.ClientReadableStream<unknown> | undefined;
  #heartbeatDueAt = 0;

  constructor(private readonly endpoint: string, tls: TlsOptions | undefined,
              private readonly metadata: grpc.Metadata, private readonly onClose: () => void) {
    this.#channel = openChannel(endpoint, tls);
  }

  /** Whether new calls may use this connection. */
  get usable(): boolean {
    return this.#state === "current";
  }

  /** Sends a request once. */
  call<M extends Method>(method: M, request: Request<M>, timeoutMs: number,
                         attempt: Attempt): Promise<Response<M>> {
    const {path, requestSerialize, responseDeserialize} = methods[method];
    this.#expectHeartbeats();
    const [startedAt, messageCount] = [this.#now, this.#messageCount];
    return new Promise((resolve, reject) => {
      const call = this.#channel.makeUnaryRequest(
        path, requestSerialize, responseDeserialize, request, this.metadata,
        {deadline: Date.now() + Math.ceil(timeoutMs)}, (status, response) => {
          if (status) {
            reject(this.#recordStatus(status, exchange));
            if (attempt.urgent && this.#messageCount === messageCount
                && this.#now - startedAt >= timeoutMs / 2 && this.#exchanges.has(exchange)) {
              this.#failOver();
            }
          } else {
            this.#recordMessage();
            resolve(response!);
          }
          unregister();
        });
      const exchange: Exchange = {
        attempt,
        fail(error) {
          reject(error);
          call.cancel();
          unregister();
        },
      };
      const unregister = this.#register(exchange);
    });
  }

  /** Opens a stream. Flow control pauses it while its responses are not being received. */
  stream<M extends Method>(method: M, request: Request<M>, attempt: Attempt): Stream<M> {
    this.#expectHeartbeats();
    const call = this.#openStream(method, request);
    let failure: {error: unknown} | undefined;
    let wake = () => {};
    const exchange: Exchange = {
      attempt,
      fail(error) {
        failure ??= {error};
        call.cancel();
        unregister();
        wake();
      },
    };
    const unregister = this.#register(exchange);
    call.on("readable", () => wake());
    call.on("status", status => exchange.fail(this.#recordStatus(status, exchange)));

    const receive = async (): Promise<Response<M>> => {
      for (let waited = false; performance.now() < attempt.deadline; waited = true) {
        const response = call.read();
        if (response) {
          // A buffered response may have arrived long ago, before the gateway became silent.
          if (waited) {
            this.#recordMessage();
          }
          return response;
        }
        if (failure) {
          throw failure.error;
        }
        exchange.waitingSince = this.#now;
        const cancelTimer = at(attempt.deadline, () => wake());
        await new Promise<void>(resolve => wake = resolve);
        cancelTimer();
        exchange.waitingSince = undefined;
      }
      throw new ConnectionError(this.endpoint, "timeout", "no response before the deadline");
    };
    return {receive, close: () => exchange.fail(undefined)};
  }

  /**
   * Fails over if another gateway may avoid the error. Rejections and timeouts do not count,
   * because both occur during an overload, when new connections would add to the load.
   */
  report(error: NoriKVError): void {
    if (error.code === "UNAVAILABLE" && isTransient(error)) {
      this.#failOver();
    }
  }

  /** Closes the connection, and fails its calls and streams with `error`. */
  close(error?: unknown): void {
    if (this.#state !== "closed") {
      this.#state = "closed";
      this.#exchanges.forEach(exchange => exchange.fail(error));
      this.#stopHeartbeats();
      this.#channel.close();
      this.onClose();
    }
  }

  #failOver(): void {
    if (this.#state === "current") {
      this.#state = "replaced";
      this.#closeIfDrained();
    }
  }

  #closeIfDrained(): void {
    if (this.#state === "replaced" && this.#exchanges.size === 0) {
      this.close();
    }
  }

  /** Tracks an exchange until the returned function is called. */
  #register(exchange: Exchange): () => void {
    const unsubscribe = onAbort(exchange.attempt.signal, exchange.fail);
    this.#exchanges.add(exchange);
    return () => {
      if (this.#exchanges.delete(exchange)) {
        unsubscribe();
        this.#lastUsedAt = this.#now;
        this.#closeIfDrained();
      }
    };
  }

  #openStream<M extends Method>(method: M, request: Request<M>) {
    const {path, requestSerialize, responseDeserialize} = methods[method];
    return this.#channel
      .makeServerStreamRequest(path, requestSerialize, responseDeserialize, request, this.metadata)
      // The event "status" also reports every error.
      .on("error", () => {});
  }

  #recordMessage(): void {
    this.#lastMessageAt = this.#now;
    this.#messageCount++;
    this.#graceMs = 0;
  }

  /** Returns the error for the status of an exchange, and fails over if necessary. */
  #recordStatus(status: grpc.StatusObject, exchange?: Exchange): NoriKVError {
    const error = this.#toError(status);
    // The cancellation of an exchange by this client is not a failure of the gateway.
    if (!exchange || this.#exchanges.has(exchange)) {
      if (!(error instanceof ConnectionError)) {
        this.#recordMessage();
      }
      this.report(error);
    }
    return error;
  }

  #toError({code, details}: grpc.StatusObject): NoriKVError {
    if (code === 0) {
      return statusError("UNAVAILABLE", `${this.endpoint} ended the stream`);
    }
    const name = decodeCode(code);
    // With a transient code, the gateway's messages start with a prefix, unlike those of grpc-js.
    if (!isTransientCode(name) || /^([A-Z_]{6}|internal error)/.test(details)) {
      return statusError(name, details);
    }
    return name === "DEADLINE_EXCEEDED" ? new ConnectionError(this.endpoint, "timeout", details)
                                        : connectionError(this.endpoint, details);
  }

  #expectHeartbeats(): void {
    if (!this.#ticker) {
      this.#ticker = setInterval(() => this.#tick(), TICK_MS).unref();
      this.#lastMessageAt = this.#now;
      this.#openHeartbeat();
    }
  }

  #openHeartbeat(): void {
    const heartbeat = this.#openStream("Heartbeat", {intervalMs: HEARTBEAT_INTERVAL_MS});
    this.#heartbeat = heartbeat;
    heartbeat.on("data", () => this.#recordMessage());
    heartbeat.on("status", status => {
      if (this.#heartbeat === heartbeat) {
        this.#heartbeat = undefined;
        this.#heartbeatDueAt = this.#now + HEARTBEAT_INTERVAL_MS;
        this.#recordStatus(status);
      }
    });
  }

  #stopHeartbeats(): void {
    const heartbeat = this.#heartbeat;
    clearInterval(this.#ticker);
    this.#ticker = this.#heartbeat = undefined;
    heartbeat?.cancel();
  }

  #tick(): void {
    this.#now += TICK_MS;
    if (this.#exchanges.size === 0 && this.#now - this.#lastUsedAt >= IDLE_LIMIT_MS) {
      this.#stopHeartbeats();
      return;
    }
    if (!this.#heartbeat && this.#now >= this.#heartbeatDueAt) {
      this.#openHeartbeat();
    }
    this.#checkSilence();
  }

  #checkSilence(): void {
    // The end of the handshake counts as the first message.
    const state = this.#channel.getChannel().getConnectivityState(false);
    if (this.#messageCount === 0 && state === grpc.connectivityState.READY) {
      this.#recordMessage();
    }
    for (const {attempt} of this.#exchanges) {
      if (attempt.patient) {
        this.#graceMs = Math.max(this.#graceMs, attempt.attemptTimeoutMs);
      }
    }
    if (this.#now - this.#lastMessageAt > SILENCE_LIMIT_MS + this.#graceMs) {
      this.close(new ConnectionError(this.endpoint, "silent", "the gateway is silent"));
    }
    for (const {attempt, waitingSince = this.#now, fail} of this.#exchanges) {
      const limitMs = attempt.patient ? attempt.attemptTimeoutMs : SILENCE_LIMIT_MS;
      if (this.#now - waitingSince > limitMs) {
        fail(new ConnectionError(this.endpoint, "silent", "the stream is silent"));
      }
    }
  }
}
