import {Keyv} from "keyv";
import {promisify} from "node:util";
import {SessionStore} from "norikv-client/express-session";
import {KeyvStore} from "norikv-client/keyv";
import {afterAll, afterEach, describe, expect, it, vi} from "vitest";

import {connect} from "./connect.mjs";

const client = connect();
afterAll(() => client.close());

// These tests replace @keyv/test-suite, which supports only Keyv 5.
describe("KeyvStore", () => {
  const open = options => new Keyv({store: new KeyvStore(client), ...options});
  const list = keyv => Array.fromAsync(keyv.iterator());
  const keyv = open();
  afterEach(() => {
    vi.useRealTimers();
    return client.deletePrefix("keyv/");
  });

  it.each([
    false, null, undefined, 0, "bar", '"', "'", "''", "größe", {fizz: "buzz"}, Buffer.from("bar"),
    {buffer: Buffer.from("buzz")}, 2n ** 63n - 1n,
  ])("stores the value %o", async value => {
    expect(await keyv.set("'", value)).toBe(true);
    expect(await keyv.get("'")).toStrictEqual(value);
  });

  it("rejects a symbol", async () => {
    await expect(keyv.set("a", Symbol())).rejects.toThrow("symbol cannot be serialized");
  });

  it("uses a custom serializer", async () => {
    const custom = open({serialization: {
      stringify: ({value}) => value.toString(), parse: text => ({value: BigInt(text)}),
    }});
    await custom.set("a", 2n ** 63n - 1n);
    expect(`${(await client.get("keyv//a")).value}`).toBe("9223372036854775807");
    expect(await custom.get("a")).toBe(2n ** 63n - 1n);
  });

  // Keyv calls the store's has() and hasMany() only if checkExpired is false.
  it.each([true, false])("reads keys with checkExpired = %s", async checkExpired => {
    const reader = open({checkExpired});
    expect(await reader.get(["a", "b", "c"])).toEqual([undefined, undefined, undefined]);
    expect(await keyv.setMany([{key: "a", value: 1}, {key: "c", value: 3}])).toEqual([true, true]);
    expect([await reader.get("a"), await reader.get("b")]).toEqual([1, undefined]);
    expect(await reader.get(["a", "b", "c"])).toEqual([1, undefined, 3]);
    expect([await reader.has("a"), await reader.has("b")]).toEqual([true, false]);
    expect(await reader.hasMany(["a", "b", "c"])).toEqual([true, false, true]);
  });

  it("reports which deleted keys existed", async () => {
    await keyv.setMany(["a", "b", "c"].map(key => ({key, value: key})));
    expect([await keyv.delete("a"), await keyv.delete("a")]).toEqual([true, false]);
    expect(await keyv.delete(["a", "b", "b", "c"])).toEqual([false, true, false, true]);
    expect(await keyv.get(["a", "b", "c"])).toEqual([undefined, undefined, undefined]);
    expect(await keyv.delete(["a", "b"])).toEqual([false, false]);
  });

  it("converts expiration times to TTLs", async () => {
    await keyv.set("a", 1, 600_000);
    await keyv.setMany([{key: "b", value: 2, ttl: 600_000}, {key: "c", value: 3}]);
    for (const key of ["keyv//a", "keyv//b"]) {
      const {ttlMs} = await client.get(key);
      expect(ttlMs).toBeGreaterThan(300_000);
      expect(ttlMs).toBeLessThanOrEqual(600_000);
    }
    expect((await client.get("keyv//c")).ttlMs).toBeUndefined();
    await keyv.setRaw("c", {value: 3, expires: Date.now() - 1000});
    await expect.poll(() => client.get("keyv//c"), {timeout: 30_000}).toBeUndefined();
  });

  it("omits and deletes expired entries", async () => {
    await keyv.setMany(["a", "b", "c"].map(key => ({key, value: key, ttl: 600_000})));
    await keyv.set("d", "d");
    expect(await keyv.get(["a", "b", "c"])).toEqual(["a", "b", "c"]);
    vi.setSystemTime(Date.now() + 600_001);
    expect(await keyv.get("a")).toBeUndefined();
    expect(await keyv.get(["b", "d"])).toEqual([undefined, "d"]);
    expect(await list(keyv)).toEqual([["d", "d"]]);
    expect(await keyv.store.hasMany(["a", "b", "c"])).toEqual([false, false, false]);
  });

  it("separates namespaces", async () => {
    const all = [keyv, open({namespace: "one"}), open({namespace: "two"})];
    const entries = value => [["a", value], ["b", value]];
    for (const [value, each] of all.entries()) {
      await each.setMany([{key: "a", value}, {key: "b", value}]);
    }
    expect(await Promise.all(all.map(each => each.get("a")))).toEqual([0, 1, 2]);
    expect(await all[1].delete("a")).toBe(true);
    expect(await Promise.all(all.map(list))).toEqual([entries(0), [["b", 1]], entries(2)]);
    expect(await all[1].clear()).toBeUndefined();
    expect(await Promise.all(all.map(list))).toEqual([entries(0), [], entries(2)]);
    await keyv.clear();
    expect(await keyv.clear()).toBeUndefined();
    expect(await Promise.all(all.map(list))).toEqual([[], [], entries(2)]);
  });
});

