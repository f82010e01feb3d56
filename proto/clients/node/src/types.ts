import type {Version} from "./version";

/** A key, a prefix or a value. Strings are encoded as UTF-8. */
export type Data = string | Uint8Array;

export type Consistency = "lease" | "linearizable" | "bounded_staleness" | "stale_ok";

export interface ClientOptions {
  /**
   * The gRPC addresses of gateways, as an array or separated by commas. The client starts at a
   * random one. The default is `127.0.0.1:7447`.
   */
  endpoints?: string | readonly string[];
  /** Enables TLS. With `{}`, the client trusts the default authorities of Node.js. */
  tls?: TlsOptions;
  token?: string;
  /** How long a call is retried unless it has its own timeout. The default is 30 seconds. */
  timeoutMs?: number;
  /** The gRPC deadline of one attempt. The default is 5 seconds. */
  attemptTimeoutMs?: number;
}

/** The PEM files are read for each new connection, so they can be rotated. */
export interface TlsOptions {
  /** The authority that issued the server certificates. */
  caFile?: string;
  /** The client certificate and its private key, if the cluster requires them. */
  certFile?: string;
  keyFile?: string;
  /** The name to verify in server certificates. The default is the host of the endpoint. */
  serverName?: string;
}

export interface CallOptions {
  /** How long the call is retried. It may be longer than the client's timeout, or `Infinity`. */
  timeoutMs?: number;
  /** Cancels the call, which then rejects with the signal's reason. A write may still apply. */
  signal?: AbortSignal;
}

export interface ReadOptions extends CallOptions {
  /** The default is `lease`. */
  consistency?: Consistency;
}

export interface WriteOptions extends CallOptions {
  /**
   * Replaces the generated idempotency key. Set it only if you need to repeat the call, for example
   * after your process restarts. The cluster retains such a key for 24 hours by default.
   */
  idempotencyKey?: string;
}

export interface Condition {
  /** The version that the key must have, or `ABSENT` if the key must not exist. */
  ifMatch?: Version;
}

export interface Lifetime {
  /** The lifetime of the key. By default, the key never expires. */
  ttlMs?: number;
}

export interface PutOptions extends Condition, Lifetime {
  /**
   * Leaves the expiration time of an existing key unchanged. `ttlMs` then applies to a new key.
   * Without `ttlMs`, a missing key causes ConflictError, unless `ifMatch` is `ABSENT`.
   */
  keepTtl?: boolean;
}

/** The keys that start with `prefix` and lie in [start, end). */
export interface KeyRange {
  prefix?: Data;
  start?: Data;
  end?: Data;
}

export interface ScanOptions extends ReadOptions {
  reverse?: boolean;
  keysOnly?: boolean;
  /** The maximum number of keys per request. The default is 1,000. */
  pageSize?: number;
  /** To scan in parallel, give each of `totalSegments` workers a different segment, from 0. */
  segment?: number;
  totalSegments?: number;
  /**
   * Whether a range within one hash tag is read from one snapshot. The default is true. Set it to
   * false if the scan must continue when the snapshot would be lost.
   */
  snapshot?: boolean;
}

/** The keys of a range. Create it with `Client.scan`. */
export interface Scan extends AsyncGenerator<Entry, void> {
  /**
   * Whether all pages so far were read from one snapshot. It is false before the first page, and
   * for a range that spans hash tags.
   */
  readonly isSnapshot: boolean;
}

export interface WatchOptions extends CallOptions {
  /** Whether the first update is a reset with the existing keys. The default is true. */
  initialState?: boolean;
  keysOnly?: boolean;
  /** Continues an earlier watch of the same keys, instead of reading the initial state. */
  resumeToken?: Uint8Array;
}

export interface LockOptions {
  /** The value of the lock's key, which other clients can read. The default is `HOSTNAME:PID`. */
  value?: Data;
  /** How long the lock outlives a failed holder. The default is 20 seconds, and the minimum 1. */
  ttlMs?: number;
  /** How long to wait for the lock. By default, the wait is unlimited. */
  waitMs?: number;
  /** Cancels the wait. It has no effect once the lock has been acquired. */
  signal?: AbortSignal;
}

export interface KeepAliveOptions extends CallOptions {
  /** How long the key outlives this process. */
  ttlMs: number;
  /**
   * Receives the error of a renewal that has failed or timed out. Renewals continue, except after a
   * ConflictError, which means that another client has written the key.
   */
  onError?: (error: Error) => void;
}

export interface GetOp {
  type: "get";
  key: Data;
  consistency?: Consistency;
}

export interface PutOp extends PutOptions {
  type: "put";
  key: Data;
  value: Data;
}

export interface DeleteOp extends Condition {
  type: "delete";
  key: Data;
}

export interface IncrementOp extends Lifetime {
  type: "increment";
  key: Data;
  /** The default is 1. */
  delta?: bigint | number;
}

/** Changes the TTL of an existing key. */
export interface TouchOp extends Condition {
  type: "touch";
  key: Data;
  /** The new lifetime, or null if the key must never expire. */
  ttlMs: number | null;
}

/** Requires that a key have the version `ifMatch`, or that it exist if no version is given. */
export interface CheckOp extends Condition {
  type: "check";
  key: Data;
}

export type BatchOp = GetOp | PutOp | DeleteOp | IncrementOp | TouchOp;
export type TxnOp = PutOp | DeleteOp | IncrementOp | TouchOp | CheckOp;
export type Op = BatchOp | TxnOp;

/** An operation has the same result as the client's method of the same name. */
export type Result<T extends Op = Op> = {
  get: Entry | undefined;
  put: Version;
  delete: boolean;
  increment: Counter;
  touch: boolean;
  check: undefined;
}[T["type"]];

export type Results<Ops extends readonly Op[]> = {-readonly [I in keyof Ops]: Result<Ops[I]>};

export interface Entry {
  key: Buffer;
  value: Buffer;
  version: Version;
  /** The remaining lifetime, or undefined if the key never expires. */
  ttlMs: number | undefined;
}

/** The state of a key after an increment. */
export interface Counter {
  value: bigint;
  version: Version;
  ttlMs: number | undefined;
}

/** A successful transaction. */
export interface Commit<Ops extends readonly TxnOp[] = TxnOp[]> {
  /** The version of all keys that the transaction wrote. */
  version: Version;
  results: Results<Ops>;
}

/** A change of a key. Only a put has a value and a TTL. */
export interface WatchEvent extends Entry {
  type: "put" | "delete" | "expire";
}

/** Events to apply together. A transaction is never split across updates. */
export interface WatchUpdate {
  events: WatchEvent[];
  /** If true, the events are one put for each existing key, and they replace all earlier state. */
  reset: boolean;
}
