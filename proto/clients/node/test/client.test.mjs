import assert from "node:assert/strict";
import {execFile} from "node:child_process";
import {getEventListeners, once} from "node:events";
import {mkdtempSync, rmSync, writeFileSync} from "node:fs";
import {createServer} from "node:net";
import {tmpdir} from "node:os";
import {test} from "node:test";
import {rootCertificates} from "node:tls";
import {promisify} from "node:util";

import {
  ABSENT, BatchError, Client, compareVersions, ConflictError, SnapshotLostError, UnavailableError,
} from "../dist/index.js";
import {connect, never, servePipeline, startGateway, status, until} from "./gateway.mjs";

/** Runs a script with the variable `Client`, and waits until its process exits by itself. */
function runScript(script) {
  const prelude = 'import {Client} from "norikv-client";';
  return promisify(execFile)(process.execPath, ["--input-type=module", "-e", prelude + script],
                             {timeout: 60_000});
}

test("invalid arguments are rejected before anything is sent", async t => {
  for (const options of ["host:1", {endpoints: []}, {endpoints: "http://host:1"}, {tls: true},
                         {endpoints: "::1:7447"}, {tls: {certFile: "a"}}, {token: "a\nb"}]) {
    assert.throws(() => new Client(options), TypeError);
  }
  const gateway = await startGateway(t);
  const client = connect(t, gateway);
  await assert.rejects(client.put("a"), TypeError);
  await assert.rejects(client.put("a", "", {ifMatch: 3}), TypeError);
  await assert.rejects(client.put("a", "", {ttlMs: 0}), RangeError);
  await assert.rejects(client.touch("a"), RangeError);
  await assert.rejects(client.touch("a", {ttlMs: 1}), /milliseconds, or null .* got { ttlMs: 1 }/);
  await assert.rejects(client.deletePrefix({prefix: "a"}), /prefix must be a string/);
  await assert.rejects(client.touch("a", 1, {ifMatch: ABSENT}), TypeError);
  await assert.rejects(client.deletePrefix(""), TypeError);
  await assert.rejects(client.deletePrefix(), TypeError);
  await assert.rejects(client.increment("a", 2 ** 53), RangeError);
  await assert.rejects(client.increment("a", 2n ** 63n), RangeError);
  await assert.rejects(client.scan("prefix").next(), TypeError);
  await assert.rejects(client.lock("a", {ttlMs: 20}), RangeError);
  await assert.rejects(client.lock(Buffer.alloc(3 << 20)), {code: "INVALID_ARGUMENT"});
  await assert.rejects(client.watch(Buffer.alloc(3 << 20)), {code: "INVALID_ARGUMENT"});
  await assert.rejects(client.batch([{type: "get", key: "a"}, {type: "delete", key: "a"}]),
                       {code: "INVALID_ARGUMENT"});
  assert.deepEqual(gateway.requests.Heartbeat, []);
});

test("unknown options are rejected", async t => {
  const unknown = {name: "TypeError", message: /^unknown option "ttl"/};
  const ttl = 60;
  assert.throws(() => new Client({ttl}), unknown);
  assert.throws(() => new Client({tls: {ttl}}), unknown);
  const client = connect(t, await startGateway(t));
  for (const [method, ...args] of [
    ["get", "a"], ["put", "a", ""], ["delete", "a"], ["increment", "a", 1], ["touch", "a", 1],
    ["txn", []], ["snapshot", []], ["batch", []], ["watch", "a"], ["watch"], ["lock", "a"],
    ["keepAlive", "a", ""], ["count", {}], ["deletePrefix", "a"],
  ]) {
    await assert.rejects(client[method](...args, {ttl}), unknown, method);
  }
  for (const type of ["get", "put", "delete", "increment", "touch", "check"]) {
    await assert.rejects(client.txn([{type, key: "a", ttl}]), unknown, type);
  }
  await assert.rejects(client.scan({}, {ttl}).next(), unknown);
  await assert.rejects(client.put("a", "", ttl), TypeError);
  assert.equal(await client.get("a", {ttl: undefined}), undefined);
});

