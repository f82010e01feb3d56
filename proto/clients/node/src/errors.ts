import type {Result} from "./types";
import type {Version} from "./version";

/** The name of a gRPC status code. */
export type StatusCode =
  | "CANCELLED" | "UNKNOWN" | "INVALID_ARGUMENT" | "DEADLINE_EXCEEDED" | "NOT_FOUND"
  | "ALREADY_EXISTS" | "PERMISSION_DENIED" | "RESOURCE_EXHAUSTED" | "FAILED_PRECONDITION"
  | "ABORTED" | "OUT_OF_RANGE" | "UNIMPLEMENTED" | "INTERNAL" | "UNAVAILABLE" | "DATA_LOSS"
  | "UNAUTHENTICATED";

/** A failed request. This is the base class of the other errors. */
export class NoriKVError extends Error {
  constructor(readonly code: StatusCode, message: string, options?: {cause?: unknown}) {
    super(message, options);
    this.name = new.target.name;
  }
}

/** Transient failures outlasted the timeout. A write may or may not have been applied. */
export class UnavailableError extends NoriKVError {}

/** A recovery has closed the shard until an operator restores or accepts it. */
export class AwaitingRestoreError extends UnavailableError {}

/** No gateway was reachable, and at least one TLS handshake was rejected by either side. */
export class TlsError extends NoriKVError {}

/** A condition was not met, and nothing was written. */
export class ConflictError extends NoriKVError {}

export class TxnConflictError extends ConflictError {
  /** `conflicts` maps the position of each failed operation to the current version of its key. */
  constructor(message: string, readonly conflicts: ReadonlyMap<number, Version>) {
    super("FAILED_PRECONDITION", message);
  }
}

/** Some operations of a batch failed. The cause is the error of the first failed operation. */
export class BatchError extends NoriKVError {
  /** `results` has the result or the error of each operation, in request order. */
  constructor(cause: NoriKVError, readonly results: readonly (Result | NoriKVError)[]) {
    super(cause.code, `ops[${results.indexOf(cause)}]: ${cause.message}`, {cause});
  }
}

/** The snapshot of a scan was lost, so its remaining pages cannot be read. Start it again. */
export class SnapshotLostError extends NoriKVError {}

/** Another client held the lock when the wait ended. */
export class LockHeldError extends NoriKVError {}

/** A lock could not be renewed in time, or another client deleted or overwrote its key. */
export class LockLostError extends NoriKVError {}

/** @internal An attempt that ended without a status from a gateway. */
export class ConnectionError extends UnavailableError {
  constructor(readonly endpoint: string,
              readonly reason: "broken" | "dropped" | "silent" | "timeout" | "tls",
              details: string) {
    super(reason === "timeout" ? "DEADLINE_EXCEEDED" : "UNAVAILABLE", `${endpoint}: ${details}`);
  }
}

/** @internal Returns the error for a gateway's status. The message prefixes are stable. */
export function statusError(code: StatusCode, message: string): NoriKVError {
  if (message.startsWith("AWAITING_RESTORE")) {
    return new AwaitingRestoreError(code, message);
  }
  if (message.startsWith("SNAPSHOT_LOST")) {
    return new SnapshotLostError(code, message);
  }
  if (isTransientCode(code) || /^(OVERLOADED|DISK_FULL|RETRY_WINDOW)/.test(message)) {
    return new UnavailableError(code, message);
  }
  if (code === "ALREADY_EXISTS" || /^(version mismatch|the key does not exist)/.test(message)) {
    return new ConflictError(code, message);
  }
  return new NoriKVError(code, message);
}

/** @internal Depending on the timing, gRPC reports a broken connection with any of these codes. */
export function isTransientCode(code: StatusCode): boolean {
  return ["UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "INTERNAL", "UNKNOWN"].includes(code);
}

/** @internal A closed shard needs an operator, so retrying would only delay the error. */
export function isTransient(error: unknown): error is UnavailableError {
  return error instanceof UnavailableError && !(error instanceof AwaitingRestoreError);
}
