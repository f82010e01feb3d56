import assert from "node:assert/strict";
import {once} from "node:events";
import os from "node:os";
import {test} from "node:test";

import {LockHeldError, LockLostError, TxnConflictError} from "../dist/index.js";
import {connect, never, startGateway, status, until} from "./gateway.mjs";

const HOUR_MS = 3_600_000;

const succeed = (_, index) => ({version: {term: 1, index}});
const mismatch = {code: status.FAILED_PRECONDITION, message: "version mismatch"};

/** Acquires a lock with a TTL of an hour. `suspend` advances only the uptime, like a suspend. */
async function acquireWithClock(t, handlers) {
  let uptimeS = 1000;
  t.mock.method(os, "uptime", () => uptimeS);
  const gateway = await startGateway(t, {Put: succeed, Delete: () => ({}), ...handlers});
  const lock = await connect(t, gateway).lock("a", {ttlMs: HOUR_MS, waitMs: 0});
  return {lock, gateway, suspend: ms => uptimeS += ms / 1000};
}

test("a check notices a suspend that outlasts the lease", async t => {
  const {lock, gateway, suspend} = await acquireWithClock(t);
  suspend(0.89 * HOUR_MS);
  assert.equal(lock.held, true);
  suspend(0.02 * HOUR_MS);
  assert.equal(lock.held, false);
  assert.ok(lock.signal.reason instanceof LockLostError);
  await assert.rejects(lock.txn([]), LockLostError);
  await assert.rejects(lock.release(), LockLostError);
  assert.equal(gateway.requests.Put.length, 1);
});

test("the signal reports a suspend without a check", async t => {
  const {lock, suspend} = await acquireWithClock(t);
  const lost = once(lock.signal, "abort");
  suspend(HOUR_MS);
  await lost;
});

test("a short suspend causes a renewal, which does not delay the release", async t => {
  const {lock, gateway, suspend} = await acquireWithClock(t, {Touch: never});
  suspend(HOUR_MS / 2);
  await until(() => gateway.requests.Touch.length);
  await lock.release();
  const {Put, Touch: [touch], Delete: [release]} = gateway.requests;
  assert.deepEqual([Put.length, touch.idempotencyKey, touch.ttlMs], [1, "", `${HOUR_MS}`]);
  assert.deepEqual([touch.ifMatch.index, release.ifMatch.index], ["1", "1"]);
  assert.equal(lock.fencingToken, "00000000000000000001.00000000000000000001");
  assert.deepEqual([lock.held, lock.signal.aborted], [false, false]);
});

test("a lost lock reports why its renewal was rejected", async t => {
  const {lock, gateway, suspend} = await acquireWithClock(t, {
    Touch: () => Promise.reject({code: status.UNIMPLEMENTED, details: "injected"}),
  });
  suspend(HOUR_MS / 2);
  await until(() => gateway.requests.Touch.length > 1);
  suspend(HOUR_MS / 2);
  assert.match(lock.signal.reason.message, /injected/);
});

test("a renewal that succeeds after the lease has ended does not restore the lock", async t => {
  const {lock, suspend} = await acquireWithClock(t, {
    Touch: never,
    Txn() {
      suspend(HOUR_MS / 2);
      return {succeeded: true, version: {term: 1, index: 9}, results: [{touch: {}}]};
    },
  });
  suspend(HOUR_MS / 2);
  await lock.txn([]);
  assert.equal(lock.held, false);
});

test("a guarded transaction that the release overtakes does not abort the signal", async t => {
  let respond;
  const {lock} = await acquireWithClock(t, {Txn: () => new Promise(resolve => respond = resolve)});
  const commit = lock.txn([]);
  await until(() => respond);
  await lock.release();
  respond({results: [mismatch]});
  await assert.rejects(commit, {name: "LockLostError", message: /released/});
  assert.equal(lock.signal.aborted, false);
});

test("a guarded transaction distinguishes its own conflicts from the loss of the lock", async t => {
  const {lock} = await acquireWithClock(t, {
    Txn: (_, number) => ({results: number === 1 ? [mismatch, {}] : [{}, mismatch]}),
  });
  await assert.rejects(lock.txn([{type: "check", key: "b"}]), TxnConflictError);
  assert.equal(lock.held, true);
  await assert.rejects(lock.txn([{type: "check", key: "b"}]), LockLostError);
  assert.equal(lock.signal.aborted, true);
});

