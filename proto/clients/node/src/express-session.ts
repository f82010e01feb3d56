import {Store, type SessionData} from "express-session";

import type {Client} from "./client";
import {deletePrefix} from "./delete-prefix";
import {ConflictError} from "./errors";
import {checkOptions} from "./options";
import {checkDuration} from "./protocol";
import type {Condition} from "./types";

export interface SessionStoreOptions {
  /** The prefix of the store's keys. The default is `sessions/`. */
  prefix?: string;
  /** The lifetime of a session whose cookie has no expiration time. The default is one day. */
  ttlMs?: number;
}

type Callback<T = void> = (error: unknown, result?: T) => void;

/** A store for express-session. Each session is one key, which expires with the cookie. */
export class SessionStore extends Store {
  readonly #client: Client;
  readonly #prefix: string;
  readonly #ttlMs: number;

  constructor(client: Client, options: SessionStoreOptions = {}) {
    super();
    checkOptions("SessionStore", options);
    const {prefix = "sessions/", ttlMs = 86_400_000} = options;
    if (!prefix) {
      throw new TypeError("prefix must not be empty, because clear() would delete every key");
    }
    this.#client = client;
    this.#prefix = prefix;
    this.#ttlMs = checkDuration("ttlMs", ttlMs, 1);
  }

  override get(id: string, callback: Callback<SessionData | null>): void {
    run(callback, async () => {
      const entry = await this.#client.get(this.#prefix + id);
      return entry ? parse(entry.value) : null;
    });
  }

  override set(id: string, session: SessionData, callback?: Callback): void {
    run(callback, () => this.#save(id, session));
  }

  override destroy(id: string, callback?: Callback): void {
    run(callback, async () => void await this.#client.delete(this.#prefix + id));
  }

  /**
   * Stores the session's cookie and extends its lifetime, but leaves its data unchanged. A
   * concurrent set, touch or destroy takes precedence.
   */
  override touch(id: string, {cookie}: SessionData, callback?: Callback): void {
    run(callback, async () => {
      const entry = await this.#client.get(this.#prefix + id);
      try {
        if (entry) {
          await this.#save(id, {...parse(entry.value), cookie}, {ifMatch: entry.version});
        }
      } catch (error) {
        if (!(error instanceof ConflictError)) {
          throw error;
        }
      }
    });
  }

  /** Returns all sessions by their IDs. */
  override all(callback: Callback<Record<string, SessionData>>): void {
    run(callback, async () => {
      const sessions: [string, SessionData][] = [];
      for await (const {key, value} of this.#client.scan({prefix: this.#prefix})) {
        sessions.push([key.toString().slice(this.#prefix.length), parse(value)]);
      }
      return Object.fromEntries(sessions);
    });
  }

  override length(callback: Callback<number>): void {
    run(callback, async () => {
      let count = 0;
      for await (const _ of this.#client.scan({prefix: this.#prefix}, {keysOnly: true})) {
        count++;
      }
      return count;
    });
  }

  override clear(callback?: Callback): void {
    run(callback, () => deletePrefix(this.#client, this.#prefix));
  }

  async #save(id: string, session: SessionData, condition?: Condition): Promise<void> {
    const {expires} = session.cookie;
    const ttlMs = expires ? new Date(expires).getTime() - Date.now() : this.#ttlMs;
    if (ttlMs <= 0) {
      await this.#client.delete(this.#prefix + id, condition);
    } else {
      await this.#client.put(this.#prefix + id, JSON.stringify(session), {...condition, ttlMs});
    }
  }
}

function parse(value: Buffer): SessionData {
  return JSON.parse(value.toString());
}

/** Calls the callback outside of the promise, so that its exceptions do not become rejections. */
function run<T>(callback: Callback<T> = () => {}, action: () => Promise<T>): void {
  action().then(result => process.nextTick(callback, null, result),
                error => process.nextTick(callback, error));
}
