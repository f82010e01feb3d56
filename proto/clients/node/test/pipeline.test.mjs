import assert from "node:assert/strict";
import {EventEmitter} from "node:events";
import {test} from "node:test";
import {setImmediate as nextIteration} from "node:timers/promises";

import {ConflictError, UnavailableError} from "../dist/index.js";
import {Pipeline} from "../dist/pipeline.js";
import {
  connect, never, servePipeline, startGateway, status, until, untilPipelined,
} from "./gateway.mjs";

/** Connects a client to a gateway, and to a spare gateway that shows a failover. */
async function openPipeline(t, handlers) {
  const [streams, messages] = [[], []];
  const gateway = await startGateway(t, {
    Pipeline(call, ...rest) {
      streams.push(call.on("data", ({calls}) => messages.push(calls)));
      servePipeline(call, ...rest);
    },
    Put: () => ({}),
    Delete: () => ({}),
    ...handlers,
  });
  const spare = await startGateway(t, {Put: () => ({})});
  const client = connect(t, gateway, spare);
  // The first write requests the time.
  await client.delete("probe");
  await untilPipelined(client, gateway);
  messages.length = 0;
  return {client, gateway, spare, streams, messages};
}

test("concurrent calls share messages, and each receives its own result", async t => {
  const {client, messages} = await openPipeline(t, {
    async Get({key}) {
      if (key.at(-1) % 2) {
        await nextIteration();
      }
      return {value: key, version: {term: 1, index: 1}};
    },
  });
  const keys = Array.from({length: 1500}, (_, i) => `${i}`);
  const entries = await Promise.all(keys.map(key => client.get(key)));
  assert.deepEqual(entries.map(({value}) => `${value}`), keys);
  assert.deepEqual(messages.map(calls => calls.length), [1000, 500]);
  assert.ok(messages.flat().every(({timeoutMs}) => timeoutMs > 0 && timeoutMs <= 5000));
});

test("large requests are unary, and messages are limited in size", async t => {
  const {client, gateway, messages} = await openPipeline(t, {
    Txn: () => ({succeeded: true, results: [{put: {}}, {put: {}}]}),
  });
  const value = Buffer.alloc(10_000);
  await Promise.all(Array.from({length: 100}, () => client.put("a", value)));
  assert.ok(messages.every(calls => calls.length < 30));
  await client.put("a", Buffer.alloc(17_000));
  await client.txn(["a", "b"].map(key => ({type: "put", key, value})));
  assert.deepEqual(gateway.unaryCalls, ["Put", "Txn"]);
});

test("the error of a call is the status of its attempt", async t => {
  const failures = [{code: status.RESOURCE_EXHAUSTED, details: "OVERLOADED"},
                    {code: status.FAILED_PRECONDITION, details: "version mismatch"},
                    {code: status.UNAVAILABLE, details: "NOT_LEADER"}];
  const {client, spare} =
    await openPipeline(t, {Put: (_, number) => Promise.reject(failures[number - 1])});
  await assert.rejects(client.put("a", ""), ConflictError);
  assert.deepEqual(spare.requests.Heartbeat, []);
  await client.put("a", "");
  assert.equal(spare.requests.Put.length, 1);
});

for (const end of [{code: status.RESOURCE_EXHAUSTED, details: "OVERLOADED"},
                   {code: status.UNAUTHENTICATED, details: "expired"},
                   {code: status.INTERNAL, details: "reset by a proxy"}]) {
  test(`a write has an unknown outcome if the stream ends with "${end.details}"`, async t => {
    const {client, gateway, spare, streams} = await openPipeline(t, {
      Put: (_, number) => number === 1 ? never()
        : Promise.reject({code: status.OUT_OF_RANGE, details: "RETRY_WINDOW: passed"}),
    });
    const put = client.put("a", "");
    await until(() => gateway.requests.Put.length);
    streams[0].emit("error", end);
    // A write that had certainly not been applied would be retried with a new window.
    await assert.rejects(put, UnavailableError);
    const [first, ...retries] = gateway.requests.Put;
    assert.deepEqual(retries, [first]);
    await untilPipelined(client, gateway);
    assert.deepEqual(spare.requests.Heartbeat, []);
  });
}

test("calls that end while flow control blocks the stream are never sent", async t => {
  const {client, gateway, streams} = await openPipeline(t);
  streams[0].pause();
  const value = Buffer.alloc(15_000);
  const controller = new AbortController();
  const blocked = Array.from({length: 1000}, () => client.put("a", value));
  const canceled = client.put("canceled", "", {signal: controller.signal});
  await assert.rejects(client.put("expired", "", {timeoutMs: 200}), UnavailableError);
  controller.abort();
  await assert.rejects(canceled, {name: "AbortError"});
  streams[0].resume();
  await Promise.all([...blocked, client.put("a", "")]);
  assert.ok(gateway.requests.Put.every(({key}) => `${key}` === "a"));
});

test("a silent pipeline on a live connection is replaced", async t => {
  const {client, gateway, spare, streams} = await openPipeline(t);
  streams[0].removeAllListeners("data");
  await assert.rejects(client.get("a", {timeoutMs: 2100}), UnavailableError);
  await untilPipelined(client, gateway);
  await until(() => streams[0].cancelled);
  assert.deepEqual(spare.requests.Heartbeat, []);
});

test("a pipeline is silent if flow control blocks it after its latest message", async () => {
  // No write ever completes, and the silence limit is 0.
  const stream = Object.assign(new EventEmitter(), {write() {}, cancel() {}});
  let ended = false;
  const pipeline = new Pipeline(stream, 0, {onMessage() {}, onEnd: () => ended = true});
  stream.emit("data", {results: []});
  pipeline.send("Get", {}, 3_600_000, {complete() {}});
  await nextIteration();
  stream.emit("data", {results: [{id: 1, get: {}}]});
  await new Promise(complete => pipeline.send("Get", {}, 1, {complete}));
  assert.equal(ended, true);
});

for (const end of [{code: status.RESOURCE_EXHAUSTED, details: "OVERLOADED"}, undefined]) {
  test(`calls are unary until a pipeline is confirmed: ${end?.details ?? "silence"}`, async t => {
    const gateway = await startGateway(t, {
      Pipeline: (call, number, dispatch) =>
        number > 1 ? servePipeline(call, number, dispatch) : end && call.emit("error", end),
    });
    await untilPipelined(connect(t, gateway), gateway);
    assert.equal(gateway.requests.Pipeline.length, 2);
  });
}
