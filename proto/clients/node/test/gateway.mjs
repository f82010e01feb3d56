// A scriptable gateway for unit tests.
import grpc from "@grpc/grpc-js";
import {EventEmitter} from "node:events";
import {setTimeout as sleep} from "node:timers/promises";
import {promisify} from "node:util";

import {Client} from "../dist/index.js";
import {methods} from "../dist/protocol.js";

export const {status} = grpc;

/**
 * Starts a gateway that stops when the test ends. A unary handler returns a response or throws a
 * status, and a stream handler receives the call. `requests` lists the requests of each method.
 *
 * The members of a MultiWatch stream go to the handlers Watch and WaitForLock. The client's calls
 * are unary unless the method Pipeline has a handler, such as `servePipeline`.
 */
export async function startGateway(t, overrides = {}) {
  const requests = Object.fromEntries(Object.keys(methods).map(name => [name, []]));
  // The argument is a stream's call, or the request of a unary method.
  const dispatch = (name, argument) => handlers[name](
    argument, requests[name].push(methods[name].responseStream ? argument.request : argument),
    dispatch);
  const handlers = {
    MultiWatch: serveMultiWatch,
    GetTime: () => ({timeMs: 1_000_000, idempotencyTtlMs: 86_400_000}),
    Get: () => ({}),
    Heartbeat(call) {
      const timer = setInterval(() => call.write({}), call.request.intervalMs);
      call.on("cancelled", () => clearInterval(timer)).write({});
    },
    ...overrides,
  };
  const server = new grpc.Server();
  const unaryCalls = [];
  server.addService(methods, Object.fromEntries(Object.keys(handlers).map(
    name => [name, (call, respond) => {
      if (methods[name].responseStream) {
        dispatch(name, call);
      } else {
        unaryCalls.push(name);
        (async () => dispatch(name, call.request))().then(value => respond(null, value), respond);
      }
    }])));
  const port = await promisify(server.bindAsync).call(
    server, "127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  t.after(() => server.forceShutdown());
  return {endpoint: `127.0.0.1:${port}`, requests, unaryCalls};
}

function serveMultiWatch(call, _, dispatch) {
  const members = new Map();
  const cancel = member => member?.emit("cancelled");
  call.on("cancelled", () => members.forEach(cancel));
  call.on("data", ({watchId, create, waitForLock}) => {
    if (!create && !waitForLock) {
      cancel(members.get(watchId));
      members.delete(watchId);
      return;
    }
    const member = Object.assign(new EventEmitter(), {
      stream: call,
      request: create ?? waitForLock,
      write: (update, done) => call.write({watchId, [create ? "response" : "lock"]: update}, done),
    });
    member.on("error", ({code, details}) => call.write({watchId, end: {code, message: details}}));
    members.set(watchId, member);
    dispatch(create ? "Watch" : "WaitForLock", member);
  });
}

/** Confirms a Pipeline stream, and passes its calls to the unary handlers. */
export function servePipeline(call, _, dispatch) {
  call.write({});
  call.on("data", ({calls}) => calls.filter(({cancel}) => !cancel).forEach(({id, ...fields}) => {
    const field = Object.keys(fields).find(name => fields[name] instanceof Object);
    (async () => dispatch(field[0].toUpperCase() + field.slice(1), fields[field]))()
      .then(value => ({[field]: value}), ({code, details}) => ({error: {code, message: details}}))
      .then(result => call.write({results: [{id, ...result}]}));
  }));
}

/** Repeats a read until the client has sent it on the pipeline. */
export async function untilPipelined(client, {unaryCalls}) {
  do {
    unaryCalls.length = 0;
    await client.get("probe");
  } while (unaryCalls.length);
}

/** Returns a client that starts at the first gateway. */
export function connect(t, ...gateways) {
  const random = t.mock.method(Math, "random", () => 0);
  const client = new Client({endpoints: gateways.map(({endpoint}) => endpoint)});
  random.mock.restore();
  t.after(() => client.close());
  return client;
}

export const never = () => new Promise(() => {});

export async function until(condition) {
  while (!condition()) {
    await sleep(10);
  }
}
