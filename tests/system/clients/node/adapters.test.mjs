import keyvTestSuite, {keyvIteratorTests} from "@keyv/test-suite";
import Keyv from "keyv";
import {promisify} from "node:util";
import {SessionStore} from "norikv-client/express-session";
import {KeyvStore} from "norikv-client/keyv";
import * as vitest from "vitest";

import {connect} from "./connect.mjs";

const {afterAll, describe, expect, it, vi} = vitest;
const client = connect();
afterAll(() => client.close());

// The remaining suite of the package tests compression adapters.
describe("Keyv's suite", () => keyvTestSuite(vitest, Keyv, () => new KeyvStore(client)));
describe("Keyv's iterators", () => keyvIteratorTests(vitest, Keyv, () => new KeyvStore(client)));

it("writes and clears many Keyv entries", async () => {
  const [outer, inner] =
    ["a", "a/b"].map(namespace => new Keyv({store: new KeyvStore(client), namespace}));
  const keys = Array.from({length: 1100}, (_, i) => `${i}`);
  await outer.setMany([...keys, "0"].map((key, value) => ({key, value, ttl: 600_000})));
  await inner.set("0", "inner");
  expect(await outer.get(["0", "1099"])).toEqual([1100, 1099]);
  expect((await client.get("keyv/a/a:0")).ttlMs).toBeLessThanOrEqual(600_000);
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
