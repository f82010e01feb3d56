// The conformance driver of the TypeScript client. Its argument is the path of kv.proto.
import * as grpc from "@grpc/grpc-js";
import {loadSync} from "@grpc/proto-loader";
import {randomUUID} from "node:crypto";
import {once} from "node:events";
import {readFileSync} from "node:fs";
import {createInterface} from "node:readline";
import {promisify} from "node:util";
import * as norikv from "norikv-client";

type Command = Record<string, any>;

const clients = new Map<string, norikv.Client>();
const watches = new Map<string, norikv.Watch>();
const locks = new Map<string, {lock: norikv.Lock; unlocked: AbortController}>();
const helpers = new Map<string, norikv.KeepAlive>();
const running = new Map<number, AbortController>();

const bytes = (text = "") => Buffer.from(text, "latin1");
const client = (command: Command) => clients.get(command.client)!;

function openClient(command: Command): norikv.Client {
  const {endpoints, token, ca_file: caFile, cert_file: certFile, key_file: keyFile} = command;
  const tls = caFile ? {caFile, certFile, keyFile} : undefined;
  return new norikv.Client({endpoints, token, tls, timeoutMs: command.default_timeout_ms});
}

/** Translates the optional fields of any command. */
function options(command: Command) {
  return {
    timeoutMs: command.timeout_ms, signal: running.get(command.id)?.signal,
    consistency: command.consistency, idempotencyKey: command.idempotency_key,
    ifMatch: command.if_match, ttlMs: command.ttl_ms || undefined, keepTtl: command.keep_ttl,
    reverse: command.reverse, keysOnly: command.keys_only, pageSize: command.page_size,
    initialState: command.initial_state, waitMs: command.wait_ms,
  };
}

function toOp(op: Command) {
  return {
    ...options(op), type: op.op, key: bytes(op.key),
    value: op.op === "put" ? bytes(op.value) : undefined,
    delta: op.op === "increment" ? BigInt(op.delta ?? 1) : undefined,
  };
}

function toItem({key, value, version, ttlMs = 0}: norikv.Entry) {
  return {key: key.toString("latin1"), value: value.toString("latin1"), version, ttl_ms: ttlMs};
}

function toResult(result: norikv.Result) {
  switch (typeof result) {
    case "undefined":
      return null;
    case "string":
      return {version: result};
    case "boolean":
      return {deleted: result};
    default:
      return "key" in result ? toItem(result) : {value: String(result.value)};
  }
}

const ERROR_CLASSES = Object.entries({
  unavailable: [norikv.UnavailableError], conflict: [norikv.ConflictError], tls: [norikv.TlsError],
  lock_held: [norikv.LockHeldError], lock_lost: [norikv.LockLostError],
  snapshot_lost: [norikv.SnapshotLostError], invalid: [TypeError, RangeError],
});
const ERROR_CODES: Record<string, string> = {
  UNAUTHENTICATED: "unauthenticated", PERMISSION_DENIED: "permission_denied",
  INVALID_ARGUMENT: "invalid", CANCELLED: "canceled",
};

function toError(error: any) {
  const kind = ERROR_CLASSES.find(([, types]) => types.some(type => error instanceof type))?.[0];
  return {error: kind ?? ERROR_CODES[error.code] ?? "other", message: error.message};
}

function toOutcome(outcome: norikv.Result | Error) {
  return outcome instanceof Error ? toError(outcome) : {result: toResult(outcome)};
}

/** Returns a function that sends the benchmark's request with bare stubs. */
async function openStubs(command: Command, value: Buffer) {
  const definition = loadSync(process.argv[2], {longs: String, enums: String, defaults: true});
  const {Kv} = (grpc.loadPackageDefinition(definition) as any).norikv.v1;
  const [ca, key, certificate] =
    [command.ca_file, command.key_file, command.cert_file].map(file => file && readFileSync(file));
  const credentials = ca ? grpc.credentials.createSsl(ca, key, certificate)
                         : grpc.credentials.createInsecure();
  // These options make the stubs faster, so the comparison would be unfair without them.
  const stub = new Kv(command.endpoints[0], credentials,
                      {"grpc.enable_retries": 0, "grpc.enable_channelz": 0});
  const metadata = new grpc.Metadata();
  metadata.set("authorization", `Bearer ${command.token}`);
  const [getTime, get, put] = ["GetTime", "Get", "Put"].map(name => {
    const send = promisify(stub[name]).bind(stub);
    return (request: object) => send(request, metadata, {deadline: Date.now() + 5000});
  });
  const offsetMs = Number((await getTime({})).timeMs) - Date.now();
  const send = (key: Buffer) => command.method === "get" ? get({key}) : put({
    key, value, retryUntilMs: Date.now() + offsetMs + 31_000,
    idempotencyKey: Date.now().toString(16).padStart(12, "0") + randomUUID().slice(-17),
  });
  return {send, close: () => stub.close()};
}

