// Orders the waiters of one lock within a client. They share one place in the gateway's queue.

import type {Call} from "./call";
import {isTransient} from "./errors";
import {at, onAbort} from "./timing";
import type {Transport} from "./transport";

/** The result of a wait that has reached its deadline. */
export interface Expiry {
  /** Whether the latest event was evidence that the lock has another holder. */
  held: boolean;
  /** The error to report if there is no such evidence. */
  error: Error;
}

interface Waiter<T> {
  readonly deadline: number;
  /** Tries to create the lock's key. Resolves to undefined if the key exists. */
  tryAcquire(): Promise<T | undefined>;
  /** These methods remove the waiter from the queue. */
  resolve(result: T | Expiry): void;
  reject(error: unknown): void;
}

/** The local waiters of one lock, in the order of their arrival. `T` is an acquired lock. */
export class LockQueue<T> {
  readonly #waiters = new Set<Waiter<T>>();
  readonly #emptied = new AbortController();
  readonly #call: Call;
  // The waiter whose write is in progress. Its wait does not expire before the write ends.
  #writer: Waiter<T> | undefined;
  #held = false;

  /** `onEmpty` is called when the last waiter has left. The queue cannot be used afterward. */
  constructor(transport: Transport, private readonly key: Buffer,
              private readonly onEmpty: () => void) {
    this.#call = transport.newCall({deadline: Infinity, signal: this.#emptied.signal});
  }

  /** Calls `tryAcquire` on each turn, until it succeeds. It must reject if `signal` is aborted. */
  wait(deadline: number, signal: AbortSignal | undefined,
       tryAcquire: Waiter<T>["tryAcquire"]): Promise<T | Expiry> {
    return new Promise((resolve, reject) => {
      const leaveAnd = <V>(settle: (value: V) => void) => (value: V) => {
        cleanups.forEach(cleanup => cleanup());
        this.#remove(waiter);
        settle(value);
      };
      const waiter = {deadline, tryAcquire, resolve: leaveAnd(resolve), reject: leaveAnd(reject)};
      const cleanups: (() => void)[] = [
        at(deadline, () => this.#expireIfDue(waiter)),
        onAbort(signal, reason => waiter.reject(reason)),
      ];
      if (this.#waiters.add(waiter).size === 1) {
        void this.#serve();
      }
    });
  }

  #remove(waiter: Waiter<T>): void {
    if (this.#waiters.delete(waiter) && this.#waiters.size === 0) {
      this.onEmpty();
      this.#emptied.abort();
    }
  }

  #expireIfDue(waiter: Waiter<T>): void {
    if (waiter !== this.#writer && performance.now() >= waiter.deadline) {
      const error = this.#call.timeoutError("timed out before the state of the lock was known");
      waiter.resolve({held: this.#held, error});
    }
  }

  async #serve(): Promise<void> {
    try {
      // After each win, the remaining waiters join the gateway's queue again at its end.
      while (this.#waiters.size) {
        await this.#call.retry(() => this.#waitAtGateway());
      }
    } catch (error) {
      this.#waiters.forEach(waiter => waiter.reject(error));
    }
  }

  /** Returns when a local waiter has acquired the lock. */
  async #waitAtGateway(): Promise<void> {
    const subscription = this.#call.connection().waitForLock(this.key, this.#call);
    try {
      while (true) {
        const {state} = await subscription.receive();
        // For all waiters but the first, a turn is the turn of another waiter.
        this.#held = state !== "UNKNOWN";
        if (this.#held) {
          this.#call.recordProgress();
        }
        if (state === "TURN" && await this.#takeTurn()) {
          return;
        }
      }
    } catch (error) {
      this.#held = false;
      throw error;
    } finally {
      subscription.close();
    }
  }

  /** Gives the turn to the oldest waiter. Returns whether it has acquired the lock. */
  async #takeTurn(): Promise<boolean> {
    for (const waiter of this.#waiters) {
      this.#writer = waiter;
      try {
        const acquired = await waiter.tryAcquire();
        if (acquired) {
          waiter.resolve(acquired);
        }
        return acquired !== undefined;
      } catch (error) {
        if (!isTransient(error)) {
          // The error can be specific to this waiter, so the next one inherits the turn.
          waiter.reject(error);
          continue;
        }
        if (performance.now() >= waiter.deadline) {
          waiter.resolve({held: false, error});
        }
        throw error;
      } finally {
        this.#writer = undefined;
        this.#expireIfDue(waiter);
      }
    }
    return false;
  }
}
