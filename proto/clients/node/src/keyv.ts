import {EventEmitter} from "node:events";
import {keyvStorageCapability, type KeyvStorageAdapter, type KeyvStorageEntry} from "keyv";

import type {Client} from "./client";
import {checkOptions} from "./options";
import type {PutOp} from "./types";

export interface KeyvStoreOptions {
  /** The prefix of the store's keys, which the namespace follows. The default is `keyv/`. */
  prefix?: string;
}

/** A store for Keyv. Give each Keyv instance its own store. The stores can share a client. */
export class KeyvStore extends EventEmitter implements KeyvStorageAdapter {
  /** Declares that the store accepts absolute expiration times instead of TTLs. */
  readonly capabilities = keyvStorageCapability(this);
  /** Keyv sets this property. */
  namespace: string | undefined;

  readonly #client: Client;
  readonly #prefix: string;

  constructor(client: Client, options: KeyvStoreOptions = {}) {
    super();
    checkOptions("KeyvStore", options);
    this.#client = client;
    this.#prefix = options.prefix ?? "keyv/";
  }

  async get(key: string): Promise<string | undefined> {
    return (await this.#client.get(this.#key(key)))?.value.toString();
  }

  async getMany(keys: string[]): Promise<(string | undefined)[]> {
    const entries = await this.#client.batch(keys.map(key => ({type: "get", key: this.#key(key)})));
    return entries.map(entry => entry?.value.toString());
  }

  async has(key: string): Promise<boolean> {
    return await this.get(key) !== undefined;
  }

  async hasMany(keys: string[]): Promise<boolean[]> {
    return (await this.getMany(keys)).map(value => value !== undefined);
  }

  async set(key: string, value: string, expires?: number): Promise<boolean> {
    await this.#client.put(this.#key(key), value, {ttlMs: toTtlMs(expires)});
    return true;
  }

  async setMany(entries: KeyvStorageEntry[]): Promise<boolean[]> {
    // A batch may write each key only once, so the last entry of a key takes precedence.
    const ops = new Map(entries.map(({key, value, expires}): [string, PutOp] =>
      [key, {type: "put", key: this.#key(key), value, ttlMs: toTtlMs(expires)}]));
    await this.#client.batch([...ops.values()]);
    return entries.map(() => true);
  }

  async delete(key: string): Promise<boolean> {
    return this.#client.delete(this.#key(key));
  }

  /** Resolves to whether each key existed. A repeated key counts only at its first position. */
  async deleteMany(keys: string[]): Promise<boolean[]> {
    const unique = [...new Set(keys)];
    const results = await this.#client.batch(
      unique.map(key => ({type: "delete", key: this.#key(key)})));
    const existed = new Set(unique.filter((_, i) => results[i]));
    return keys.map(key => existed.delete(key));
  }

  /** Deletes the keys of the namespace. */
  async clear(): Promise<void> {
    await this.#client.deletePrefix(this.#key(""));
  }

  async *iterator(): AsyncGenerator<[string, string], void> {
    const prefix = this.#key("");
    for await (const {key, value} of this.#client.scan({prefix})) {
      yield [key.toString().slice(prefix.length), value.toString()];
    }
  }

  /** The namespace is escaped, so that no namespace contains the keys of another. */
  #key(key: string): string {
    return `${this.#prefix}${encodeURIComponent(this.namespace ?? "")}/${key}`;
  }
}

/** Converts a Unix time in milliseconds to a TTL. A time in the past yields the shortest TTL. */
function toTtlMs(expires: number | undefined): number | undefined {
  return expires === undefined ? undefined : Math.max(expires - Date.now(), 1);
}
