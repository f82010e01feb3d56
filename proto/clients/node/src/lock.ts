// A distributed lock that is compatible with `norikvctl lock`. The lock is a key with a TTL. The
// holder creates the key if it is absent, renews it with conditional touches, and deletes it.

import {hostname} from "node:os";

import {
  ConflictError, isTransient, LockHeldError, LockLostError, NoriKVError, TxnConflictError,
  UnavailableError,
} from "./errors";
import {Lease} from "./lease";
import {LockQueue} from "./lock-queue";
import {
  checkDuration, decodeTxn, decodeVersion, encodeCondition, encodeData, encodeOp, encodePut,
  encodeTouch, encodeTxn,
} from "./protocol";
import {onAbort} from "./timing";
import type {Options, Transport} from "./transport";
import type {Commit, Data, LockOptions, Results, TxnOp} from "./types";
import {ABSENT, toFencingToken, type Version} from "./version";

/** Timers stop during a suspend, so the holder reads its clock at least this often. */
const MAX_CHECK_INTERVAL_MS = 1000;

const KEY_CHANGED = "its key has expired or another client has changed it";

interface Acquisition {
  /** The version of the write that created the key. Renewals do not change it. */
  version: Version;
  lease: Lease;
}

/** The queues of a client's locks that have waiters, by their keys in Latin-1. */
export type LockQueues = Map<string, LockQueue<Acquisition>>;

/** The requests that create, renew and wait for the key of a lock. */
class LockKey {
  constructor(readonly transport: Transport, readonly key: Buffer, readonly value: Buffer,
              readonly ttlMs: number) {}

  /** Throws ConflictError if the key exists. */
  async create(options: Options): Promise<Acquisition> {
    const {transport, key, value, ttlMs} = this;
    const lease = new Lease(ttlMs);
    const request = encodePut(key, value, {ttlMs, ifMatch: ABSENT});
    const response = await transport.write("Put", request, options);
    return {version: decodeVersion(response.version), lease};
  }

  /** Restarts the TTL. A renewal is harmless to repeat, so it needs no idempotency key. */
  async renew(ifMatch: Version, options: Options): Promise<Lease> {
    const lease = new Lease(this.ttlMs);
    await this.transport.send("Touch", encodeTouch(this.key, this.ttlMs, {ifMatch}), options);
    return lease;
  }

  /** Renews the key in one transaction with `ops`. */
  async commit(ifMatch: Version, ops: readonly TxnOp[], options: Options) {
    const {transport, key, ttlMs} = this;
    const renewal: TxnOp = {type: "touch", key, ttlMs, ifMatch};
    const encoded = [...ops, renewal].map(encodeOp);
    const lease = new Lease(ttlMs);
    const response = await transport.write("Txn", encodeTxn(encoded), options);
    const results = decodeTxn(encoded, response).slice(0, -1);
    return {lease, version: decodeVersion(response.version), results};
  }

  /** Creates the key. Returns undefined if it exists. */
  async tryAcquire(deadline: number, signal?: AbortSignal): Promise<Acquisition | undefined> {
    const options = {deadline, signal, completesAttempt: true};
    while (true) {
      const created = await this.create(options).catch(ignoreConflict);
      if (!created || created.lease.remainingMs >= this.ttlMs / 2) {
        return created;
      }
      // Retries have used up much of the lease, and the key may even have expired.
      const lease = await this.renew(created.version, {
        ...options,
        deadline: Math.max(deadline, performance.now() + this.transport.attemptTimeoutMs),
      }).catch(ignoreConflict);
      if (lease) {
        if (lease.remainingMs <= 0) {
          throw new UnavailableError("DEADLINE_EXCEEDED", "a write took longer than the lease");
        }
        return {version: created.version, lease};
      }
    }
  }

