import assert from "node:assert/strict";
import {getEventListeners} from "node:events";
import {test} from "node:test";
import {setTimeout as sleep} from "node:timers/promises";

import {UnavailableError} from "../dist/index.js";
import {connect, never, startGateway, status, until} from "./gateway.mjs";

const token = text => Buffer.from(text);
const event = (key, index, type = "PUT") =>
  ({type, kv: {key: Buffer.from(key), version: {term: 1, index}}});

async function nextUpdate(watch) {
  const {reset, events} = (await watch.next()).value;
  return [reset, ...events.map(({key, version}) => `${key}@${version}`)];
}

test("a watch omits repeated events, and resets after lost events", async t => {
  const calls = [];
  const responses = [
    [{synced: true, resumeToken: token("t1")}, {}, {events: [event("a", 1)]}],
    [{events: [event("a", 1), event("b", 2)]}],
    [{events: [event("d", 3), event("c", 4), event("a", 1)]},
     {events: [event("a", 5, "DELETE")], synced: true, resumeToken: token("t2")}],
  ];
  const gateway = await startGateway(t, {
    Watch(call) {
      responses[calls.push(call) - 1].forEach(response => call.write(response));
    },
  });
  const watch = await connect(t, gateway).watch({prefix: ""});
  assert.deepEqual(await nextUpdate(watch), [true]);
  assert.deepEqual(await nextUpdate(watch), [false, "a@1.1"]);
  calls[0].emit("error", {code: status.RESOURCE_EXHAUSTED, details: "slow client"});
  assert.deepEqual(await nextUpdate(watch), [false, "b@1.2"]);
  calls[1].emit("error", {code: status.OUT_OF_RANGE, details: "events were lost"});
  assert.deepEqual(await nextUpdate(watch), [true, "c@1.4", "d@1.3"]);
  assert.deepEqual(gateway.requests.Watch.map(({resumeToken}) => `${resumeToken}`), ["", "t1", ""]);
  assert.equal(`${watch.resumeToken}`, "t2");
});

test("close ends a waiting iteration, and an abort rejects it", async t => {
  const client = connect(t, await startGateway(t, {
    Watch: call => call.write({synced: true, resumeToken: token("t")}),
  }));
  const controller = new AbortController();
  const options = {initialState: false, signal: controller.signal};

  const closed = await client.watch("a", options);
  setImmediate(() => closed.close());
  assert.equal((await closed.next()).done, true);
  assert.equal(getEventListeners(controller.signal, "abort").length, 0);

  const aborted = await client.watch("a", options);
  setImmediate(() => controller.abort());
  await assert.rejects(aborted.next(), {name: "AbortError"});
});

test("an unread watch is canceled, does not block others, and resumes when it is read", async t => {
  const value = Buffer.alloc(64 << 10);
  let canceled = false;
  const gateway = await startGateway(t, {
    Watch(call) {
      const {key, resumeToken} = call.request;
      call.write({synced: true, resumeToken: resumeToken.length ? resumeToken : token("0")});
      const start = Number(`${resumeToken}`);
      for (let index = start + 1; `${key}` === "a" && index <= 40; index++) {
        call.write({events: [{kv: {key, value, version: {term: 1, index}}}],
                    resumeToken: index % 5 ? undefined : token(`${index}`)});
      }
      call.on("cancelled", () => canceled = true);
    },
  });
  const client = connect(t, gateway);
  await client.watch("b");
  const watch = await client.watch("a", {initialState: false});
  await until(() => canceled);
  await client.watch("c");
  assert.equal(gateway.requests.Watch.length, 3);
  for (let index = 1; index <= 40; index++) {
    assert.deepEqual(await nextUpdate(watch), [false, `a@1.${index}`]);
  }
  assert.equal(`${gateway.requests.Watch[3].resumeToken}`, "20");
});

test("watches share one stream and one heartbeat, and survive its reset", async t => {
  const calls = [];
  const gateway = await startGateway(t, {
    Watch(call, number) {
      calls.push(call);
      call.write({events: [event("a", number)], synced: true, resumeToken: token("t")});
    },
  });
  const other = await startGateway(t);
  const client = connect(t, gateway, other);
  const watches = await Promise.all(Array.from({length: 1100}, () => client.watch("a")));
  await Promise.all(watches.map(nextUpdate));
  assert.equal(gateway.requests.MultiWatch.length, 1);
  assert.equal(gateway.requests.Watch.filter(request => request.heartbeatIntervalMs).length, 1);

  calls[0].stream.emit("error", {code: status.INTERNAL, details: "reset by a proxy"});
  await Promise.all(watches.map(nextUpdate));
  assert.deepEqual([gateway.requests.MultiWatch.length, other.requests.Heartbeat], [2, []]);
  watches.forEach(watch => watch.close());
  await until(() => calls.at(-1).stream.cancelled);
});

test("a silent stream on a live connection is replaced", async t => {
  const gateway = await startGateway(t, {
    Watch: (call, number) =>
      call.write({events: [event("a", number)], synced: true, resumeToken: token("t")}),
  });
  const watch = await connect(t, gateway).watch("a");
  await watch.next();
  assert.deepEqual(await nextUpdate(watch), [false, "a@1.2"]);
});

test("a resumed watch is created once it has caught up, and keeps the missed events", async t => {
  const gateway = await startGateway(t, {
    Watch(call) {
      call.write({events: [event("a", 1)], resumeToken: token("t1")});
      if (`${call.request.key}` === "a") {
        call.write({events: [event("a", 2)]});
        call.write({synced: true, resumeToken: token("t2")});
      }
    },
  });
  const client = connect(t, gateway);
  const resumeToken = token("t0");
  await assert.rejects(client.watch("b", {resumeToken, timeoutMs: 1000}), UnavailableError);

  const watch = await client.watch("a", {resumeToken});
  assert.equal(`${watch.resumeToken}`, "t0");
  for (const expected of ["a@1.1", "a@1.2"]) {
    assert.deepEqual(await nextUpdate(watch), [false, expected]);
    assert.equal(`${watch.resumeToken}`, "t1");
  }
});

test("a watch backs off if each stream fails soon after its token", async t => {
  const gateway = await startGateway(t, {
    Watch(call) {
      call.write({synced: true, resumeToken: token("t")});
      call.emit("error", {code: status.RESOURCE_EXHAUSTED, details: "slow client"});
    },
  });
  const watch = await connect(t, gateway).watch("a", {initialState: false});
  const start = performance.now();
  void watch.next();
  await until(() => gateway.requests.Watch.length > 7);
  watch.close();
  // The first seven delays are at least 10, 20, 40, 80, 160, 320 and 500 ms.
  assert.ok(performance.now() - start >= 1130);
});

test("the buffered events of a watch do not hide a silent gateway", async t => {
  const first = await startGateway(t, {
    Heartbeat() {},
    Get: never,
    Watch(call) {
      call.write({synced: true, resumeToken: token("t")});
      for (let index = 1; index <= 1000; index++) {
        call.write({events: [event("a", index)]});
      }
    },
  });
  const client = connect(t, first, await startGateway(t));
  const watch = await client.watch("a");
  const reader = setInterval(() => watch.next(), 100);
  try {
    await client.get("a");
  } finally {
    clearInterval(reader);
    watch.close();
  }
});