test("the error identifies an HTTP port", async t => {
  const server = createServer(socket => socket.on("error", () => {}).once(
    "data", () => socket.end("HTTP/1.1 400 Bad Request\r\n\r\n"))).listen(0, "127.0.0.1");
  t.after(() => server.close());
  await once(server, "listening");
  const client = connect(t, {endpoint: `127.0.0.1:${server.address().port}`});
  await assert.rejects(client.get("a", {timeoutMs: 2000}), /is an HTTP port/);
});

test("unreadable TLS files are retried", async t => {
  const directory = mkdtempSync(`${tmpdir()}/norikv-`);
  writeFileSync(`${directory}/ca.pem`, rootCertificates[0]);
  const client = new Client({tls: {caFile: `${directory}/ca.pem`}, timeoutMs: 300});
  t.after(() => client.close());
  rmSync(directory, {recursive: true});
  await assert.rejects(client.get("a"), /timed out.*ca\.pem/);
});

test("64-bit values keep their precision", async t => {
  const client = connect(t, await startGateway(t, {
    Put: ({ifMatch}) => ({version: ifMatch}),
    Increment: ({delta}) => ({value: delta}),
  }));
  const version = "18446744073709551615.9007199254740993";
  assert.equal(await client.put("a", "", {ifMatch: version}), version);
  for (const delta of [2n ** 63n - 1n, -(2n ** 63n)]) {
    assert.equal((await client.increment("a", delta)).value, delta);
  }
  assert.deepEqual(["10.1", "9.10", "9.9"].sort(compareVersions), ["9.9", "9.10", "10.1"]);
});

test("the retry window is fixed once an attempt may have been applied", async t => {
  const failures = [
    {code: status.OUT_OF_RANGE, details: "RETRY_WINDOW: passed"},
    {code: status.DEADLINE_EXCEEDED, details: "COMMIT_TIMEOUT"},
    {code: status.OUT_OF_RANGE, details: "RETRY_WINDOW: passed"},
  ];
  const gateway = await startGateway(t, {
    GetTime: (_, number) => ({timeMs: number * 1e6, idempotencyTtlMs: 86_400_000}),
    Put: (_, number) => Promise.reject(failures[number - 1]),
  });
  await assert.rejects(connect(t, gateway).put("a", "b"), UnavailableError);
  const puts = gateway.requests.Put;
  assert.deepEqual(puts.map(put => Math.floor(put.retryUntilMs / 1e6)), [1, 2, 2]);
  assert.equal(puts[1].retryUntilMs, puts[2].retryUntilMs);
  assert.equal(new Set(puts.map(put => put.idempotencyKey)).size, 1);
});

test("a batch retries only failed operations, and stops after a failed request", async t => {
  const overloaded = {code: status.RESOURCE_EXHAUSTED, message: "OVERLOADED"};
  const gateway = await startGateway(t, {
    Batch: ({ops}, number) => number === 3
      ? Promise.reject({code: status.UNAUTHENTICATED, details: "expired"})
      : {results: ops.map((_, i) => i === 7 ? overloaded : {delete: {tombstoned: true}})},
  });
  const ops = Array.from({length: 2500}, (_, i) => ({type: "delete", key: `${i}`}));
  const error = await connect(t, gateway).batch(ops).catch(error => error);
  assert.ok(error instanceof BatchError);
  assert.deepEqual(error.results.map(result => result.code ?? result),
                   ops.map((_, i) => i < 1000 || "UNAUTHENTICATED"));
  assert.deepEqual(gateway.requests.Batch.map(({ops}) => ops.length), [1000, 1, 1000]);
});

test("an internal error of a gateway is retried without a failover", async t => {
  const failure = {code: status.INTERNAL, details: "internal error, id 1"};
  const first = await startGateway(t, {Get: (_, n) => n === 1 ? Promise.reject(failure) : {}});
  await connect(t, first, await startGateway(t)).get("a");
  assert.equal(first.requests.Get.length, 2);
});

