import {EventEmitter} from "node:events";

import type {Client} from "./client";
import {checkOptions} from "./options";
import type {PutOp} from "./types";

export interface KeyvStoreOptions {
  /** The prefix of the store's keys, which the namespace follows. The default is `keyv/`. */
  prefix?: string;
}

/** A store for Keyv. Give each Keyv instance its own store. The stores can share a client. */
export class KeyvStore extends EventEmitter {
  /** Keyv 5 provides `iterator()` only for the dialects on a fixed list. */
  readonly opts = {dialect: "etcd"};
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

  async get<Value = string>(key: string): Promise<Value | undefined> {
    return (await this.#client.get(this.#key(key)))?.value.toString() as Value | undefined;
  }

  async getMany<Value = string>(keys: string[]): Promise<(Value | undefined)[]> {
    const entries = await this.#client.batch(keys.map(key => ({type: "get", key: this.#key(key)})));
    return entries.map(entry => entry?.value.toString() as Value | undefined);
  }

  async has(key: string): Promise<boolean> {
    return await this.get(key) !== undefined;
  }

  async hasMany(keys: string[]): Promise<boolean[]> {
    return (await this.getMany(keys)).map(value => value !== undefined);
  }

  async set(key: string, value: string, ttl?: number): Promise<boolean> {
    await this.#client.put(this.#key(key), value, {ttlMs: toTtlMs(ttl)});
    return true;
  }

  async setMany(entries: {key: string; value: string; ttl?: number}[]): Promise<boolean[]> {
    // A batch may write each key only once, so the last entry of a key takes precedence.
    const ops = new Map(entries.map(({key, value, ttl}): [string, PutOp] =>
      [key, {type: "put", key: this.#key(key), value, ttlMs: toTtlMs(ttl)}]));
    await this.#client.batch([...ops.values()]);
    return entries.map(() => true);
  }

  async delete(key: string): Promise<boolean> {
    return this.#client.delete(this.#key(key));
  }

  /** Resolves to whether all of the keys existed. */
  async deleteMany(keys: string[]): Promise<boolean> {
    const existed = await this.#client.batch(
      [...new Set(keys)].map(key => ({type: "delete", key: this.#key(key)})));
    return existed.every(Boolean);
  }

  /** Deletes the keys of the namespace. */
  async clear(): Promise<void> {
    await this.#client.deletePrefix(this.#key(""));
  }

  async *iterator<Value = string>(): AsyncGenerator<[string, Awaited<Value>], void> {
    const prefix = this.#key("");
    for await (const {key, value} of this.#client.scan({prefix})) {
      yield [key.toString().slice(prefix.length), value.toString() as Awaited<Value>];
    }
  }

  /** The namespace is escaped, so that no namespace contains the keys of another. */
  #key(key: string): string {
    return `${this.#prefix}${encodeURIComponent(this.namespace ?? "")}/${key}`;
  }
}

/** In Keyv, a TTL of 0 is unlimited, and a negative TTL has already expired. */
function toTtlMs(ttl: number | undefined): number | undefined {
  return ttl && ttl !== Infinity ? Math.max(ttl, 1) : undefined;
}