it("writes and clears many Keyv entries", async () => {
  const [outer, inner] =
    ["a", "a/b"].map(namespace => new Keyv({store: new KeyvStore(client), namespace}));
  const keys = Array.from({length: 1100}, (_, i) => `${i}`);
  await outer.setMany([...keys, "0"].map((key, value) => ({key, value, ttl: 600_000})));
  await inner.set("0", "inner");
  expect(await outer.get(["0", "1099"])).toEqual([1100, 1099]);
  expect((await client.get("keyv/a/0")).ttlMs).toBeLessThanOrEqual(600_000);
  await outer.clear();
  expect(await outer.hasMany(keys)).not.toContain(true);
  expect(await inner.get("0")).toBe("inner");
});

describe("SessionStore", () => {
  const store = new SessionStore(client, {prefix: "test/"});
  const [get, set, touch, destroy, all, length, clear] =
    ["get", "set", "touch", "destroy", "all", "length", "clear"]
      .map(name => promisify(store[name]).bind(store));
  const session = (user, ms) => ({user, cookie: {expires: ms && new Date(Date.now() + ms)}});
  const minutesLeft = async id => Math.ceil((await client.get(`test/${id}`)).ttlMs / 600_000) * 10;

  it("uses the cookie's expiration time", async () => {
    await set("a", session("alice"));
    expect(await minutesLeft("a")).toBe(24 * 60);
    await touch("a", session("stale", 3_590_000));
    expect([(await get("a")).user, await minutesLeft("a")]).toEqual(["alice", 60]);
    await set("a", session("alice", -1));
    expect(await get("a")).toBeNull();
  });

  it("extends a session without writing it, unless its cookie has changed", async () => {
    const rolling = (ms, originalMaxAge) =>
      ({user: "alice", cookie: {...session("alice", ms).cookie, originalMaxAge}});
    await set("a", rolling(590_000, 1));
    const {version} = await client.get("test/a");
    await touch("a", rolling(3_590_000, 1));
    expect([(await client.get("test/a")).version, await minutesLeft("a")]).toEqual([version, 60]);
    expect(new Date((await get("a")).cookie.expires) - Date.now()).toBeGreaterThan(3_000_000);
    await touch("a", rolling(3_590_000, 2));
    expect((await get("a")).cookie.originalMaxAge).toBe(2);
  });

  it.each([["set", () => set("a", session("bob")), "bob"], ["destroy", () => destroy("a")]])(
    "does not undo a %s during a touch", async (_, interfere, user) => {
      await set("a", session("alice"));
      const read = client.get.bind(client);
      vi.spyOn(client, "get").mockImplementationOnce(key => read(key).finally(interfere));
      await touch("a", session("alice"));
      vi.restoreAllMocks();
      await touch("a", session("alice"));
      expect((await get("a"))?.user).toBe(user);
    });

  it("lists and clears only its own keys", async () => {
    await Promise.all([set("a", session("alice")), set("b", session("bob"))]);
    await client.put("tests", "");
    expect(await length()).toBe(2);
    expect(await all()).toMatchObject({a: {user: "alice"}, b: {user: "bob"}});
    await clear();
    expect(await length()).toBe(0);
    expect(await client.get("tests")).toBeDefined();
  });
});
