import os from "node:os";

/** The lease is shorter than the TTL, because the clocks of client and cluster can drift apart. */
const LEASE_FRACTION = 0.9;
const RENEWAL_FRACTION = 0.25;
const UPTIME_RESOLUTION_MS = process.platform === "linux" ? 10 : 1000;

/**
 * The time for which a holder relies on one write of a lock's key. Create the lease before the
 * first attempt of the write, because any attempt may start the TTL.
 */
export class Lease {
  readonly #monotonicStart = performance.now();
  readonly #uptimeStart = os.uptime();

  constructor(private readonly ttlMs: number) {}

  get remainingMs(): number {
    return LEASE_FRACTION * this.ttlMs - this.#elapsedMs;
  }

  get untilRenewalMs(): number {
    return RENEWAL_FRACTION * this.ttlMs - this.#elapsedMs;
  }

  /** The monotonic clock is precise, but only the uptime advances during a suspend. */
  get #elapsedMs(): number {
    return Math.max(performance.now() - this.#monotonicStart,
                    1000 * (os.uptime() - this.#uptimeStart) - UPTIME_RESOLUTION_MS);
  }
}