function openLibrary(command: Command, value: Buffer) {
  const kv = openClient({...command, endpoints: command.endpoints.slice(0, 1)});
  const send = (key: Buffer) => command.method === "get" ? kv.get(key) : kv.put(key, value);
  return {send, close: () => kv.close()};
}

async function bench(command: Command) {
  const open = command.mode === "stubs" ? openStubs : openLibrary;
  const {send, close} = await open(command, bytes(command.value));
  try {
    await send(bytes(`${command.key}0`));
    const start = performance.now();
    let operations = 0;
    await Promise.all(Array.from({length: command.callers}, async (_, number) => {
      const key = bytes(`${command.key}${number}`);
      for (; performance.now() - start < command.duration_ms; operations++) {
        await send(key);
      }
    }));
    return {operations, seconds: (performance.now() - start) / 1000};
  } finally {
    close();
  }
}

const handlers: Record<string, (c: Command) => unknown> = {
  hello: () => ({unsupported: []}),
  open: c => void clients.set(c.client, openClient(c)),
  close: c => client(c).close(),
  cancel: c => running.get(c.target)?.abort(new norikv.NoriKVError("CANCELLED", "canceled")),
  bench,

  get: c => client(c).get(bytes(c.key), options(c)).then(toResult),
  put: c => client(c).put(bytes(c.key), bytes(c.value), options(c)).then(toResult),
  delete: c => client(c).delete(bytes(c.key), options(c)).then(toResult),
  increment: c => client(c).increment(bytes(c.key), BigInt(c.delta), options(c)).then(toResult),
  async touch(c) {
    const {ttlMs = null, ...rest} = options(c);
    return {existed: await client(c).touch(bytes(c.key), ttlMs, rest)};
  },
  async batch(c) {
    const ops: norikv.BatchOp[] = c.ops.map(toOp);
    try {
      return {results: (await client(c).batch(ops, options(c))).map(toOutcome)};
    } catch (error) {
      if (error instanceof norikv.BatchError) {
        return {results: error.results.map(toOutcome)};
      }
      throw error;
    }
  },
  async txn(c) {
    const ops: norikv.TxnOp[] = c.ops.map(toOp);
    try {
      const results = c.ops[0]?.op === "get"
        ? await client(c).snapshot(ops.map(({key}) => key), options(c))
        : (await client(c).txn(ops, options(c))).results;
      return {succeeded: true, results: results.map(toOutcome)};
    } catch (error) {
      if (error instanceof norikv.TxnConflictError) {
        return {succeeded: false};
      }
      throw error;
    }
  },
  async scan(c) {
    const range = {prefix: bytes(c.prefix), start: bytes(c.start), end: bytes(c.end)};
    const items = [];
    for await (const entry of client(c).scan(range, options(c))) {
      items.push(toItem(entry));
    }
    return {items};
  },
  count: async c => ({count: await client(c).count({prefix: bytes(c.prefix)}, options(c))}),
  delete_prefix: async c => ({count: await client(c).deletePrefix(bytes(c.prefix), options(c))}),

  async watch(c) {
    const target = "key" in c ? bytes(c.key) : {prefix: bytes(c.prefix)};
    watches.set(c.handle, await client(c).watch(target, options(c)));
  },
  async watch_next(c) {
    const {value} = await watches.get(c.handle)!.next();
    return value && {...value, events: value.events.map(e => ({type: e.type, ...toItem(e)}))};
  },
  watch_close: c => watches.get(c.handle)!.close(),

  async lock(c) {
    const value = "value" in c ? bytes(c.value) : undefined;
    const lock = await client(c).lock(bytes(c.key), {...options(c), value});
    locks.set(c.handle, {lock, unlocked: new AbortController()});
    return {token: lock.fencingToken};
  },
  lock_check: c => ({held: locks.get(c.handle)!.lock.held}),
  async lock_wait_lost(c) {
    const {lock, unlocked} = locks.get(c.handle)!;
    if (!lock.signal.aborted) {
      await once(lock.signal, "abort", {signal: unlocked.signal});
    }
  },
  unlock(c) {
    const {lock, unlocked} = locks.get(c.handle)!;
    unlocked.abort();
    return lock.release();
  },

  async keep_alive(c) {
    helpers.set(c.handle, await client(c).keepAlive(bytes(c.key), bytes(c.value), options(c)));
  },
  async keep_alive_wait_lost(c) {
    const {signal} = helpers.get(c.handle)!;
    if (!signal.aborted) {
      await once(signal, "abort");
    }
  },
  keep_alive_close: c => helpers.get(c.handle)!.close(),
};

async function execute(command: Command): Promise<void> {
  const {id, op} = command;
  running.set(id, new AbortController());
  try {
    console.log(JSON.stringify({id, result: await handlers[op](command) ?? null}));
  } catch (error) {
    console.log(JSON.stringify({id, ...toError(error)}));
  }
  running.delete(id);
}

for await (const line of createInterface({input: process.stdin})) {
  void execute(JSON.parse(line));
}
// The process exits only if the closed clients leave nothing behind.
clients.forEach(client => client.close());
