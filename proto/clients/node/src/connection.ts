import * as grpc from "@grpc/grpc-js";

import {connectionError, openChannel} from "./channel";
import {
  ConnectionError, isTransient, isTransientCode, statusError, type NoriKVError,
} from "./errors";
import {MultiWatch} from "./multi-watch";
import {Pipeline, type Caller} from "./pipeline";
import {
  decodeCode, methods, type DuplexStream, type Method, type Request, type Response, type Status,
} from "./protocol";
import {Subscription, WatchSubscription, type LockSubscription} from "./subscription";
import {HEARTBEAT_INTERVAL_MS, MAX_BACKOFF_MS, onAbort} from "./timing";
import type {TlsOptions} from "./types";

const SILENCE_LIMIT_MS = 2000;
const IDLE_LIMIT_MS = 10_000;
const TICK_MS = 100;

/** This is far above the size of any valid request for a watch or a lock wait. */
const MAX_SUBSCRIPTION_BYTES = 1 << 20;

/** The properties of a call that affect its current attempt. They can change during a stream. */
export interface Attempt {
  readonly signal: AbortSignal | undefined;
  readonly deadline: number;
  readonly attemptTimeoutMs: number;
  /** Whether every endpoint has appeared silent, which suggests that the link is merely slow. */
  readonly patient: boolean;
  /** Whether a timeout without any message causes a failover. */
  readonly urgent: boolean;
  /** Whether a call bypasses the pipeline. */
  readonly unary: boolean;
}

/** A call, a watch or a lock wait in progress. */
export interface Exchange {
  readonly attempt: Attempt;
  fail(error: unknown): void;
}

/** A channel to one gateway, which detects when the gateway is silent. */
export class Connection {
  readonly #channel: grpc.Client;
  // Each exchange has a function that unsubscribes from its signal.
  readonly #exchanges = new Map<Exchange, () => void>();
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

  // The pipeline is open only while the ticker runs, because a stream keeps the process alive.
  #pipeline: Pipeline | undefined;
  // The value of performance.now() before which a rejected pipeline is not opened again.
  #pipelineDueAt = 0;
  #pipelineOpenedAt = 0;
  #multiWatch: MultiWatch | undefined;

  constructor(private readonly endpoint: string, tls: TlsOptions | undefined,
              private readonly metadata: grpc.Metadata, private readonly onClose: () => void) {
    this.#channel = openChannel(endpoint, tls);
  }

  /** Whether new calls may use this connection. */
  get usable(): boolean {
    return this.#state === "current";
  }

