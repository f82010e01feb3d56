// A distributed lock that is compatible with `norikvctl lock`. The lock is a key with a TTL. The
// holder creates the key if it is absent, renews it with conditional writes, and deletes it.

import {hostname} from "node:os";

import {HEARTBEAT_INTERVAL_MS} from "./connection";
import {
  ConflictError, isTransient, LockHeldError, LockLostError, TxnConflictError, UnavailableError,
} from "./errors";
import {Lease} from "./lease";
import {
  checkDuration, decodeTxn, decodeVersion, encodeCondition, encodeData, encodeOp, encodePut,
  encodeTxn,
} from "./protocol";
import {at, onAbort} from "./timing";
import type {Options, Transport} from "./transport";
import type {Commit, Data, LockOptions, Result, Results, TxnOp} from "./types";
import {ABSENT, toFencingToken, type Version} from "./version";

/** Timers stop during a suspend, so the holder reads its clock at least this often. */
const MAX_CHECK_INTERVAL_MS = 1000;

const KEY_CHANGED = "its key has expired or another client has changed it";

/** A successful write of a lock's key. */
interface Grant {
  version: Version;
  lease: Lease;
  results: Result[];
}

interface Acquisition {
  /** The version of the write that created the key. */
  created: Version;
  grant: Grant;
}

/** The requests that create, renew and wait for the key of a lock. */
class LockKey {
  constructor(readonly transport: Transport, readonly key: Buffer, readonly ttlMs: number) {}

  /** Writes the key, in one transaction with `ops` if there are any. */
  async write(ifMatch: Version, ops: readonly TxnOp[], options: Options): Promise<Grant> {
    const {key, ttlMs} = this;
    const request = encodePut(key, `${hostname()}:${process.pid}`, {ttlMs, ifMatch});
    const lease = new Lease(ttlMs);
    if (ops.length === 0) {
      const {version} = await this.transport.write("Put", request, options);
      return {version: decodeVersion(version), lease, results: []};
    }
    const encoded = [...ops.map(encodeOp), {type: "put", request} as const];
    const response = await this.transport.write("Txn", encodeTxn(encoded), options);
    const results = decodeTxn(encoded, response).slice(0, -1);
    return {version: decodeVersion(response.version), lease, results};
  }

  /** Creates the key. Returns undefined if it exists. */
  async tryAcquire(deadline: number, signal?: AbortSignal): Promise<Acquisition | undefined> {
    const options = {deadline, signal, completesAttempt: true};
    while (true) {
      const created = await this.write(ABSENT, [], options).catch(ignoreConflict);
      if (!created || created.lease.remainingMs >= this.ttlMs / 2) {
        return created && {created: created.version, grant: created};
      }
      // Retries have used up much of the lease, and the key may even have expired.
      const renewed = await this.write(created.version, [], {
        ...options,
        deadline: Math.max(deadline, performance.now() + this.transport.attemptTimeoutMs),
      }).catch(ignoreConflict);
      if (renewed) {
        if (renewed.lease.remainingMs <= 0) {
          throw new UnavailableError("DEADLINE_EXCEEDED", "a write took longer than the lease");
        }
        return {created: created.version, grant: renewed};
      }
    }
  }

  async acquire(waitMs: number, signal?: AbortSignal): Promise<Acquisition> {
    const {transport, key} = this;
    const call = transport.newCall({timeoutMs: waitMs, signal});
    // A short wait must not fail on a free lock only because the first endpoint is silent.
    const writeDeadline = Math.max(call.deadline, performance.now() + transport.attemptTimeoutMs);
    // Whether the latest event was evidence that another client holds the lock.
    let held = false;

    const waitInQueue = async () => {
      const request = {key, heartbeatIntervalMs: HEARTBEAT_INTERVAL_MS};
      const stream = call.connection().stream("WaitForLock", request, call);
      try {
        while (true) {
          const {state} = await stream.receive();
          held = state === "QUEUED";
          if (state !== "UNKNOWN") {
            call.recordProgress();
          }
          if (state === "TURN") {
            const deadline = Math.min(writeDeadline, transport.deadline({}));
            const acquisition = await this.tryAcquire(deadline, signal);
            if (acquisition) {
              return acquisition;
            }
            held = true;
          }
        }
      } catch (error) {
        // The end of the wait is not a failure of the stream.
        held &&= call.remainingMs <= 0;
        throw error;
      } finally {
        stream.close();
      }
    };

    try {
      return await call.retry(waitInQueue);
    } catch (error) {
      if (!isTransient(error) || (!held && performance.now() >= writeDeadline)) {
        throw error;
      }
    }
    const acquisition = held ? undefined : await this.tryAcquire(writeDeadline, signal);
    if (!acquisition) {
      throw new LockHeldError("FAILED_PRECONDITION", `another client holds the lock "${key}"`);
    }
    return acquisition;
  }
}

function ignoreConflict(error: unknown): undefined {
  if (!(error instanceof ConflictError)) {
    throw error;
  }
}

/** An acquired lock, which renews itself until it is released. Create it with `Client.lock`. */
export class Lock {
  /** Greater than the tokens of all earlier holders of the same lock, when compared as a string. */
  readonly fencingToken: string;

