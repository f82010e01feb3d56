import {Client} from "norikv-client";

/** Returns a client for the cluster that node_client_test.py has started. */
export function connect() {
  return new Client(JSON.parse(process.env.NK_CLIENT_OPTIONS));
}