test("a guarded transaction that exceeds a limit does not lose the lock", async t => {
  const tooLarge = {code: status.INVALID_ARGUMENT, message: "too large"};
  const {lock} = await acquireWithClock(t, {Txn: () => ({results: [tooLarge, tooLarge]})});
  await assert.rejects(lock.txn([{type: "touch", key: "b", ttlMs: 1}]),
                       {name: "NoriKVError", code: "INVALID_ARGUMENT",
                        message: /too large.*ops\[1\] renews the lock/});
  assert.equal(lock.held, true);
});

test("a guarded transaction renews the lock, and keeps the version of its key", async t => {
  const {lock, gateway, suspend} = await acquireWithClock(t, {
    Touch: never,
    Txn: () => ({succeeded: true, version: {term: 1, index: 9}, results: [{put: {}}, {touch: {}}]}),
  });
  suspend(HOUR_MS / 2);
  assert.equal((await lock.txn([{type: "put", key: "b", value: ""}])).version, "1.9");
  suspend(HOUR_MS / 2);
  await lock.release();
  const {Txn: [txn], Delete: [release]} = gateway.requests;
  assert.deepEqual([txn.ops[1].touch.ifMatch.index, release.ifMatch.index], ["1", "1"]);
});

test("local waiters take turns in order with one wait", async t => {
  const waits = [];
  const gateway = await startGateway(t, {
    Put: (request, number) => number === 1
      ? Promise.reject({...mismatch, details: mismatch.message}) : succeed(request, number),
    WaitForLock(call) {
      const timer = setInterval(() => call.write({state: "QUEUED"}), 100).unref();
      waits.push(call.on("cancelled", () => clearInterval(timer)));
    },
  });
  const client = connect(t, gateway);
  const controller = new AbortController();
  const canceled = client.lock("a", {signal: controller.signal});
  const locks = ["first", "second"].map(value => client.lock("a", {value}));
  await until(() => waits.length);
  controller.abort();
  await assert.rejects(canceled, {name: "AbortError"});

  // Neither the departure of the oldest waiter nor a conflict gives up the place in the queue.
  waits[0].write({state: "TURN"});
  // The write proves that the client has received the state of the lock.
  await until(() => gateway.requests.Put.length);
  await assert.rejects(client.lock("a", {waitMs: 300}), LockHeldError);
  waits[0].write({state: "TURN"});
  await locks[0];
  await until(() => waits.length === 2);
  waits[1].write({state: "TURN"});
  await Promise.all([locks[1], once(waits[1], "cancelled")]);
  assert.deepEqual(gateway.requests.Put.map(({value}) => `${value}`),
                   ["first", "first", "second"]);
});

test("the waits for many locks share a stream", async t => {
  const gateway = await startGateway(t, {
    Put: succeed, WaitForLock: call => call.write({state: "TURN"}),
  });
  const client = connect(t, gateway);
  await Promise.all(Array.from({length: 50}, (_, i) => client.lock(`${i}`)));
  assert.equal(gateway.requests.MultiWatch.length, 1);
});

test("the next waiter inherits a turn whose write is rejected", async t => {
  const client = connect(t, await startGateway(t, {
    WaitForLock: (call, number) => number === 1 && call.write({state: "TURN"}),
    Put: (request, number) => number === 1
      ? Promise.reject({code: status.INVALID_ARGUMENT, details: "big"}) : succeed(request, number),
  }));
  const [first, second] = [client.lock("a"), client.lock("a")];
  await assert.rejects(first, {code: "INVALID_ARGUMENT"});
  assert.equal((await second).held, true);
});

test("a lock is unaffected if the caller reuses the buffer of its key", async t => {
  const gateway = await startGateway(t, {Put: succeed, Delete: () => ({})});
  const key = Buffer.from("a");
  const lock = await connect(t, gateway).lock(key, {waitMs: 0});
  key.write("b");
  await lock.release();
  assert.equal(`${gateway.requests.Delete[0].key}`, "a");
});
