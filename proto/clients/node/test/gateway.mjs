// A scriptable gateway for unit tests.
import grpc from "@grpc/grpc-js";
import {setTimeout as sleep} from "node:timers/promises";
import {promisify} from "node:util";

import {Client} from "../dist/index.js";
import {methods} from "../dist/protocol.js";

export const {status} = grpc;

/**
 * Starts a gateway that stops when the test ends. A unary handler returns a response or throws a
 * status, and a stream handler receives the call. `requests` lists the requests of each method.
 */
export async function startGateway(t, handlers = {}) {
  const requests = Object.fromEntries(Object.keys(methods).map(name => [name, []]));
  const defaults = {
    GetTime: () => ({timeMs: 1_000_000, idempotencyTtlMs: 86_400_000}),
    Get: () => ({}),
    Heartbeat(call) {
      const timer = setInterval(() => call.write({}), call.request.intervalMs);
      call.on("cancelled", () => clearInterval(timer)).write({});
    },
  };
  const server = new grpc.Server();
  server.addService(methods, Object.fromEntries(Object.entries({...defaults, ...handlers}).map(
    ([name, handle]) => [name, (call, respond) => {
      const number = requests[name].push(call.request);
      if (methods[name].responseStream) {
        handle(call, number);
      } else {
        (async () => handle(call.request, number))().then(value => respond(null, value), respond);
      }
    }])));
  const port = await promisify(server.bindAsync).call(
    server, "127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  t.after(() => server.forceShutdown());
  return {endpoint: `127.0.0.1:${port}`, requests};
}

export function connect(t, ...gateways) {
  const client = new Client({endpoints: gateways.map(({endpoint}) => endpoint)});
  t.after(() => client.close());
  return client;
}

export const never = () => new Promise(() => {});

export async function until(condition) {
  while (!condition()) {
    await sleep(10);
  }
}
