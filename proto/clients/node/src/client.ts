import {runBatch} from "./batch";
import {BatchError} from "./errors";
import {KeepAlive} from "./keep-alive";
import {Lock, type LockQueues} from "./lock";
import {checkOptions} from "./options";
import * as protocol from "./protocol";
import {Transport} from "./transport";
import type {
  BatchOp, CallOptions, ClientOptions, Commit, Condition, Counter, Data, Entry, KeepAliveOptions,
  KeyRange, Lifetime, LockOptions, PutOptions, ReadOptions, Results, Scan, ScanOptions, TxnOp,
  WatchOptions, WriteOptions,
} from "./types";
import type {Version} from "./version";
import {Watch} from "./watch";

/**
 * A client for one cluster. Create one client for each process, and share it.
 *
 * The client uses a random endpoint until it is unavailable or silent, and then the next. It
 * retries transient failures until a call's timeout, and then rejects with UnavailableError. Every
 * write has an idempotency key, so retries do not apply it twice.
 */
export class Client {
  readonly #transport: Transport;
  readonly #lockQueues: LockQueues = new Map();

  /** Validates the options. The first call opens the connection. */
  constructor(options: ClientOptions = {}) {
    if (typeof options !== "object" || Array.isArray(options)) {
      throw new TypeError('options must be an object, such as {endpoints: "127.0.0.1:7447"}');
    }
    checkOptions("Client", options);
    this.#transport = new Transport(options);
  }

