// Runs all watches and lock waits of a connection on one MultiWatch stream.

import type {Attempt} from "./connection";
import type {DuplexStream, Request, Response, Status} from "./protocol";
import type {Subscription} from "./subscription";
import {HEARTBEAT_INTERVAL_MS} from "./timing";

/** A gateway sends each watch a token this often. Lock waits request heartbeats at this rate. */
const TOKEN_INTERVAL_MS = 10_000;

type Member = Subscription<unknown>;

export interface MultiWatchListener {
  /** Returns the time on the connection's clock. */
  now(): number;
  onMessage(): void;
  /** Returns the error for the status with which the gateway has ended one member. */
  onMemberEnd(status: Status): Error;
  /** Returns the error for all members when the stream has ended. */
  onStreamEnd(status: Status): Error;
}

/** One MultiWatch stream, which closes when its last member leaves. */
export class MultiWatch {
  readonly #members = new Map<number, Member>();
  #lastId = 0;
  #closed = false;
  #lastMessageAt: number;
  // A proxy can route this stream to a silent gateway, and the Heartbeat stream to a healthy one.
  // One member therefore requests frequent heartbeats. After it has left, the next new member does.
  #monitor: {member: Member; since: number} | undefined;

  constructor(private readonly stream: DuplexStream<"MultiWatch">,
              private readonly listener: MultiWatchListener) {
    this.#lastMessageAt = listener.now();
    stream.on("data", response => this.#receive(response));
    stream.on("status", (status: Status) => {
      if (!this.#closed) {
        this.close(listener.onStreamEnd(status));
      }
    });
  }

  get closed(): boolean {
    return this.#closed;
  }

  addWatch(member: Member, request: Request<"Watch">): void {
    const watchId = this.#add(member);
    const heartbeatIntervalMs = this.#monitor?.member === member ? HEARTBEAT_INTERVAL_MS : 0;
    this.stream.write({watchId, create: {...request, heartbeatIntervalMs}});
  }

  addLockWait(member: Member, key: Buffer): void {
    const watchId = this.#add(member);
    const heartbeatIntervalMs =
      this.#monitor?.member === member ? HEARTBEAT_INTERVAL_MS : TOKEN_INTERVAL_MS;
    this.stream.write({watchId, waitForLock: {key, heartbeatIntervalMs}});
  }

  /** Whether a message is overdue. `limitMs` returns the silence limit of an attempt. */
  isSilent(limitMs: (attempt: Attempt) => number): boolean {
    const now = this.listener.now();
    const monitor = this.#monitor;
    return now - this.#lastMessageAt > 2 * TOKEN_INTERVAL_MS || (monitor !== undefined
      && now - Math.max(this.#lastMessageAt, monitor.since) > limitMs(monitor.member.attempt));
  }

  /** Closes the stream, and fails its members with `error`. */
  close(error?: unknown): void {
    if (!this.#closed) {
      this.#closed = true;
      this.stream.cancel();
      const members = [...this.#members.values()];
      this.#members.clear();
      members.forEach(member => member.fail(error));
    }
  }

  #add(member: Member): number {
    const watchId = ++this.#lastId;
    this.#members.set(watchId, member);
    this.#monitor ??= {member, since: this.listener.now()};
    member.detach = () => {
      if (this.#monitor?.member === member) {
        this.#monitor = undefined;
      }
      const isRunning = this.#members.delete(watchId);
      if (this.#members.size === 0) {
        this.close();
      } else if (isRunning) {
        this.stream.write({watchId, cancel: {}});
      }
    };
    return watchId;
  }

  #receive({watchId, response, lock, end}: Response<"MultiWatch">): void {
    this.#lastMessageAt = this.listener.now();
    this.listener.onMessage();
    const member = this.#members.get(Number(watchId));
    if (member && end) {
      this.#members.delete(Number(watchId));
      member.fail(this.listener.onMemberEnd({code: end.code, details: end.message}));
    } else if (response || lock) {
      member?.push(response ?? lock);
    }
  }
}