  readonly #key: LockKey;
  readonly #lost = new AbortController();
  // Aborted when the release times out.
  readonly #abandoned = new AbortController();
  readonly #unsubscribe: () => void;
  #grant: Grant;
  // The writes of the key are serialized, because each one needs the previous version.
  #lastWrite: Promise<unknown> = Promise.resolve();
  #renewing = false;
  #timer: NodeJS.Timeout | undefined;
  #release: Promise<void> | undefined;

  /** @internal */
  static async acquire(transport: Transport, key: Data, options: LockOptions): Promise<Lock> {
    const {ttlMs = 20_000, waitMs = Infinity, signal} = options;
    const lockKey = new LockKey(transport, encodeData(key), checkDuration("ttlMs", ttlMs, 1000));
    const acquisition = await lockKey.acquire(checkDuration("waitMs", waitMs), signal);
    transport.endpoints.closed.throwIfAborted();
    return new Lock(lockKey, acquisition);
  }

  /** @internal */
  private constructor(key: LockKey, {created, grant}: Acquisition) {
    this.fencingToken = toFencingToken(created);
    this.#key = key;
    this.#grant = grant;
    this.#unsubscribe =
      onAbort(key.transport.endpoints.closed, () => this.#lose("the client is closed"));
    this.#maintain();
  }

  /** Whether the lock is still held, as far as this process knows. Sends no request. */
  get held(): boolean {
    if (!this.#release && this.#grant.lease.remainingMs <= 0) {
      this.#lose("its lease ended before it could be renewed");
    }
    return !this.#release && !this.#lost.signal.aborted;
  }

  /** Aborted with a LockLostError when the lock is lost. A release does not abort it. */
  get signal(): AbortSignal {
    void this.held;
    return this.#lost.signal;
  }

  /**
   * Runs a transaction that commits only if the lock is held, and renews the lock. The keys must
   * have the same hash tag as the lock.
   *
   * Rejects with LockLostError, without writing anything, if the lock has been lost. Other errors
   * are those of `Client.txn`. Transient failures are retried until the lease ends.
   */
  txn<const Ops extends readonly TxnOp[]>(ops: Ops): Promise<Commit<Ops>> {
    const commit = this.#lastWrite.then(() => this.#write(ops));
    this.#lastWrite = commit.catch(() => {});
    return commit;
  }

  /**
   * Deletes the lock's key. During an outage, gives up when the lease or the client's timeout ends,
   * and lets the key expire. Rejects with LockLostError if the lock had been lost.
   */
  release(): Promise<void> {
    return this.#release ??= this.#deleteKey();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  /** Checks the lease, starts a renewal if it is due, and schedules the next check. */
  #maintain(): void {
    clearTimeout(this.#timer);
    if (!this.held) {
      return;
    }
    const {remainingMs, untilRenewalMs} = this.#grant.lease;
    if (untilRenewalMs <= 0 && !this.#renewing) {
      this.#renewing = true;
      // After an error that is not retried, such as a rejected token, the next check tries again.
      this.txn([]).finally(() => this.#renewing = false).then(() => this.#maintain(), () => {});
    }
    const delayMs = untilRenewalMs > 0 ? untilRenewalMs : remainingMs;
    this.#timer = setTimeout(() => this.#maintain(), Math.min(delayMs, MAX_CHECK_INTERVAL_MS));
  }

  async #write<Ops extends readonly TxnOp[]>(ops: Ops): Promise<Commit<Ops>> {
    if (!this.held) {
      throw this.#lost.signal.reason ?? this.#lostError("it has been released");
    }
    try {
      const grant = await this.#key.write(this.#grant.version, ops, this.#writeOptions());
      // A lock whose lease has ended during the write stays lost.
      void this.held;
      this.#grant = grant;
      return {version: grant.version, results: grant.results as Results<Ops>};
    } catch (error) {
      // The write of the lock's key follows the caller's operations.
      if (error instanceof TxnConflictError ? error.conflicts.has(ops.length)
                                            : error instanceof ConflictError) {
        this.#lose(KEY_CHANGED);
        throw this.#lost.signal.reason;
      }
      throw error;
    }
  }

  async #deleteKey(): Promise<void> {
    this.signal.throwIfAborted();
    this.#stopMaintaining();
    const {transport, key} = this.#key;
    const cancelTimer = at(transport.deadline({}), () => this.#abandoned.abort(
      new UnavailableError("DEADLINE_EXCEEDED", "the release of the lock timed out")));
    try {
      await this.#lastWrite;
      const request = encodeCondition(key, {ifMatch: this.#grant.version});
      await transport.write("Delete", request, this.#writeOptions());
    } catch (error) {
      if (error instanceof ConflictError) {
        throw this.#lostError(KEY_CHANGED);
      }
      if (!(error instanceof UnavailableError)) {
        throw error;
      }
    } finally {
      cancelTimer();
    }
  }

  #writeOptions(): Options {
    return {
      ...this.#key.transport.renewalOptions(this.#key.ttlMs),
      deadline: performance.now() + this.#grant.lease.remainingMs,
      signal: this.#abandoned.signal,
    };
  }

  #stopMaintaining(): void {
    clearTimeout(this.#timer);
    this.#unsubscribe();
  }

  #lose(reason: string): void {
    if (!this.#lost.signal.aborted) {
      this.#stopMaintaining();
      this.#lost.abort(this.#lostError(reason));
    }
  }

  #lostError(reason: string): LockLostError {
    return new LockLostError("ABORTED", `the lock "${this.#key.key}" is no longer held: ${reason}`);
  }
}
