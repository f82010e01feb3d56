import {BatchError, isTransient, NoriKVError} from "./errors";
import {decodeError, decodeResult, encodeOp, type EncodedOp} from "./protocol";
import {newIdempotencyKey} from "./retry-window";
import type {Options, Transport} from "./transport";
import type {BatchOp, Result, WriteOptions} from "./types";

const MAX_REQUEST_OPS = 1000;
const MAX_REQUEST_BYTES = 1 << 20;

interface Item extends EncodedOp {
  idempotencyKey: string;
  outcome?: Result | NoriKVError;
}

/** Executes a batch of any length. Throws BatchError if any operation ultimately fails. */
export async function runBatch(transport: Transport, ops: readonly BatchOp[],
                               options: WriteOptions): Promise<Result[]> {
  const id = options.idempotencyKey || newIdempotencyKey();
  const items = ops.map((op, i): Item => ({...encodeOp(op), idempotencyKey: `${id}/${i}`}));
  checkIndependent(items);
  // The caller's timeout applies to the whole batch, and the client's timeout to each request.
  const deadline = options.timeoutMs === undefined ? undefined : transport.deadline(options);

  let failure: NoriKVError | undefined;
  for (const chunk of splitIntoRequests(items)) {
    const pending = new Set(chunk);
    failure ??= await sendRequest(transport, pending, {...options, deadline});
    if (failure) {
      pending.forEach(item => item.outcome = failure);
    }
  }

  const outcomes = items.map(item => item.outcome);
  const error = outcomes.find(outcome => outcome instanceof NoriKVError);
  if (error) {
    throw new BatchError(error, outcomes);
  }
  return outcomes as Result[];
}

/** The gateway would detect dependent operations only if they were in the same request. */
function checkIndependent(items: Item[]): void {
  const firstUses = new Map<string, number>();
  items.forEach(({type, request}, i) => {
    if (type === "check") {
      throw new TypeError(`ops[${i}]: a check is allowed only in a transaction`);
    }
    const key = request.key.toString("latin1");
    const first = firstUses.get(key);
    if (first === undefined) {
      firstUses.set(key, i);
    } else if (type !== "get" || items[first].type !== "get") {
      throw new NoriKVError("INVALID_ARGUMENT", `ops[${i}]: ops[${first}] has the same key, and a `
                            + "key that is written must not be used by another operation");
    }
  });
}

function* splitIntoRequests(items: Item[]): Generator<Item[]> {
  let chunk: Item[] = [];
  let bytes = 0;
  for (const item of items) {
    const size = item.request.key.length + (item.request.value?.length ?? 0);
    if (chunk.length === MAX_REQUEST_OPS || (chunk.length && bytes + size > MAX_REQUEST_BYTES)) {
      yield chunk;
      [chunk, bytes] = [[], 0];
    }
    chunk.push(item);
    bytes += size;
  }
  if (chunk.length) {
    yield chunk;
  }
}

/**
 * Sends the pending operations, and removes each one when its outcome is final. Returns the error
 * if the request has failed as a whole.
 */
async function sendRequest(transport: Transport, pending: Set<Item>,
                           options: Options): Promise<NoriKVError | undefined> {
  const call = transport.newCall(options);
  const window = transport.newWindow(call, options);
  let lastOpError: NoriKVError | undefined;

  const attempt = async () => {
    const sent = [...pending];
    const retryUntilMs = sent.some(({type}) => type !== "get") ? await window.untilMs() : 0;
    const ops = sent.map(({type, request, idempotencyKey}) =>
      ({[type]: type === "get" ? request : {...request, idempotencyKey, retryUntilMs}}));
    const connection = call.connection();
    const {results} = await call.send("Batch", {ops}, connection).catch(error => {
      window.recordFailure(error);
      throw error;
    });

    const errors: NoriKVError[] = [];
    sent.forEach((item, i) => {
      const error = results[i].code ? decodeError(results[i]) : undefined;
      // A value that did not fit into this response can fit into the next one.
      const didNotFit = item.type === "get" && error?.code === "RESOURCE_EXHAUSTED";
      item.outcome = error ?? decodeResult(item, results[i]);
      if (isTransient(error)) {
        errors.push(error);
        window.recordFailure(error);
        connection.report(error);
      } else if (!didNotFit) {
        pending.delete(item);
      }
    });
    if (errors.length) {
      throw lastOpError = errors[0];
    }
  };

  try {
    while (pending.size) {
      await call.retry(attempt);
    }
  } catch (error) {
    options.signal?.throwIfAborted();
    if (!(error instanceof NoriKVError)) {
      throw error;
    }
    if (!lastOpError || error.cause !== lastOpError) {
      return error;
    }
  }
  return undefined;
}
