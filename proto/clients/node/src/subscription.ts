import type {Attempt, Exchange} from "./connection";
import {ConnectionError, UnavailableError} from "./errors";
import type {Response} from "./protocol";
import {at} from "./timing";

/**
 * A watch is canceled at its first resume token after this many bytes are unread. Without a token,
 * the gateway would send the same events again, so the hard limit is much higher.
 */
const SOFT_LIMIT_BYTES = 1 << 20;
const HARD_LIMIT_BYTES = 16 << 20;

/** The approximate memory of a decoded response or event, apart from its keys and values. */
const OBJECT_BYTES = 500;

/** A watch or a lock wait, which buffers its responses until they are received. */
export class Subscription<T> implements Exchange {
  /** Set by the stream that carries the subscription, and called once when it ends. */
  detach = () => {};

  protected readonly responses: T[] = [];
  #failure: {error: unknown} | undefined;
  #wake = () => {};

  constructor(private readonly endpoint: string, readonly attempt: Attempt,
              private readonly onEnd: () => void) {}

  /** Returns the next response. Throws after the last one, or at the attempt's deadline. */
  async receive(): Promise<T> {
    const {deadline} = this.attempt;
    while (performance.now() < deadline) {
      if (this.responses.length) {
        return this.shift();
      }
      if (this.#failure) {
        throw this.#failure.error;
      }
      const cancelTimer = deadline === Infinity ? undefined : at(deadline, () => this.#wake());
      await new Promise<void>(resolve => this.#wake = resolve);
      cancelTimer?.();
    }
    throw new ConnectionError(this.endpoint, "timeout", "no response before the deadline");
  }

  close(): void {
    this.fail(undefined);
  }

  push(response: T): void {
    this.responses.push(response);
    this.#wake();
  }

  fail(error: unknown): void {
    if (!this.#failure) {
      this.#failure = {error};
      this.detach();
      this.onEnd();
      this.#wake();
    }
  }

  protected shift(): T {
    return this.responses.shift()!;
  }
}

export type LockSubscription = Subscription<Response<"WaitForLock">>;

/**
 * Limits the unread responses of a watch. Flow control cannot do that, because it would also pause
 * the other watches of the stream. The owner resumes the watch after it has read the responses.
 */
export class WatchSubscription extends Subscription<Response<"Watch">> {
  #bytes = 0;

  override push(response: Response<"Watch">): void {
    const hasToken = response.resumeToken.length > 0;
    if (!hasEventsOrSync(response)) {
      if (!hasToken) {
        return;
      }
      // Only the latest of consecutive tokens is needed.
      const previous = this.responses.at(-1);
      if (previous && !hasEventsOrSync(previous)) {
        this.#bytes -= estimateBytes(this.responses.pop()!);
      }
    }
    const isFull = this.#bytes > (hasToken ? SOFT_LIMIT_BYTES : HARD_LIMIT_BYTES);
    this.#bytes += estimateBytes(response);
    super.push(response);
    if (isFull) {
      this.fail(new UnavailableError("RESOURCE_EXHAUSTED", "the watch has too many unread events"));
    }
  }

  protected override shift(): Response<"Watch"> {
    const response = super.shift();
    this.#bytes -= estimateBytes(response);
    return response;
  }
}

function hasEventsOrSync({events, synced}: Response<"Watch">): boolean {
  return events.length > 0 || synced;
}

function estimateBytes({events, resumeToken}: Response<"Watch">): number {
  return events.reduce((sum, {kv}) => sum + OBJECT_BYTES + kv!.key.length + kv!.value.length,
                       OBJECT_BYTES + resumeToken.length);
}