  /** Reads a key. Resolves to undefined if the key does not exist. */
  async get(key: Data, options: ReadOptions = {}): Promise<Entry | undefined> {
    checkOptions("get", options);
    const request = protocol.encodeGet(key, options);
    return protocol.decodeGet(request.key, await this.#transport.send("Get", request, options));
  }

  /**
   * Writes a key and resolves to its new version. Rejects with ConflictError if `ifMatch` is given
   * and the key has another version.
   */
  async put(key: Data, value: Data, options: PutOptions & WriteOptions = {}): Promise<Version> {
    checkOptions("put", options);
    const request = protocol.encodePut(key, value, options);
    return protocol.decodeVersion((await this.#transport.write("Put", request, options)).version);
  }

  /** Deletes a key and resolves to whether it existed. See `put` for `ifMatch`. */
  async delete(key: Data, options: Condition & WriteOptions = {}): Promise<boolean> {
    checkOptions("delete", options);
    const request = protocol.encodeCondition(key, options);
    return (await this.#transport.write("Delete", request, options)).tombstoned;
  }

  /**
   * Atomically adds to a signed 64-bit integer that is stored as decimal text. A missing key counts
   * as 0, and `ttlMs` applies only if this call creates the key.
   */
  async increment(key: Data, delta: bigint | number = 1,
                  options: Lifetime & WriteOptions = {}): Promise<Counter> {
    checkOptions("increment", options);
    const request = protocol.encodeIncrement(key, delta, options);
    return protocol.decodeCounter(await this.#transport.write("Increment", request, options));
  }

  /**
   * Gives an existing key a new TTL, or removes its TTL if `ttlMs` is null. Resolves to whether the
   * key existed. The key keeps its value and its version, and watches receive no event. See `put`
   * for `ifMatch`.
   */
  async touch(key: Data, ttlMs: number | null,
              options: Condition & CallOptions = {}): Promise<boolean> {
    checkOptions("touch", options);
    const request = protocol.encodeTouch(key, ttlMs, options);
    return (await this.#transport.write("Touch", request, options)).version !== null;
  }

  /**
   * Atomically applies up to 128 operations on keys that have the same hash tag. Rejects with
   * TxnConflictError if a condition is not met.
   */
  async txn<const Ops extends readonly TxnOp[]>(
    ops: Ops, options: WriteOptions = {}): Promise<Commit<Ops>> {
    checkOptions("txn", options);
    const encoded = ops.map(protocol.encodeOp);
    const response = await this.#transport.write("Txn", protocol.encodeTxn(encoded), options);
    const results = protocol.decodeTxn(encoded, response) as Results<Ops>;
    return {version: protocol.decodeVersion(response.version), results};
  }

  /** Reads up to 128 keys that have the same hash tag at one point in time. */
  async snapshot(keys: readonly Data[], options: ReadOptions = {}): Promise<(Entry | undefined)[]> {
    checkOptions("snapshot", options);
    const {consistency} = options;
    const ops = keys.map(key => protocol.encodeOp({type: "get", key, consistency}));
    const response = await this.#transport.send("Txn", protocol.encodeTxn(ops), options);
    return protocol.decodeTxn(ops, response) as (Entry | undefined)[];
  }

  /**
   * Executes any number of independent operations, and resolves to their results in order.
   *
   * A batch is not atomic, and only its failed operations are retried. If any operation ultimately
   * fails, the call rejects with BatchError, which also contains the successful results.
   */
  async batch<const Ops extends readonly BatchOp[]>(
    ops: Ops, options: WriteOptions = {}): Promise<Results<Ops>> {
    checkOptions("batch", options);
    return await runBatch(this.#transport, ops, options) as Results<Ops>;
  }

  /**
   * Yields the keys of a range in bytewise order. Pages are fetched on demand, and the timeout
   * applies to each page.
   *
   * A range within one hash tag is read from one snapshot, and the scan throws SnapshotLostError if
   * that snapshot is lost. The pages of any other range are read at different times. The property
   * `isSnapshot` of the result shows which applies.
   */
  scan(range: KeyRange = {}, options: ScanOptions = {}): Scan {
    const entries = this.#readEntries(range, options, value => scan.isSnapshot = value);
    const scan: Scan & {isSnapshot: boolean} = Object.assign(entries, {isSnapshot: false});
    return scan;
  }

  /** Counts the keys of a range by scanning them, with the guarantees and errors of `scan`. */
  async count(range: KeyRange = {}, options: ReadOptions = {}): Promise<number> {
    checkOptions("count", options);
    let count = 0;
    for await (const {items} of this.#readPages(range, {...options, keysOnly: true})) {
      count += items.length;
    }
    return count;
  }

  /**
   * Deletes the keys that start with a prefix, and resolves to their number. It is not atomic, so
   * keys that are written meanwhile may remain. The timeout applies to each request.
   */
  async deletePrefix(prefix: Data, options: CallOptions = {}): Promise<number> {
    checkOptions("deletePrefix", options);
    if (typeof prefix !== "string" && !ArrayBuffer.isView(prefix)) {
      throw new TypeError('prefix must be a string or a Uint8Array, such as "users/"');
    }
    if (protocol.encodeData(prefix).length === 0) {
      throw new TypeError("prefix must not be empty, because every key would be deleted");
    }
    const scanOptions = {...options, keysOnly: true, snapshot: false};
    let count = 0;
    for await (const {items} of this.#readPages({prefix}, scanOptions)) {
      const ops = items.map(({key}) => ({type: "delete", key} as const));
      // The positions in a BatchError would mean nothing to the caller.
      const existed = await this.batch(ops, options).catch(error => {
        throw error instanceof BatchError ? error.cause : error;
      });
      count += existed.filter(Boolean).length;
    }
    return count;
  }

  /**
   * Watches a key or a range. Every write that starts after the promise has resolved is delivered.
   * The timeout applies only to the creation of the watch, but the signal also ends the iteration.
   */
  async watch(target: Data | KeyRange, options: WatchOptions = {}): Promise<Watch> {
    checkOptions("watch", options);
    return Watch.open(this.#transport, target, options);
  }

  /**
   * Acquires a lock, which is not reentrant. If the wait ends first, rejects with LockHeldError if
   * another client holds the lock, and with UnavailableError if the cluster is unavailable.
   */
  async lock(key: Data, options: LockOptions = {}): Promise<Lock> {
    checkOptions("lock", options);
    return Lock.acquire(this.#transport, this.#lockQueues, key, options);
  }

  /**
   * Writes a key with a TTL, and renews it until the helper is closed or another client writes it.
   * The helper re-creates a missing key. The timeout and the signal apply to the first write.
   */
  async keepAlive(key: Data, value: Data, options: KeepAliveOptions): Promise<KeepAlive> {
    checkOptions("keepAlive", options);
    return KeepAlive.start(this.#transport, key, value, options);
  }

  /**
   * Closes all connections. Calls and watches that are in progress fail. Locks and keep-alive
   * helpers stop, and their keys expire, so release them first.
   */
  close(): void {
    this.#transport.endpoints.close();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  async *#readEntries(range: KeyRange, options: ScanOptions,
                      onPage: (isSnapshot: boolean) => void): AsyncGenerator<Entry, void> {
    checkOptions("scan", options);
    for await (const {items, isSnapshot} of this.#readPages(range, options)) {
      onPage(isSnapshot);
      yield* items.map(protocol.decodeEntry);
    }
  }

  async *#readPages(range: KeyRange, options: ScanOptions) {
    const {reverse, keysOnly, consistency, pageSize: limit, segment, totalSegments} = options;
    const request: protocol.Request<"Scan"> = {
      range: protocol.encodeRange(range), reverse, keysOnly, consistency, limit, segment,
      totalSegments, preferSnapshot: options.snapshot ?? true,
    };
    do {
      const page = await this.#transport.send("Scan", request, options);
      yield page;
      request.pageToken = page.nextPageToken;
    } while (request.pageToken.length);
  }
}
