import {Call, type CallSettings} from "./call";
import {Endpoints} from "./endpoints";
import {checkDuration, type Method, type Request, type Response} from "./protocol";
import {ClusterClock, newIdempotencyKey, RetryWindow} from "./retry-window";
import type {ClientOptions, WriteOptions} from "./types";

/** The options of the public API, and those that only locks and helpers use. */
export type Options = WriteOptions & Partial<CallSettings>;

/** Sends requests with failover and retries. */
export class Transport {
  readonly endpoints: Endpoints;
  readonly timeoutMs: number;
  readonly attemptTimeoutMs: number;
  readonly #clock = new ClusterClock();

  constructor(options: ClientOptions) {
    this.endpoints = new Endpoints(options);
    this.timeoutMs = checkDuration("timeoutMs", options.timeoutMs ?? 30_000, 1);
    this.attemptTimeoutMs = checkDuration("attemptTimeoutMs", options.attemptTimeoutMs ?? 5000, 1);
  }

  /** Returns the deadline of a call that starts now. */
  deadline({deadline, timeoutMs = this.timeoutMs}: Options): number {
    return deadline ?? performance.now() + checkDuration("timeoutMs", timeoutMs);
  }

  newCall(options: Options): Call {
    const {signal, urgent, completesAttempt, attemptTimeoutMs = this.attemptTimeoutMs} = options;
    return new Call(this.endpoints, {
      deadline: this.deadline(options), attemptTimeoutMs, signal, urgent, completesAttempt,
    });
  }

  newWindow(call: Call, {idempotencyKey}: Options): RetryWindow {
    return new RetryWindow(this.#clock, call, Boolean(idempotencyKey));
  }

  /** Returns options with which a renewal can try several gateways before its key expires. */
  renewalOptions(ttlMs: number): Options {
    return {urgent: true, attemptTimeoutMs: Math.min(ttlMs / 5, this.attemptTimeoutMs)};
  }

  /** Sends a request that is harmless to repeat. */
  send<M extends Method>(method: M, request: Request<M>, options: Options): Promise<Response<M>> {
    const call = this.newCall(options);
    return call.retry(() => call.send(method, request));
  }

  /** Sends a write with the same idempotency key in every attempt. */
  write<M extends "Put" | "Delete" | "Increment" | "Touch" | "Txn">(
    method: M, request: Request<M>, options: Options): Promise<Response<M>> {
    const call = this.newCall(options);
    const window = this.newWindow(call, options);
    const idempotencyKey = options.idempotencyKey || newIdempotencyKey();
    return call.retry(async () => {
      const retryUntilMs = await window.untilMs();
      try {
        return await call.send(method, Object.assign(request, {idempotencyKey, retryUntilMs}));
      } catch (error) {
        window.recordFailure(error);
        throw error;
      }
    });
  }
}
