// Generates src/generated from kv.proto: the message types, and a descriptor in JSON, which
// bundlers can inline.
import {execFileSync} from "node:child_process";
import {rmSync, writeFileSync} from "node:fs";
import protobuf from "protobufjs";

const proto = "../../norikv/v1/kv.proto";

for (const directory of ["dist", "src/generated"]) {
  rmSync(directory, {recursive: true, force: true});
}
// These options must match the options in src/protocol.ts.
execFileSync("proto-loader-gen-types", [
  "--longs=String", "--enums=String", "--defaults", "--grpcLib=@grpc/grpc-js",
  "--outDir=src/generated", proto,
], {stdio: "inherit"});
writeFileSync("src/generated/descriptor.json", JSON.stringify(protobuf.loadSync(proto)));
