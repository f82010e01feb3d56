// This example increments a counter on a secured NoriKV cluster, and receives the change through a
// watch. It shows TLS, a token, failover between gateways, and safe retries.
//
// Usage: node example.js ADDRESS[,ADDRESS]... CA_FILE TOKEN_FILE
import * as grpc from "@grpc/grpc-js";
import {loadSync} from "@grpc/proto-loader";
import {randomUUID} from "node:crypto";
import {readFileSync} from "node:fs";
import {join} from "node:path";
import {setTimeout as sleep} from "node:timers/promises";

import type {ProtoGrpcType} from "./generated/kv";
import type {KvClient} from "./generated/norikv/v1/Kv";
import type {WatchResponse__Output as WatchResponse} from "./generated/norikv/v1/WatchResponse";

const MAX_ATTEMPTS = 10;
const TRANSIENT = [
  grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED, grpc.status.RESOURCE_EXHAUSTED,
];

// These options must match the options of the type generator in package.json. 64-bit integers are
// strings, because a JavaScript number cannot represent all of them.
const definition = loadSync(join(__dirname, "../../norikv/v1/kv.proto"),
                            {longs: String, enums: String, defaults: true});
const {Kv} = (grpc.loadPackageDefinition(definition) as unknown as ProtoGrpcType).norikv.v1;

const [addresses, caFile, tokenFile] = process.argv.slice(2);
const tls = grpc.credentials.createSsl(readFileSync(caFile));
const gateways = addresses.split(",").map(address => new Kv(address, tls));
const metadata = new grpc.Metadata();
metadata.set("authorization", `Bearer ${readFileSync(tokenFile, "utf8").trim()}`);
let current = 0;

// Calls `send`, and calls it again with the next gateway after a transient error. This is safe for
// reads, and for writes that use the same idempotency key in every attempt.
async function retry<T>(send: (kv: KvClient) => Promise<T>): Promise<T> {
  for (let attempt = 1; ; attempt++) {
    try {
      return await send(gateways[current]);
    } catch (error) {
      if (!TRANSIENT.includes((error as grpc.ServiceError).code) || attempt === MAX_ATTEMPTS) {
        throw error;
      }
      current = (current + 1) % gateways.length;
      await sleep(25 * 2 ** attempt);
    }
  }
}

// Adds one to a counter exactly once, and returns the new value.
function increment(key: Buffer): Promise<string> {
  const request = {key, delta: 1, idempotencyKey: randomUUID()};
  return retry(kv => new Promise((resolve, reject) => {
    kv.increment(request, metadata, {deadline: Date.now() + 5000},
                 (error, response) => response ? resolve(response.value) : reject(error));
  }));
}

// Returns a call whose responses deliver every later change of a key.
function watch(key: Buffer) {
  return retry(async kv => {
    const call = kv.watch({key}, metadata);
    const responses: AsyncIterableIterator<WatchResponse> = call[Symbol.asyncIterator]();
    let synced = false;
    while (!synced) {
      synced = (await responses.next()).value.synced;
    }
    return {call, responses};
  });
}

async function main(): Promise<void> {
  const key = Buffer.from("visits/node");
  const {call, responses} = await watch(key);
  console.log("counter:", await increment(key));

  // Some responses contain only a resume token.
  for await (const {events: [event]} of responses) {
    if (event) {
      console.log(`event: ${event.type} ${event.kv?.key} ${event.kv?.value}`);
      break;
    }
  }
  call.cancel();
}

main().catch((error: Error) => {
  console.error(error.message);
  process.exit(1);
});
