/// <reference types="node" preserve="true" />

export {Client} from "./client";
export {
  AwaitingRestoreError, BatchError, ConflictError, LockHeldError, LockLostError, NoriKVError,
  SnapshotLostError, TlsError, TxnConflictError, UnavailableError, type StatusCode,
} from "./errors";
export type {KeepAlive} from "./keep-alive";
export type {Lock} from "./lock";
export type * from "./types";
export {ABSENT, compareVersions, type Version} from "./version";
export type {Watch} from "./watch";
