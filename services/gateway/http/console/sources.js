/* Reads and writes keys. A source is either the native API or the user's keyspace, and has these
 * methods:
 *
 *   scan({prefix, start, end, reverse, pageToken, limit}, signal)
 *     Returns {items, pageToken}. An item is {key, version, ttlMs, expiresMs}. The last token is
 *     empty. `start` and `end` are optional, and must begin with the prefix.
 *   get(keys, signal)
 *     Returns for each key an entry, which is an item with `value` and `lease`, or null if the key
 *     is missing.
 *   write({key, version, value, ttlMs})
 *     Puts the value, or deletes the key if `value` is null, provided that the key has the version.
 *     The version null requires that the key be missing. Without ttlMs, a put keeps the TTL.
 *     Returns false if the condition was not met.
 *
 * All reads are linearizable, so a response proves that the data was current after the request. */

const formatVersion = ({term, index}) => `${term}.${index}`;
const lifetimeOf = ({ttl_ms}) => ({ttlMs: ttl_ms, expiresMs: ttl_ms && Date.now() + ttl_ms});

/* Maps the gRPC status of an operation that was rejected without effect to an HTTP status. */
const HTTP_STATUSES = {3: 400, 7: 403, 8: 429, 16: 401};
const CONFLICT_CODES = [6, 9];
const errorOfResult = result =>
  new RequestError(result.message, HTTP_STATUSES[result.code] ?? 503);

/* Keys are sent in bodies, because browsers normalize paths such as "..", and because gateways and
 * proxies limit the length of a URL. */
const nativeSource = {
  supportsTtl: true,

  async scan({pageToken = "", ...range}, signal) {
    const form = Object.entries({...range, page_token: pageToken, keys_only: true, consistency: "linearizable"})
      .map(([name, value]) => `${name}=${percentEncode(String(value))}`).join("&");

    // During an upgrade, a load balancer may select a gateway of version 0.12, which requires GET.
    const page = await requestJson("/kv", signal, {form}).catch(
      error => error.status === 405 ? requestJson(`/kv?${form}`, signal) : Promise.reject(error));
    return {
      items: page.items.map(item => (
        {key: bytesOf(item, "key"), version: formatVersion(item.version), ...lifetimeOf(item)})),
      pageToken: page.next_page_token,
    };
  },

  async get(keys, signal) {
    const entries = new Map();

    // Gets fail if their values do not fit in the response, so they are repeated while others succeed.
    for (let pending = keys; pending.length > 0; pending = keys.filter(key => !entries.has(key))) {
      const body = {ops: pending.map(key => ({get: {key_base64: btoa(key), consistency: "linearizable"}}))};
      const {results} = await requestJson("/batch", signal, {body});
      if (results.every(result => result.code !== 0)) throw errorOfResult(results[0]);
      results.forEach(({get}, i) => get && entries.set(pending[i], get.version ? {
        key: pending[i],
        version: formatVersion(get.version),
        value: bytesOf(get, "value"),
        ...lifetimeOf(get),
      } : null));
    }
    return keys.map(key => entries.get(key));
  },

  async write({key, version, value, ttlMs}) {
    // The idempotency key lets the gateway retry, and the browser resend after a connection reset.
    const target = {
      key_base64: btoa(key),
      if_match: version ?? "0.0",
      idempotency_key: crypto.getRandomValues(new Uint32Array(4)).join("-"),
    };
    const lifetime = version === null || ttlMs ? {ttl_ms: ttlMs} : {keep_ttl: true};
    const op = value === null ? {delete: target}
      : {put: {...target, ...lifetime, value_base64: btoa(value)}};
    const {results: [result]} = await requestJson("/batch", null, {body: {ops: [op]}});
    if (result.code !== 0 && !CONFLICT_CODES.includes(result.code)) throw errorOfResult(result);
    return result.code === 0;
  },
};

/* The version of a key in a keyspace is the revision of its last change. */
const keyspaceSource = {
  supportsTtl: false,

  /* The page token is the bound that replaces `start` or, in reverse, `end`. */
  async scan({prefix, start, end, reverse, pageToken, limit}, signal) {
    // etcd's API rejects an empty key, and uses the end "\0" for a range without an upper bound.
    const body = {
      key: btoa(!reverse && pageToken || start || prefix || "\0"),
      range_end: btoa(reverse && pageToken || end || endOfPrefix(prefix) || "\0"),
      sort_order: reverse ? "DESCEND" : "NONE",
      limit,
      keys_only: true,
    };
    const {kvs = [], more} = await requestJson("/v3/kv/range", signal, {body});
    const items = kvs.map(kv => ({key: atob(kv.key), version: kv.mod_revision}));
    return {items, pageToken: more ? items.at(-1).key + (reverse ? "" : "\0") : ""};
  },

  async get(keys, signal) {
    if (keys.length === 0) return [];
    const body = {success: keys.map(key => ({request_range: {key: btoa(key)}}))};
    const {responses} = await requestJson("/v3/kv/txn", signal, {body});
    return responses.map(({response_range: {kvs: [kv] = []}}, i) => kv
      ? {key: keys[i], version: kv.mod_revision, value: atob(kv.value ?? ""), lease: kv.lease} : null);
  },

  async write({key, version, value}) {
    const target = {key: btoa(key)};
    const op = value === null ? {request_delete_range: target}
      : {request_put: {...target, value: btoa(value), ignore_lease: version !== null}};
    const compare = [{...target, target: "MOD", result: "EQUAL", mod_revision: version ?? "0"}];
    const {succeeded} = await requestJson("/v3/kv/txn", null, {body: {compare, success: [op]}});
    return succeeded === true;
  },
};

/* Returns the source that the route selects and the prefixes that the user may read and write in
 * it. Returns null if the user is unknown, or if the user's credentials select another keyspace. */
function findAccess() {
  const user = currentUser();
  if (!user || (route.keyspace && route.keyspace !== user.keyspace?.name)) return null;
  const grants = route.keyspace ? user.keyspace : user;
  return {
    source: route.keyspace ? keyspaceSource : nativeSource,
    readable: grants.read_base64.map(atob),
    writable: grants.write_base64.map(atob),
  };
}

const isCovered = (key, prefixes) => prefixes.some(prefix => key.startsWith(prefix));

