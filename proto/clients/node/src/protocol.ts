// The messages of the gRPC API, and their conversion from and to the public types.

import {inspect} from "node:util";
import {status, type ClientDuplexStream, type MethodDefinition} from "@grpc/grpc-js";
import {fromJSON} from "@grpc/proto-loader";

import {NoriKVError, statusError, TxnConflictError, type StatusCode} from "./errors";
import descriptor from "./generated/descriptor.json";
import type {GetResponse__Output} from "./generated/norikv/v1/GetResponse";
import type {IncrementResponse__Output} from "./generated/norikv/v1/IncrementResponse";
import type {KeyValue__Output} from "./generated/norikv/v1/KeyValue";
import type {KvDefinition} from "./generated/norikv/v1/Kv";
import type {OpResult__Output} from "./generated/norikv/v1/OpResult";
import type {Version__Output} from "./generated/norikv/v1/Version";
import {checkOptions} from "./options";
import type * as api from "./types";
import {ABSENT, type Version} from "./version";

export type Method = keyof KvDefinition;
export type Request<M extends Method> = Parameters<KvDefinition[M]["requestSerialize"]>[0];
export type Response<M extends Method> = ReturnType<KvDefinition[M]["responseDeserialize"]>;
export type DuplexStream<M extends Method> = ClientDuplexStream<Request<M>, Response<M>>;

/** The gRPC status of a call or a stream, or of one call or watch on a shared stream. */
export interface Status {
  code: number;
  details: string;
}

// 64-bit integers are strings, because a number cannot represent all of them.
const definitions = fromJSON(descriptor as object, {longs: String, enums: String, defaults: true});

export const methods = definitions["norikv.v1.Kv"] as unknown as {
  [M in Method]: MethodDefinition<Request<M>, Response<M>>;
};

export function checkDuration(name: string, ms: number, minimum = 0): number {
  if (typeof ms !== "number" || !(ms >= minimum)) {
    throw new RangeError(`${name} must be a number of at least ${minimum}; got ${ms}`);
  }
  return ms;
}

/** Returns a copy, because retries and renewals can follow a change of the caller's buffer. */
export function encodeData(data: api.Data): Buffer {
  if (typeof data === "string") {
    return Buffer.from(data);
  }
  // Protobuf would treat a missing value as empty, which as a prefix matches every key.
  if (!ArrayBuffer.isView(data)) {
    throw new TypeError(`keys and values must be strings or Uint8Arrays; got ${typeof data}`);
  }
  return Buffer.from(new Uint8Array(data.buffer, data.byteOffset, data.byteLength));
}

export function encodeRange(range: api.KeyRange) {
  if (typeof range !== "object" || ArrayBuffer.isView(range)) {
    throw new TypeError('a range must be an object, such as {prefix: "users/"}');
  }
  checkOptions("a range", range);
  const {prefix = "", start = "", end = ""} = range;
  return {prefix: encodeData(prefix), start: encodeData(start), end: encodeData(end)};
}

/** Rounds up, because 0 would make the key permanent. */
export function encodeTtl(ttlMs: number | undefined): number | undefined {
  if (ttlMs !== undefined && !(Number.isFinite(ttlMs) && ttlMs > 0)) {
    throw new RangeError(`ttlMs must be a positive, finite number; got ${ttlMs}`);
  }
  return ttlMs && Math.ceil(ttlMs);
}

function encodeVersion(version: Version | undefined) {
  if (version === undefined) {
    return undefined;
  }
  const match = typeof version === "string" && /^(\d+)\.(\d+)$/.exec(version);
  if (!match) {
    throw new TypeError(`ifMatch must be a version such as "3.14", or ABSENT; got ${version}`);
  }
  return {term: match[1], index: match[2]};
}

function encodeDelta(delta: bigint | number): string {
  if (typeof delta === "bigint" ? BigInt.asIntN(64, delta) !== delta
                                : !Number.isSafeInteger(delta)) {
    throw new RangeError(`delta must be a safe integer or a signed 64-bit bigint; got ${delta}`);
  }
  return String(delta);
}

export function encodeGet(key: api.Data, {consistency}: api.ReadOptions) {
  return {key: encodeData(key), consistency};
}

export function encodePut(key: api.Data, value: api.Data, options: api.PutOptions) {
  return {
    key: encodeData(key),
    value: encodeData(value),
    ttlMs: encodeTtl(options.ttlMs),
    keepTtl: options.keepTtl,
    ifMatch: encodeVersion(options.ifMatch),
  };
}

/** Encodes a delete or a check. */
export function encodeCondition(key: api.Data, {ifMatch}: api.Condition) {
  return {key: encodeData(key), ifMatch: encodeVersion(ifMatch)};
}

