import assert from "node:assert/strict";
import {once} from "node:events";
import os from "node:os";
import {test} from "node:test";

import {LockHeldError, LockLostError, TxnConflictError} from "../dist/index.js";
import {connect, servePipeline, startGateway, status, until} from "./gateway.mjs";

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

test("a short suspend causes a renewal, which the release waits for", async t => {
  let respond;
  const {lock, gateway, suspend} = await acquireWithClock(t, {
    async Put(request, number) {
      if (number === 2) {
        await new Promise(resolve => respond = resolve);
      }
      return succeed(request, number);
    },
  });
  suspend(HOUR_MS / 2);
  await until(() => respond);
  const released = lock.release();
  respond();
  await released;
  assert.equal(gateway.requests.Delete[0].ifMatch.index, "2");
  assert.equal(lock.fencingToken, "00000000000000000001.00000000000000000001");
  assert.deepEqual([lock.held, lock.signal.aborted], [false, false]);
});

test("a renewal that succeeds after the lease has ended does not restore the lock", async t => {
  const {lock, suspend} = await acquireWithClock(t, {
    Put(request, number) {
      if (number === 2) {
        suspend(HOUR_MS / 2);
      }
      return succeed(request, number);
    },
  });
  suspend(HOUR_MS / 2);
  await lock.txn([]);
  assert.equal(lock.held, false);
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

test("renewals and guarded transactions touch the key, so its version is constant", async t => {
  const {lock, gateway} = await acquireWithClock(t, {
    Pipeline: servePipeline,
    Touch: ({ifMatch}) => ({version: ifMatch}),
    Txn: () => ({succeeded: true, version: {term: 1, index: 9}, results: [{put: {}}, {touch: {}}]}),
  });
  await lock.txn([]);
  assert.equal((await lock.txn([{type: "put", key: "b", value: ""}])).version, "1.9");
  await lock.release();
  const {Put, Touch: [touch], Txn: [txn], Delete: [release]} = gateway.requests;
  assert.deepEqual([Put.length, touch.idempotencyKey, touch.ttlMs], [1, "", `${HOUR_MS}`]);
  assert.deepEqual([touch, txn.ops[1].touch, release].map(({ifMatch}) => ifMatch.index),
                   ["1", "1", "1"]);
});

for (const [name, handlers] of [["shared", {Pipeline: servePipeline}], ["separate", {}]]) {
  test(`local waiters take turns in order with one wait on a ${name} stream`, async t => {
    const waits = [];
    const gateway = await startGateway(t, {
      ...handlers,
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
    assert.deepEqual(waits.map(wait => "stream" in wait), Array(2).fill(name === "shared"));
  });
}

test("the waits for many locks share a stream, even on a new connection", async t => {
  const gateway = await startGateway(t, {
    Pipeline: servePipeline, Put: succeed, WaitForLock: call => call.write({state: "TURN"}),
  });
  const client = connect(t, gateway);
  await Promise.all(Array.from({length: 50}, (_, i) => client.lock(`${i}`)));
  assert.equal(gateway.requests.MultiWatch.length, 1);
});

for (const end of [{code: status.RESOURCE_EXHAUSTED, details: "OVERLOADED"},
                   {code: status.UNAVAILABLE, details: "502 Bad Gateway"},
                   {code: status.INTERNAL, details: "reset by a proxy"}, undefined]) {
  test(`a lock wait repeats an inconclusive probe: ${end?.details ?? "no response"}`, async t => {
    const gateway = await startGateway(t, {
      Pipeline: (call, number, dispatch) =>
        number > 1 ? servePipeline(call, number, dispatch) : end && call.emit("error", end),
      Put: succeed,
      WaitForLock: call => call.write({state: "TURN"}),
    });
    await connect(t, gateway).lock("a");
    assert.equal(gateway.requests.MultiWatch.length, 1);
  });
}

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
