// Changes the lifetime of a key, also on clusters that do not have the Touch operation yet.

import {ConflictError, NoriKVError, statusError, UnavailableError} from "./errors";
import {decodeGet, encodePut, encodeTouch} from "./protocol";
import type {Options, Transport} from "./transport";
import type {CallOptions, Condition, Data} from "./types";
import {ABSENT, type Version} from "./version";

/** Implements `Client.touch`. */
export async function touch(transport: Transport, key: Data, ttlMs: number | null,
                            options: Condition & CallOptions): Promise<boolean> {
  const request = encodeTouch(key, ttlMs, options);
  const shared = {signal: options.signal, deadline: transport.deadline(options)};
  const response = await transport.write("Touch", request, shared).catch(ignoreUnimplemented);
  return response ? response.version !== null
                  : rewrite(transport, request.key, request.ttlMs, options.ifMatch, shared);
}

/**
 * Restarts the TTL of a key that has the version `ifMatch`, and otherwise throws ConflictError.
 * Returns false if the cluster does not have Touch, in which case the caller must write the key.
 * A renewal is harmless to repeat, so it needs no idempotency key.
 */
export async function tryRenew(transport: Transport, key: Buffer, ttlMs: number, ifMatch: Version,
                               options: Options): Promise<boolean> {
  const request = encodeTouch(key, ttlMs, {ifMatch});
  return await transport.send("Touch", request, options).catch(ignoreUnimplemented) !== undefined;
}

function ignoreUnimplemented(error: unknown): undefined {
  if (!(error instanceof NoriKVError && error.code === "UNIMPLEMENTED")) {
    throw error;
  }
}

/** Reads a key, and writes the same value on the condition that the version has not changed. */
function rewrite(transport: Transport, key: Buffer, ttlMs: number | undefined,
                 ifMatch: Version | undefined, options: Options): Promise<boolean> {
  return transport.newCall(options).retry(async () => {
    const entry = decodeGet(key, await transport.send("Get", {key}, options));
    const found = entry?.version ?? ABSENT;
    if (ifMatch !== undefined && ifMatch !== found) {
      throw statusError("FAILED_PRECONDITION",
                        `version mismatch: expected ${ifMatch}, found ${found}`);
    }
    if (entry) {
      const put = encodePut(key, entry.value, {ttlMs, ifMatch: found});
      await transport.write("Put", put, options).catch(error => {
        // Like a transient failure, a conflict causes another attempt.
        throw error instanceof ConflictError
          ? new UnavailableError("ABORTED", "the key was changed concurrently") : error;
      });
    }
    return entry !== undefined;
  });
}