  async acquire(queues: LockQueues, waitMs: number, signal?: AbortSignal): Promise<Acquisition> {
    const {transport, key} = this;
    signal?.throwIfAborted();
    const now = performance.now();
    // A short wait must not fail on a free lock only because the first endpoint is silent.
    const writeDeadline = now + Math.max(waitMs, transport.attemptTimeoutMs);
    let held = false;
    if (waitMs > 0) {
      const result = await this.#queue(queues).wait(now + waitMs, signal, () =>
        this.tryAcquire(Math.min(writeDeadline, transport.deadline({})), signal));
      if ("lease" in result) {
        return result;
      }
      held = result.held;
      if (!held && performance.now() >= writeDeadline) {
        throw result.error;
      }
    }
    const acquisition = held ? undefined : await this.tryAcquire(writeDeadline, signal);
    if (!acquisition) {
      throw new LockHeldError("FAILED_PRECONDITION", `another client holds the lock "${key}"`);
    }
    return acquisition;
  }

  #queue(queues: LockQueues): LockQueue<Acquisition> {
    const name = this.key.toString("latin1");
    if (!queues.has(name)) {
      queues.set(name, new LockQueue(this.transport, this.key, () => queues.delete(name)));
    }
    return queues.get(name)!;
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
  readonly #version: Version;
  readonly #lost = new AbortController();
  // Aborted when the lock is lost or released, which cancels a renewal in progress.
  readonly #ended = new AbortController();
  readonly #unsubscribe: () => void;
  #lease: Lease;
  // The latest permanent error of a renewal since the last successful write.
  #rejection: Error | undefined;
  #renewing = false;
  #timer: NodeJS.Timeout | undefined;
  #release: Promise<void> | undefined;

  /** @internal */
  static async acquire(transport: Transport, queues: LockQueues, key: Data,
                       options: LockOptions): Promise<Lock> {
    const {value = `${hostname()}:${process.pid}`, ttlMs = 20_000, waitMs = Infinity} = options;
    const lockKey = new LockKey(transport, encodeData(key), encodeData(value),
                                checkDuration("ttlMs", ttlMs, 1000));
    const acquisition =
      await lockKey.acquire(queues, checkDuration("waitMs", waitMs), options.signal);
    transport.endpoints.closed.throwIfAborted();
    return new Lock(lockKey, acquisition);
  }

  /** @internal */
  private constructor(key: LockKey, {version, lease}: Acquisition) {
    this.fencingToken = toFencingToken(version);
    this.#key = key;
    this.#version = version;
    this.#lease = lease;
    this.#unsubscribe =
      onAbort(key.transport.endpoints.closed, () => this.#lose("the client is closed"));
    this.#maintain();
  }

  /** Whether the lock is still held, as far as this process knows. Sends no request. */
  get held(): boolean {
    if (this.#lease.remainingMs <= 0) {
      const cause = this.#rejection ? ` (${this.#rejection.message})` : "";
      this.#lose(`its lease ended before it could be renewed${cause}`);
    }
    return !this.#ended.signal.aborted;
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
  async txn<const Ops extends readonly TxnOp[]>(ops: Ops): Promise<Commit<Ops>> {
    if (!this.held) {
      throw this.#ended.signal.reason;
    }
    try {
      const {lease, version, results} =
        await this.#key.commit(this.#version, ops, this.#writeOptions());
      this.#extend(lease);
      return {version, results: results as Results<Ops>};
    } catch (error) {
      // The renewal of the lock's key follows the caller's operations.
      if (error instanceof TxnConflictError && error.conflicts.has(ops.length)) {
        this.#lose(KEY_CHANGED);
        throw this.#ended.signal.reason;
      }
      if (error instanceof NoriKVError && error.code === "INVALID_ARGUMENT") {
        const hint = `ops[${ops.length}] renews the lock "${this.#key.key}"`;
        throw new NoriKVError(error.code, `${error.message} (${hint})`, {cause: error});
      }
      throw error;
    }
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
    const {remainingMs, untilRenewalMs} = this.#lease;
    if (untilRenewalMs <= 0 && !this.#renewing) {
      void this.#renew();
    }
    const delayMs = untilRenewalMs > 0 ? untilRenewalMs : remainingMs;
    this.#timer = setTimeout(() => this.#maintain(), Math.min(delayMs, MAX_CHECK_INTERVAL_MS));
  }

  async #renew(): Promise<void> {
    this.#renewing = true;
    try {
      const options = {...this.#writeOptions(), signal: this.#ended.signal};
      this.#extend(await this.#key.renew(this.#version, options));
    } catch (error) {
      if (error instanceof ConflictError) {
        this.#lose(KEY_CHANGED);
      } else if (!isTransient(error)) {
        this.#rejection = error as Error;
      }
      // After an error that is not retried, such as a rejected token, the next check tries again.
      return;
    } finally {
      this.#renewing = false;
    }
    this.#maintain();
  }

  #extend(lease: Lease): void {
    // A lock whose lease has ended during the write stays lost. Writes can finish in any order.
    if (this.held && lease.remainingMs > this.#lease.remainingMs) {
      this.#lease = lease;
      this.#rejection = undefined;
    }
  }

  async #deleteKey(): Promise<void> {
    this.signal.throwIfAborted();
    this.#end("it has been released");
    const {transport, key} = this.#key;
    try {
      await transport.write("Delete", encodeCondition(key, {ifMatch: this.#version}),
                            this.#writeOptions(transport.timeoutMs));
    } catch (error) {
      if (error instanceof ConflictError) {
        throw this.#lostError(KEY_CHANGED);
      }
      if (!(error instanceof UnavailableError)) {
        throw error;
      }
    }
  }

  /** Returns the options of a write that is retried until the lease or the timeout ends. */
  #writeOptions(timeoutMs = Infinity): Options {
    return {
      ...this.#key.transport.renewalOptions(this.#key.ttlMs),
      deadline: performance.now() + Math.min(this.#lease.remainingMs, timeoutMs),
    };
  }

  #end(reason: string): void {
    clearTimeout(this.#timer);
    this.#unsubscribe();
    this.#ended.abort(this.#lostError(reason));
  }

  #lose(reason: string): void {
    if (!this.#ended.signal.aborted) {
      this.#end(reason);
      this.#lost.abort(this.#ended.signal.reason);
    }
  }

  #lostError(reason: string): LockLostError {
    return new LockLostError("ABORTED", `the lock "${this.#key.key}" is no longer held: ${reason}`);
  }
}
