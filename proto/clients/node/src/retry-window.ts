// Limits the retention of generated idempotency keys to the time for which a call is retried.

import {randomUUID} from "node:crypto";

import type {Call} from "./call";
import {isTransient, NoriKVError} from "./errors";

/** The time is requested again after this long, because the local clock drifts. */
const MAX_READING_AGE_MS = 60_000;

/** A reading is behind by the delay of its response, so windows are extended by this much. */
const RESPONSE_DELAY_MS = 1000;

/** The errors that guarantee that an attempt had no effect. */
const REJECTION =
  /^(RETRY_WINDOW|NOT_LEADER|QUORUM_UNAVAILABLE|SHARD_QUARANTINED|RESTORING|OVERLOADED|DISK_FULL)/;

/** The key starts with the time, because the server stores ascending keys more cheaply. */
export function newIdempotencyKey(): string {
  return Date.now().toString(16).padStart(12, "0") + randomUUID().slice(-17);
}

interface Reading {
  /** The difference between the cluster's time and performance.now(). */
  offsetMs: number;
  idempotencyTtlMs: number;
  monotonicTime: number;
  wallTime: number;
}

/** Caches the cluster's time for all calls of a client. */
export class ClusterClock {
  #reading: Reading | undefined;

  /** Returns a recent reading, or undefined if the gateway has rejected GetTime. */
  async read(call: Call): Promise<Reading | undefined> {
    const cached = this.#reading;
    // The monotonic clock stops while the machine is suspended.
    if (cached && performance.now() - cached.monotonicTime < MAX_READING_AGE_MS
        && Date.now() - cached.wallTime < MAX_READING_AGE_MS) {
      return cached;
    }
    try {
      const response = await call.send("GetTime", {});
      return this.#reading = {
        offsetMs: Number(response.timeMs) - performance.now(),
        idempotencyTtlMs: Number(response.idempotencyTtlMs),
        monotonicTime: performance.now(),
        wallTime: Date.now(),
      };
    } catch (error) {
      if (isTransient(error) || !(error instanceof NoriKVError)) {
        throw error;
      }
      // The write is sent without a window. It succeeds or reports the cause itself.
      return undefined;
    }
  }

  discard(): void {
    this.#reading = undefined;
  }
}

/**
 * Chooses `retry_until_ms` for the attempts of one call. The value does not change once an attempt
 * may have been applied, because that attempt could otherwise outlive the idempotency record of a
 * later one. If the caller has supplied the idempotency key, the value is always 0.
 */
export class RetryWindow {
  #fixedUntilMs: number | undefined;
  #untilMs = 0;

  constructor(private readonly clock: ClusterClock, private readonly call: Call,
              private readonly keyIsSupplied: boolean) {}

  /** Returns the value for the next attempt, and limits the call to the cluster's maximum. */
  async untilMs(): Promise<number> {
    if (this.#fixedUntilMs !== undefined) {
      return this.#fixedUntilMs;
    }
    const reading = await this.clock.read(this.call);
    if (!reading) {
      return this.#untilMs = 0;
    }
    const latest = performance.now() + reading.idempotencyTtlMs;
    this.call.deadline = Math.min(this.call.deadline, latest);
    const end = Math.min(this.call.deadline + RESPONSE_DELAY_MS, latest);
    return this.#untilMs = this.keyIsSupplied ? 0 : Math.floor(end + reading.offsetMs);
  }

  /** Records that an attempt, or one of its operations, has failed. */
  recordFailure(error: unknown): void {
    const message = error instanceof Error ? error.message : "";
    if (!REJECTION.test(message)) {
      this.#fixedUntilMs = this.#untilMs;
    } else if (message.startsWith("RETRY_WINDOW")) {
      this.clock.discard();
      if (this.#fixedUntilMs !== undefined) {
        // The record may have expired, and a clock correction could reopen the window.
        this.call.deadline = -Infinity;
      }
    }
  }
}