test("a client starts at a random endpoint, and fails over in list order", async t => {
  const unavailable = () => Promise.reject({code: status.UNAVAILABLE, details: "NOT_LEADER"});
  const gateways =
    [await startGateway(t), await startGateway(t), await startGateway(t, {Get: unavailable})];
  t.mock.method(Math, "random", () => 0.9);
  const client = new Client({endpoints: gateways.map(({endpoint}) => endpoint)});
  t.after(() => client.close());
  await client.get("a");
  assert.deepEqual(gateways.map(({requests}) => requests.Get.length), [1, 0, 1]);
});

test("keepTtl on a missing key is a conflict", async t => {
  const missing = {code: status.FAILED_PRECONDITION, details: "the key does not exist; a put"};
  const client = connect(t, await startGateway(t, {Put: () => Promise.reject(missing)}));
  await assert.rejects(client.put("a", "", {keepTtl: true}), ConflictError);
});

test("a listing prefers a snapshot, and does not retry after its loss", async t => {
  const gateway = await startGateway(t, {
    Scan: ({pageToken}) => pageToken.length
      ? Promise.reject({code: status.OUT_OF_RANGE, details: "SNAPSHOT_LOST: expired"})
      : {items: [{key: Buffer.from("{a}1")}], nextPageToken: Buffer.from("t")},
  });
  const client = connect(t, gateway);
  await assert.rejects(client.count({prefix: "{a}"}), SnapshotLostError);
  await client.scan({prefix: "{a}"}).next();
  await client.scan({prefix: "{a}"}, {snapshot: false}).next();
  assert.deepEqual(gateway.requests.Scan.map(scan => scan.preferSnapshot),
                   [true, true, true, false]);
});

test("a scan reports whether it is a snapshot", async t => {
  const client = connect(t, await startGateway(t, {
    Scan: (_, number) => ({items: [{key: Buffer.from("{a}1")}], isSnapshot: number === 1}),
  }));
  for (const expected of [true, false]) {
    const scan = client.scan({prefix: "{a}"});
    assert.equal(scan.isSnapshot, false);
    await scan.next();
    assert.equal(scan.isSnapshot, expected);
  }
});

test("count and deletePrefix cover all pages", async t => {
  const items = keys => keys.map(key => ({key: Buffer.from(key)}));
  const client = connect(t, await startGateway(t, {
    Scan: ({pageToken}) => pageToken.length
      ? {items: items(["a3"])} : {items: items(["a1", "a2"]), nextPageToken: Buffer.from("t")},
    Batch: ({ops}) => ({results: ops.map(op => ({delete: {tombstoned: op.delete.key != "a2"}}))}),
  }));
  assert.deepEqual([await client.count({prefix: "a"}), await client.deletePrefix("a")], [3, 2]);
});

test("calls share one abort listener, and remove it", async t => {
  const gateway = await startGateway(t, {Get: ({key}) => key.length ? {} : never()});
  const client = connect(t, gateway);
  const controller = new AbortController();
  const {signal} = controller;
  await client.get("a", {signal});
  assert.equal(getEventListeners(signal, "abort").length, 0);

  const calls = Array.from({length: 20}, () => client.get("", {signal}).catch(error => error));
  assert.equal(getEventListeners(signal, "abort").length, 1);
  controller.abort("stop");
  assert.deepEqual(await Promise.all(calls), Array(20).fill("stop"));
  assert.equal(getEventListeners(signal, "abort").length, 0);
});

test("a blocked event loop is not mistaken for silence", async t => {
  let respond;
  const first = await startGateway(t, {Get: () => new Promise(resolve => respond = resolve)});
  const second = await startGateway(t);
  const call = connect(t, first, second).get("a");
  await until(() => respond);
  // The gateway runs in this process, so it cannot send heartbeats either.
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2500);
  setTimeout(respond, 300, {});
  await call;
  assert.deepEqual(second.requests.Get, []);
});

test("an idle client lets the process exit", async t => {
  const {endpoint} = await startGateway(t, {Pipeline: servePipeline});
  await runScript(`await new Client({endpoints: "${endpoint}"}).get("a");`);
});

test("close abandons a handshake with a silent gateway", async t => {
  const server = createServer(socket => socket.on("error", () => {}).resume());
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  await runScript(`
    const client = new Client({endpoints: "127.0.0.1:${server.address().port}", tls: {}});
    await client.get("a", {timeoutMs: 500}).catch(() => {});
    client.close();`);
});