  /** Sends a request once, on the pipeline if possible. */
  call<M extends Method>(method: M, request: Request<M>, timeoutMs: number,
                         attempt: Attempt): Promise<Response<M>> {
    this.#prepareStreams();
    const startedAt = this.#now;
    const messageCount = this.#messageCount;
    return new Promise((resolve, reject) => {
      const exchange: Exchange & Caller<M> = {
        attempt,
        complete: (status, response) => {
          if (!status) {
            this.#recordMessage();
            resolve(response!);
          } else if (this.#exchanges.has(exchange)) {
            // The cancellation of a call by this client is not a failure of the gateway.
            reject(this.#recordStatus(status));
            if (attempt.urgent && this.#messageCount === messageCount
                && this.#now - startedAt >= timeoutMs / 2) {
              this.#failOver();
            }
          }
          this.#unregister(exchange);
        },
        interrupt: status => {
          // The status of the stream says nothing about the outcome of this call.
          const {code, message} = this.#recordSharedStatus(status);
          exchange.fail(new ConnectionError(this.endpoint, "broken",
                                            `the pipeline ended with ${code}: ${message}`));
        },
        fail: error => {
          reject(error);
          cancel();
          this.#unregister(exchange);
        },
      };
      const pipeline = attempt.unary ? undefined : this.#pipeline;
      const cancel = pipeline?.send(method, request, timeoutMs, exchange)
        ?? this.#sendUnary(method, request, timeoutMs, exchange);
      this.#register(exchange);
    });
  }

  watch(request: Request<"Watch">, attempt: Attempt): WatchSubscription {
    checkSubscriptionSize(methods.Watch.requestSerialize(request).length);
    this.#prepareStreams();
    const watch: WatchSubscription =
      new WatchSubscription(this.endpoint, attempt, () => this.#unregister(watch));
    this.#register(watch);
    this.#sharedStream().addWatch(watch, request);
    return watch;
  }

  /** Joins the gateway's queue for a lock. */
  waitForLock(key: Buffer, attempt: Attempt): LockSubscription {
    checkSubscriptionSize(key.length);
    this.#prepareStreams();
    const wait: LockSubscription =
      new Subscription(this.endpoint, attempt, () => this.#unregister(wait));
    this.#register(wait);
    this.#sharedStream().addLockWait(wait, key);
    return wait;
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
      this.#multiWatch?.close(error);
      this.#exchanges.forEach((_, exchange) => exchange.fail(error));
      this.#closeIdleStreams();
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

  #register(exchange: Exchange): void {
    this.#exchanges.set(exchange, onAbort(exchange.attempt.signal, error => exchange.fail(error)));
  }

  #unregister(exchange: Exchange): void {
    const unsubscribe = this.#exchanges.get(exchange);
    if (unsubscribe) {
      unsubscribe();
      this.#exchanges.delete(exchange);
      this.#lastUsedAt = this.#now;
      this.#closeIfDrained();
    }
  }

  /** Returns a function that cancels the call. */
  #sendUnary<M extends Method>(method: M, request: Request<M>, timeoutMs: number,
                               caller: Caller<M>): () => void {
    const {path, requestSerialize, responseDeserialize} = methods[method];
    const call = this.#channel.makeUnaryRequest(
      path, requestSerialize, responseDeserialize, request, this.metadata,
      {deadline: Date.now() + Math.ceil(timeoutMs)}, caller.complete);
    return () => call.cancel();
  }

