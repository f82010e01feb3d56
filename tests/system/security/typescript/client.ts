// Puts and gets a key over TLS, and prints the value or the name of the status code.
// Arguments: PROTO_DIR ADDRESS CA_FILE [CERT_FILE KEY_FILE].
// The environment variable TOKEN optionally contains a bearer token.
import * as grpc from "@grpc/grpc-js";
import {loadSync} from "@grpc/proto-loader";
import {readFileSync} from "node:fs";
import {promisify} from "node:util";

const [protos, address, ...files] = process.argv.slice(2);
const [authority, certificate, key] = files.map(file => readFileSync(file));
const api = grpc.loadPackageDefinition(loadSync("norikv/v1/kv.proto", {includeDirs: [protos]}));
const Kv = ((api.norikv as grpc.GrpcObject).v1 as grpc.GrpcObject).Kv as grpc.ServiceClientConstructor;
const kv = new Kv(address, grpc.credentials.createSsl(authority, key, certificate),
                  {"grpc.enable_http_proxy": 0});
const metadata = new grpc.Metadata();
if (process.env.TOKEN) {
  metadata.set("authorization", `Bearer ${process.env.TOKEN}`);
}

async function main(): Promise<string> {
  const name = Buffer.from("shop/typescript");
  await promisify(kv.Put.bind(kv))({key: name, value: Buffer.from("good morning")}, metadata);
  return (await promisify(kv.Get.bind(kv))({key: name}, metadata)).value.toString();
}

main().catch((error: grpc.ServiceError) => grpc.status[error.code])
  .then(text => console.log(text)).finally(() => kv.close());