export function encodeIncrement(key: api.Data, delta: bigint | number, {ttlMs}: api.Lifetime) {
  return {key: encodeData(key), delta: encodeDelta(delta), ttlMs: encodeTtl(ttlMs)};
}

/** A TTL of null removes the expiration time. A missing TTL is rejected. */
export function encodeTouch(key: api.Data, ttlMs: number | null, {ifMatch}: api.Condition) {
  if (ifMatch === ABSENT) {
    throw new TypeError("ifMatch must not be ABSENT, because a touch cannot create a key");
  }
  if (ttlMs !== null && !(Number.isFinite(ttlMs) && ttlMs > 0)) {
    throw new RangeError("the TTL of a touch must be a positive number of milliseconds, or null " +
                         `to make the key permanent; got ${inspect(ttlMs)}`);
  }
  return {
    key: encodeData(key),
    ttlMs: encodeTtl(ttlMs ?? undefined),
    ifMatch: encodeVersion(ifMatch),
  };
}

/** An operation with the request that an `Op` message has in the field `type`. */
export interface EncodedOp {
  type: api.Op["type"];
  request: {key: Buffer; value?: Buffer};
}

export function encodeOp(op: api.Op): EncodedOp {
  const {type} = op;
  switch (type) {
    case "get":
      checkOptions("a get operation", op);
      return {type, request: encodeGet(op.key, op)};
    case "put":
      checkOptions("a put operation", op);
      return {type, request: encodePut(op.key, op.value, op)};
    case "delete":
    case "check":
      checkOptions(`a ${type} operation`, op);
      return {type, request: encodeCondition(op.key, op)};
    case "increment":
      checkOptions("an increment operation", op);
      return {type, request: encodeIncrement(op.key, op.delta ?? 1, op)};
    case "touch":
      checkOptions("a touch operation", op);
      return {type, request: encodeTouch(op.key, op.ttlMs, op)};
    default:
      throw new TypeError(`unknown operation type ${type satisfies never}`);
  }
}

export function encodeTxn(ops: EncodedOp[]): Request<"Txn"> {
  return {ops: ops.map(({type, request}) => ({[type]: request}))};
}

export function decodeCode(code: number): StatusCode {
  return (status[code] ?? "UNKNOWN") as StatusCode;
}

export function decodeVersion(message: Version__Output | null): Version {
  return message ? `${message.term}.${message.index}` as Version : ABSENT;
}

function decodeTtl(ttlMs: string | undefined): number | undefined {
  return Number(ttlMs) || undefined;
}

export function decodeEntry({key, value, version, ttlMs}: KeyValue__Output): api.Entry {
  return {key, value, version: decodeVersion(version), ttlMs: decodeTtl(ttlMs)};
}

export function decodeGet(key: Buffer, response: GetResponse__Output): api.Entry | undefined {
  const {value, version, meta} = response;
  return version ? decodeEntry({key, value, version, ttlMs: meta.ttl_ms}) : undefined;
}

export function decodeCounter({value, version, ttlMs}: IncrementResponse__Output): api.Counter {
  return {value: BigInt(value), version: decodeVersion(version), ttlMs: decodeTtl(ttlMs)};
}

export function decodeResult({type, request}: EncodedOp, result: OpResult__Output): api.Result {
  switch (type) {
    case "get":
      return decodeGet(request.key, result.get!);
    case "put":
      return decodeVersion(result.put!.version);
    case "delete":
      return result.delete!.tombstoned;
    case "increment":
      return decodeCounter(result.increment!);
    case "touch":
      return result.touch!.version !== null;
    case "check":
      return undefined;
  }
}

export function decodeError({code, message}: OpResult__Output): NoriKVError {
  return statusError(decodeCode(code), message);
}

/** Returns the results of a transaction, or throws if it did not succeed. */
export function decodeTxn(ops: EncodedOp[], {succeeded, results}: Response<"Txn">): api.Result[] {
  if (succeeded) {
    return ops.map((op, i) => decodeResult(op, results[i]));
  }
  const failed = [...results.entries()].filter(([, result]) => result.code);
  const message = failed.map(([i, result]) => `ops[${i}]: ${result.message}`).join("; ");
  // Only a failed condition is a conflict. After a failed increment or an exceeded limit, a caller
  // that retries conflicts would loop forever.
  const conflicts = new Map<number, Version>();
  let code: StatusCode = "FAILED_PRECONDITION";
  for (const [i, result] of failed.filter(([i]) => ops[i].type !== "increment")) {
    code = decodeCode(result.code);
    if (code === "FAILED_PRECONDITION" || code === "ALREADY_EXISTS") {
      conflicts.set(i, decodeVersion(result.currentVersion));
    }
  }
  throw conflicts.size ? new TxnConflictError(message, conflicts) : new NoriKVError(code, message);
}
