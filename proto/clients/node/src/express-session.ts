import {Store, type Cookie, type SessionData} from "express-session";
import {isDeepStrictEqual} from "node:util";

import type {Client} from "./client";
import {ConflictError} from "./errors";
import {checkOptions} from "./options";
import {checkDuration} from "./protocol";
import type {Condition, Entry} from "./types";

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
      return entry ? parse(entry) : null;
    });
  }

  override set(id: string, session: SessionData, callback?: Callback): void {
    run(callback, () => this.#save(id, session));
  }

  override destroy(id: string, callback?: Callback): void {
    run(callback, async () => void await this.#client.delete(this.#prefix + id));
  }

  /**
   * Extends the session's lifetime, but leaves its data unchanged. The value is rewritten only if
   * the cookie's settings have changed. A concurrent set or destroy takes precedence.
   */
  override touch(id: string, {cookie}: SessionData, callback?: Callback): void {
    run(callback, async () => {
      const entry = await this.#client.get(this.#prefix + id);
      if (!entry) {
        return;
      }
      const [stored, ttlMs, ifMatch] = [parse(entry), this.#lifetimeMs(cookie), entry.version];
      try {
        if (ttlMs > 0 && isDeepStrictEqual(settingsOf(stored.cookie), settingsOf(cookie))) {
          await this.#client.touch(entry.key, ttlMs, {ifMatch});
        } else {
          await this.#save(id, {...stored, cookie}, {ifMatch});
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
      for await (const entry of this.#client.scan({prefix: this.#prefix})) {
        sessions.push([entry.key.toString().slice(this.#prefix.length), parse(entry)]);
      }
      return Object.fromEntries(sessions);
    });
  }

  override length(callback: Callback<number>): void {
    run(callback, () => this.#client.count({prefix: this.#prefix}));
  }

  override clear(callback?: Callback): void {
    run(callback, async () => void await this.#client.deletePrefix(this.#prefix));
  }

  #lifetimeMs({expires}: Cookie): number {
    return expires ? new Date(expires).getTime() - Date.now() : this.#ttlMs;
  }

  async #save(id: string, session: SessionData, condition?: Condition): Promise<void> {
    const ttlMs = this.#lifetimeMs(session.cookie);
    if (ttlMs <= 0) {
      await this.#client.delete(this.#prefix + id, condition);
    } else {
      await this.#client.put(this.#prefix + id, JSON.stringify(session), {...condition, ttlMs});
    }
  }
}

/** A touch does not update the stored expiration time, so it is derived from the key's TTL. */
function parse({value, ttlMs}: Entry): SessionData {
  const session = JSON.parse(value.toString());
  if (session.cookie?.expires && ttlMs) {
    session.cookie.expires = new Date(Date.now() + ttlMs).toISOString();
  }
  return session;
}

/** Returns the stored form of a cookie, with only the presence of its expiration time. */
function settingsOf(cookie: Cookie): object {
  return {...JSON.parse(JSON.stringify(cookie)), expires: Boolean(cookie.expires)};
}

/** Calls the callback outside of the promise, so that its exceptions do not become rejections. */
function run<T>(callback: Callback<T> = () => {}, action: () => Promise<T>): void {
  action().then(result => process.nextTick(callback, null, result),
                error => process.nextTick(callback, error));
}