  #openDuplexStream<M extends Method>(method: M): DuplexStream<M> {
    const {path, requestSerialize, responseDeserialize} = methods[method];
    return this.#channel
      .makeBidiStreamRequest(path, requestSerialize, responseDeserialize, this.metadata)
      .on("error", () => {});
  }

  #openPipeline(): Pipeline {
    let confirmed = false;
    this.#pipelineOpenedAt = this.#now;
    return new Pipeline(this.#openDuplexStream("Pipeline"), SILENCE_LIMIT_MS, {
      onMessage: () => {
        this.#recordMessage();
        confirmed = true;
      },
      // A later call opens another pipeline.
      onEnd: () => {
        this.#pipeline = undefined;
        this.#pipelineDueAt = confirmed ? 0 : performance.now() + MAX_BACKOFF_MS;
      },
    });
  }

  #sharedStream(): MultiWatch {
    if (!this.#multiWatch || this.#multiWatch.closed) {
      this.#multiWatch = new MultiWatch(this.#openDuplexStream("MultiWatch"), {
        now: () => this.#now,
        onMessage: () => this.#recordMessage(),
        onMemberEnd: status => this.#recordStatus(status),
        onStreamEnd: status => this.#recordSharedStatus(status),
      });
    }
    return this.#multiWatch;
  }

  #recordMessage(): void {
    this.#lastMessageAt = this.#now;
    this.#messageCount++;
    this.#graceMs = 0;
  }

  /** Returns the error for a status, and fails over if necessary. */
  #recordStatus(status: Status): NoriKVError {
    const error = this.#toError(status);
    if (!(error instanceof ConnectionError)) {
      this.#recordMessage();
    }
    this.report(error);
    return error;
  }

  /** A proxy may close or reset a long-lived stream, which is no reason for a failover. */
  #recordSharedStatus(status: Status): NoriKVError {
    return status.code === grpc.status.UNAVAILABLE ? this.#recordStatus(status)
                                                   : this.#toError(status);
  }

  #toError({code, details}: Status): NoriKVError {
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

  /** Opens the streams that a connection has while it is in use. */
  #prepareStreams(): void {
    if (!this.#ticker) {
      this.#ticker = setInterval(() => this.#tick(), TICK_MS).unref();
      this.#lastMessageAt = this.#now;
      this.#openHeartbeat();
    }
    if (!this.#pipeline && performance.now() >= this.#pipelineDueAt) {
      this.#pipeline = this.#openPipeline();
    }
  }

  #openHeartbeat(): void {
    const {path, requestSerialize, responseDeserialize} = methods.Heartbeat;
    const heartbeat = this.#heartbeat = this.#channel.makeServerStreamRequest(
      path, requestSerialize, responseDeserialize, {intervalMs: HEARTBEAT_INTERVAL_MS},
      this.metadata);
    // The event "status" also reports every error.
    heartbeat.on("error", () => {});
    heartbeat.on("data", () => this.#recordMessage());
    heartbeat.on("status", status => {
      if (this.#heartbeat === heartbeat) {
        this.#heartbeat = undefined;
        this.#heartbeatDueAt = this.#now + HEARTBEAT_INTERVAL_MS;
        this.#recordStatus(status);
      }
    });
  }

  #closeIdleStreams(): void {
    const heartbeat = this.#heartbeat;
    clearInterval(this.#ticker);
    this.#pipeline?.close();
    this.#ticker = this.#heartbeat = this.#pipeline = undefined;
    heartbeat?.cancel();
  }

  #tick(): void {
    this.#now += TICK_MS;
    if (this.#exchanges.size === 0 && this.#now - this.#lastUsedAt >= IDLE_LIMIT_MS) {
      this.#closeIdleStreams();
      return;
    }
    if (!this.#heartbeat && this.#now >= this.#heartbeatDueAt) {
      this.#openHeartbeat();
    }
    this.#checkSilence();
    this.#checkMultiWatchSilence();
    this.#checkPipelineSilence();
  }

  /** Cancels a pipeline that is not confirmed. A proxy may have sent it to a frozen gateway. */
  #checkPipelineSilence(): void {
    // If the whole connection is quiet, a new pipeline on it would only delay the failover.
    if (this.#pipeline?.opening && this.#now - this.#lastMessageAt < SILENCE_LIMIT_MS / 2
        && this.#now - this.#pipelineOpenedAt > SILENCE_LIMIT_MS + this.#graceMs) {
      this.#pipeline.close();
      this.#pipeline = undefined;
    }
  }

  #checkSilence(): void {
    // The end of the handshake counts as the first message.
    const state = this.#channel.getChannel().getConnectivityState(false);
    if (this.#messageCount === 0 && state === grpc.connectivityState.READY) {
      this.#recordMessage();
    }
    for (const {attempt} of this.#exchanges.keys()) {
      if (attempt.patient) {
        this.#graceMs = Math.max(this.#graceMs, attempt.attemptTimeoutMs);
      }
    }
    if (this.#now - this.#lastMessageAt > SILENCE_LIMIT_MS + this.#graceMs) {
      this.close(new ConnectionError(this.endpoint, "silent", "the gateway is silent"));
    }
  }

  #checkMultiWatchSilence(): void {
    if (this.#multiWatch?.closed === false && this.#multiWatch.isSilent(streamSilenceLimitMs)) {
      this.#multiWatch.close(new ConnectionError(this.endpoint, "silent", "the stream is silent"));
    }
  }
}

/** A message that exceeds the gateway's limit would end the other subscriptions too. */
function checkSubscriptionSize(bytes: number): void {
  if (bytes > MAX_SUBSCRIPTION_BYTES) {
    throw statusError("INVALID_ARGUMENT", "the key, the range or the resume token is too long");
  }
}

function streamSilenceLimitMs({patient, attemptTimeoutMs}: Attempt): number {
  return patient ? attemptTimeoutMs : SILENCE_LIMIT_MS;
}
