import assert from "node:assert/strict";
import {once} from "node:events";
import {test} from "node:test";

import {ConflictError} from "../dist/index.js";
import {connect, servePipeline, startGateway, status, until} from "./gateway.mjs";

/** Starts a gateway with one key. `afterPut` can throw a status, which replaces the response. */
async function startStore(t) {
  let lastIndex = 0;
  const store = {
    entry: undefined,
    write: value => store.entry = {value, version: {term: 1, index: ++lastIndex}},
    afterPut() {},
  };
  const check = ({ifMatch}) => {
    if (ifMatch && Number(ifMatch.index) !== (store.entry?.version.index ?? 0)) {
      throw {code: status.FAILED_PRECONDITION, details: "version mismatch"};
    }
  };
  const put = async request => {
    check(request);
    store.write(request.value);
    store.afterPut();
    return {version: store.entry.version};
  };
  // A retry receives the first outcome, because an attempt can time out on a busy machine.
  const outcomes = {};
  const gateway = await startGateway(t, {
    Get: () => store.entry ?? {},
    Put: request => outcomes[request.idempotencyKey] ??= put(request),
    Delete(request) {
      check(request);
      store.entry = undefined;
      return {};
    },
    Touch(request) {
      check(request);
      return {version: store.entry?.version};
    },
    Pipeline: servePipeline,
  });
  return {store, requests: gateway.requests, client: connect(t, gateway)};
}

test("touch reports a missing key and a conflict", async t => {
  const {store, requests, client} = await startStore(t);
  assert.equal(await client.touch("a", 1000), false);
  await assert.rejects(client.touch("a", 1000, {ifMatch: "1.1"}), ConflictError);
  store.write(Buffer.from("v"));
  assert.equal(await client.touch("a", 1000, {ifMatch: "1.1"}), true);
  assert.equal(await client.touch("a", null), true);
  await assert.rejects(client.touch("a", 1000, {ifMatch: "1.9"}), ConflictError);
  assert.deepEqual(requests.Put, []);
});

test("a keep-alive re-creates its key, but yields to a successor", async t => {
  const {store, requests, client} = await startStore(t);
  const errors = [];
  const helper = await client.keepAlive("a", "old", {ttlMs: 1500, onError: e => errors.push(e)});
  await until(() => requests.Touch.length);
  assert.equal(store.entry.version.index, 1);
  store.entry = undefined;
  await until(() => store.entry);

  store.write(Buffer.from("new"));
  await once(helper.signal, "abort");
  await helper.close();
  assert.ok(helper.signal.reason instanceof ConflictError);
  assert.deepEqual([errors, `${store.entry.value}`], [[helper.signal.reason], "new"]);
});

test("a keep-alive recognizes its own write after an error", async t => {
  const {store, requests, client} = await startStore(t);
  const helper = await client.keepAlive("a", "v", {ttlMs: 1500});
  store.entry = undefined;
  store.afterPut = () => {
    store.afterPut = () => {};
    throw {code: status.UNAUTHENTICATED, details: "expired"};
  };
  await until(() => requests.Get.length || helper.signal.aborted);
  await helper.close();
  assert.deepEqual([helper.signal.aborted, store.entry], [false, undefined]);
});
