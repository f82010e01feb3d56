import {Metadata} from "@grpc/grpc-js";

import {loadTls, splitEndpoint} from "./channel";
import {Connection} from "./connection";
import {ConnectionError, NoriKVError} from "./errors";
import type {ClientOptions, TlsOptions} from "./types";

/** Provides the connection that all calls of a client share. */
export class Endpoints {
  readonly #addresses: string[];
  readonly #tls: TlsOptions | undefined;
  readonly #metadata = new Metadata();
  readonly #closing = new AbortController();
  // A connection that has been replaced remains open while calls still use it.
  readonly #open = new Set<Connection>();
  #current: Connection | undefined;
  #next: number;

  /** The number of distinct endpoints. */
  readonly count: number;
  /** Aborted when the client is closed. */
  readonly closed: AbortSignal = this.#closing.signal;

  constructor({endpoints = "127.0.0.1:7447", tls, token}: ClientOptions) {
    const addresses = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
    this.#addresses = addresses.map(address => address.trim());
    this.count = new Set(this.#addresses).size;
    if (this.count === 0) {
      throw new TypeError("endpoints must be one or more addresses of the form host:port");
    }
    this.#addresses.forEach(splitEndpoint);
    // Clients that have the same list spread over its gateways.
    this.#next = Math.floor(Math.random() * this.#addresses.length);
    if (tls !== undefined) {
      loadTls(tls);
      this.#tls = {...tls};
    }
    if (token !== undefined) {
      // Metadata would include an invalid token in its error message.
      if (typeof token !== "string" || !/^[!-~]+$/.test(token.trim())) {
        throw new TypeError("token must be a string of printable ASCII characters; "
                            + "a token file must be saved as UTF-8, not as UTF-16");
      }
      this.#metadata.set("authorization", `Bearer ${token.trim()}`);
    }
  }

  get usesTls(): boolean {
    return this.#tls !== undefined;
  }

  /** Returns the current connection, or connects to the next endpoint if it has failed. */
  connection(): Connection {
    this.closed.throwIfAborted();
    if (!this.#current?.usable) {
      this.#current = this.#connect(this.#addresses[this.#next++ % this.#addresses.length]);
      this.#open.add(this.#current);
    }
    return this.#current;
  }

  close(): void {
    this.#closing.abort(new NoriKVError("CANCELLED", "the client is closed"));
    this.#open.forEach(connection => connection.close(this.closed.reason));
  }

  #connect(address: string): Connection {
    try {
      const connection: Connection =
        new Connection(address, this.#tls, this.#metadata, () => this.#open.delete(connection));
      return connection;
    } catch (error) {
      // The TLS files can be missing or inconsistent while they are being rotated.
      throw new ConnectionError(address, "broken", (error as Error).message);
    }
  }
}
