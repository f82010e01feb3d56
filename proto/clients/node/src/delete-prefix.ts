import type {Client} from "./client";
import type {DeleteOp} from "./types";

const BATCH_SIZE = 1000;

/** Deletes the keys that have a prefix. Keys that are written meanwhile may remain. */
export async function deletePrefix(client: Client, prefix: string): Promise<void> {
  const ops: DeleteOp[] = [];
  for await (const {key} of client.scan({prefix}, {keysOnly: true})) {
    if (ops.push({type: "delete", key}) === BATCH_SIZE) {
      await client.batch(ops.splice(0));
    }
  }
  await client.batch(ops);
}
