// Rejects unknown options, which the compiler cannot do for JavaScript callers. Ignoring `ttl`
// instead of `ttlMs`, for example, would make a key permanent.

const CALL = ["timeoutMs", "signal"];
const READ = ["consistency", ...CALL];
const WRITE = ["idempotencyKey", ...CALL];
const PUT = ["ttlMs", "keepTtl", "ifMatch"];
const OP = ["type", "key"];

/** The property names of the interfaces in types.ts, and of the adapters' options. */
const NAMES = {
  Client: ["endpoints", "tls", "token", "timeoutMs", "attemptTimeoutMs"],
  tls: ["caFile", "certFile", "keyFile", "serverName"],
  get: READ,
  put: [...PUT, ...WRITE],
  delete: ["ifMatch", ...WRITE],
  increment: ["ttlMs", ...WRITE],
  touch: ["ifMatch", ...CALL],
  txn: WRITE,
  snapshot: READ,
  batch: WRITE,
  scan: ["reverse", "keysOnly", "pageSize", "segment", "totalSegments", "snapshot", ...READ],
  count: READ,
  deletePrefix: CALL,
  watch: ["initialState", "keysOnly", "resumeToken", ...CALL],
  lock: ["value", "ttlMs", "waitMs", "signal"],
  keepAlive: ["ttlMs", "onError", ...CALL],
  "a range": ["prefix", "start", "end"],
  "a get operation": [...OP, "consistency"],
  "a put operation": [...OP, "value", ...PUT],
  "a delete operation": [...OP, "ifMatch"],
  "an increment operation": [...OP, "delta", "ttlMs"],
  "a touch operation": [...OP, "ttlMs", "ifMatch"],
  "a check operation": [...OP, "ifMatch"],
  KeyvStore: ["prefix"],
  SessionStore: ["prefix", "ttlMs"],
};

/** Throws TypeError unless `options` is an object whose defined properties apply to `owner`. */
export function checkOptions(owner: keyof typeof NAMES, options: object): void {
  if (typeof options !== "object" || options === null) {
    throw new TypeError(`the options of ${owner} must be an object`);
  }
  const names = NAMES[owner];
  for (const name of Object.keys(options)) {
    if (!names.includes(name) && (options as Record<string, unknown>)[name] !== undefined) {
      throw new TypeError(`unknown option "${name}" for ${owner}; expected ${names.join(", ")}`);
    }
  }
}
