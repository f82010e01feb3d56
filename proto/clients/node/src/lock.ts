// A distributed lock that is compatible with `norikvctl lock`. The lock is a key with a TTL. The
// holder creates the key if it is absent, renews it with conditional touches, and deletes it.

import {hostname} from "node:os";

import {
  ConflictError, LockHeldError, LockLostError, NoriKVError, TxnConflictError, UnavailableError,
} from "./errors";
import {Lease} from "./lease";
import {LockQueue} from "./lock-queue";
import {
  checkDuration, decodeTxn, decodeVersion, encodeCondition, encodeData, encodeOp, encodePut,
  encodeTxn,
} from "./protocol";
import {at, onAbort} from "./timing";
import {tryRenew} from "./touch";
import type {Options, Transport} from "./transport";
import type {Commit, Data, LockOptions, Results, TxnOp} from "./types";
import {ABSENT, toFencingToken, type Version} from "./version";

/** Timers stop during a suspend, so the holder reads its clock at least this often. */
const MAX_CHECK_INTERVAL_MS = 1000;

const KEY_CHANGED = "its key has expired or another client has changed it";

/** A successful write or renewal of a lock's key. */
interface Grant {
  version: Version;
  lease: Lease;
}

interface Acquisition {
  /** The version of the write that created the key. */
  created: Version;
  grant: Grant;
}

/** The queues of a client's locks that have waiters, by their keys in Latin-1. */
export type LockQueues = Map<string, LockQueue<Acquisition>>;

/** The requests that create, renew and wait for the key of a lock. */
class LockKey {
  constructor(readonly transport: Transport, readonly key: Buffer, readonly value: Buffer,
              readonly ttlMs: number) {}

  /** Creates the key if `ifMatch` is ABSENT, and otherwise renews it. */
  async write(ifMatch: Version, options: Options): Promise<Grant> {
    const {transport, key, value, ttlMs} = this;
    const lease = new Lease(ttlMs);
    if (ifMatch !== ABSENT && await tryRenew(transport, key, ttlMs, ifMatch, options)) {
      return {version: ifMatch, lease};
    }
    const response = await transport.write("Put", encodePut(key, value, {ttlMs, ifMatch}), options);
    return {version: decodeVersion(response.version), lease};
  }

  /** Renews the key in one transaction with `ops`. */
  async commit(ifMatch: Version, ops: readonly TxnOp[], options: Options) {
    const {transport, key, value, ttlMs} = this;
    const touches = transport.endpoints.hasTouch;
    const renewal: TxnOp = touches ? {type: "touch", key, ttlMs, ifMatch}
                                   : {type: "put", key, value, ttlMs, ifMatch};
    const encoded = [...ops, renewal].map(encodeOp);
    const lease = new Lease(ttlMs);
    const response = await transport.write("Txn", encodeTxn(encoded), options);
    const results = decodeTxn(encoded, response).slice(0, -1);
    const version = decodeVersion(response.version);
    return {grant: {version: touches ? ifMatch : version, lease}, version, results};
  }

  /** Creates the key. Returns undefined if it exists. */
  async tryAcquire(deadline: number, signal?: AbortSignal): Promise<Acquisition | undefined> {
    const options = {deadline, signal, completesAttempt: true};
    while (true) {
      const created = await this.write(ABSENT, options).catch(ignoreConflict);
      if (!created || created.lease.remainingMs >= this.ttlMs / 2) {
        return created && {created: created.version, grant: created};
      }
      // Retries have used up much of the lease, and the key may even have expired.
      const renewed = await this.write(created.version, {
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
      if ("grant" in result) {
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
  readonly #lost = new AbortController();
  // Aborted when the release times out.
  readonly #abandoned = new AbortController();
  readonly #unsubscribe: () => void;
  #grant: Grant;
  // The renewals are serialized, because without Touch each one changes the version.
  #lastWrite: Promise<unknown> = Promise.resolve();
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
      const [ifMatch, options] = [this.#grant.version, this.#writeOptions()];
      const commit = ops.length ? await this.#key.commit(ifMatch, ops, options) : undefined;
      const grant = commit?.grant ?? await this.#key.write(ifMatch, options);
      // A lock whose lease has ended during the write stays lost.
      void this.held;
      this.#grant = grant;
      return {version: (commit ?? grant).version, results: (commit?.results ?? []) as Results<Ops>};
    } catch (error) {
      // The write of the lock's key follows the caller's operations.
      if (error instanceof TxnConflictError ? error.conflicts.has(ops.length)
                                            : error instanceof ConflictError) {
        this.#lose(KEY_CHANGED);
        throw this.#lost.signal.reason;
      }
      if (error instanceof NoriKVError && error.code === "INVALID_ARGUMENT") {
        const hint = `ops[${ops.length}] renews the lock "${this.#key.key}"`;
        throw new NoriKVError(error.code, `${error.message} (${hint})`, {cause: error});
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
