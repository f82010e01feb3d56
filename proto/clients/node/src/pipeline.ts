// Sends concurrent calls on one Pipeline stream, which costs far less than a gRPC call for each.

import {status} from "@grpc/grpc-js";

import type {DuplexStream, Method, Request, Response, Status} from "./protocol";
import {MAX_TIMER_MS} from "./timing";

/** Larger requests are sent as unary calls, so that they do not delay the others. */
const MAX_CALL_BYTES = 16 << 10;
const MAX_MESSAGE_CALLS = 1000;
const MAX_MESSAGE_BYTES = 256 << 10;

/** An upper bound for the numbers, tags and lengths in the encoding of one operation. */
const OP_OVERHEAD_BYTES = 100;

/** The field of each method in PipelineCall and PipelineResult. */
const FIELDS = {
  Get: "get", Put: "put", Delete: "delete", Increment: "increment", Touch: "touch", Txn: "txn",
} as const;

type Field = typeof FIELDS[keyof typeof FIELDS];

const TIMED_OUT: Status =
  {code: status.DEADLINE_EXCEEDED, details: "no response before the deadline"};

/** The sender of one attempt. The pipeline calls one method, unless the attempt is canceled. */
export interface Caller<M extends Method> {
  /** Receives the outcome that a unary call would have had. */
  complete(status: Status | null, response?: Response<M>): void;
  /** Receives the status of a stream that has ended first, which leaves the outcome unknown. */
  interrupt(status: Status): void;
}

interface PendingCall {
  readonly id: number;
  readonly field: Field;
  readonly request: object;
  readonly bytes: number;
  readonly deadline: number;
  readonly timer: NodeJS.Timeout;
  readonly caller: Caller<Method>;
}

export interface PipelineListener {
  /** Called for each message. The first one confirms that the gateway has accepted the stream. */
  onMessage(): void;
  /** Called at most once, when the pipeline stops accepting calls for a reason other than close. */
  onEnd(): void;
}

/** The fields of a request whose size is not bounded. */
interface Payload {
  key?: Buffer;
  value?: Buffer;
  idempotencyKey?: string;
  ops?: Record<string, Payload>[];
}

function estimateBytes({key, value, idempotencyKey, ops}: Payload): number {
  let bytes =
    OP_OVERHEAD_BYTES + (key?.length ?? 0) + (value?.length ?? 0) + (idempotencyKey?.length ?? 0);
  ops?.forEach(op => bytes += estimateBytes(Object.values(op)[0]));
  return bytes;
}

/** One Pipeline stream. It sends each call at most once, and leaves retries to the caller. */
export class Pipeline {
  // A draining pipeline accepts no calls, and closes its stream after the last one has ended.
  #state: "opening" | "open" | "draining" = "opening";
  // All calls that have no result yet, and those of them that have not been sent.
  readonly #calls = new Map<number, PendingCall>();
  readonly #queue = new Set<PendingCall>();
  // The IDs of the abandoned calls whose cancellations have not been sent.
  readonly #canceled: number[] = [];
  #lastId = 0;
  // Whether a message is being written, or the next one has been scheduled.
  #sending = false;
  // When the first call was queued or sent after the latest message had arrived.
  #awaitedSince = Infinity;

  constructor(private readonly stream: DuplexStream<"Pipeline">,
              private readonly silenceLimitMs: number,
              private readonly listener: PipelineListener) {
    stream.on("data", response => this.#receive(response));
    stream.on("status", (status: Status) => {
      this.#stopAccepting();
      for (const call of this.#calls.values()) {
        this.#remove(call);
        call.caller.interrupt(status);
      }
    });
  }

  /** Whether the gateway has yet to confirm the stream. */
  get opening(): boolean {
    return this.#state === "opening";
  }

  /**
   * Queues a call, and returns a function that cancels it. Returns undefined if the request must be
   * sent as a unary call.
   */
  send<M extends Method>(method: M, request: Request<M>, timeoutMs: number,
                         caller: Caller<M>): (() => void) | undefined {
    const field = FIELDS[method as keyof typeof FIELDS];
    const bytes = field && this.#state === "open" ? estimateBytes(request as Payload) : Infinity;
    if (bytes > MAX_CALL_BYTES) {
      return undefined;
    }
    const delayMs = Math.min(Math.max(1, Math.ceil(timeoutMs)), MAX_TIMER_MS);
    const now = performance.now();
    // Flow control can keep the call in the queue forever if the gateway is frozen.
    this.#awaitedSince = Math.min(this.#awaitedSince, now);
    const call: PendingCall = {
      id: ++this.#lastId, field, request, bytes, caller,
      deadline: now + delayMs,
      timer: setTimeout(() => this.#expire(call), delayMs),
    };
    this.#calls.set(call.id, call);
    this.#queue.add(call);
    this.#scheduleFlush();
    return () => this.#abandon(call);
  }

  /** Closes the stream as soon as it has no calls. */
  close(): void {
    this.#state = "draining";
    if (this.#calls.size === 0) {
      this.#canceled.length = 0;
      this.stream.cancel();
    }
  }

  #scheduleFlush(): void {
    if (!this.#sending) {
      this.#sending = true;
      // The callers that one response has resumed all run before the next tick.
      process.nextTick(this.#flush);
    }
  }

  /** Writes one message at a time, so that calls remain cancelable while flow control blocks it. */
  readonly #flush = (): void => {
    const now = performance.now();
    const calls: NonNullable<Request<"Pipeline">["calls"]> =
      this.#canceled.splice(0, MAX_MESSAGE_CALLS).map(id => ({id, cancel: true}));
    let bytes = 0;
    for (const call of this.#queue) {
      if (calls.length === MAX_MESSAGE_CALLS || bytes >= MAX_MESSAGE_BYTES) {
        break;
      }
      this.#queue.delete(call);
      // The timer of an expired call is about to fail it.
      if (call.deadline > now) {
        const timeoutMs = Math.ceil(call.deadline - now);
        calls.push({id: call.id, timeoutMs, [call.field]: call.request});
        bytes += call.bytes;
        this.#awaitedSince = Math.min(this.#awaitedSince, now);
      }
    }
    this.#sending = calls.length > 0;
    if (this.#sending) {
      this.stream.write({calls}, this.#flush);
    }
  };

  #receive({results}: Response<"Pipeline">): void {
    if (this.#state === "opening") {
      this.#state = "open";
    }
    this.#awaitedSince = Infinity;
    this.listener.onMessage();
    for (const result of results) {
      const call = this.#calls.get(Number(result.id));
      if (call) {
        const response = result[call.field];
        call.caller.complete(response ? null : {
          code: result.error?.code || status.INTERNAL,
          details: result.error?.message ?? "the result has the wrong type",
        }, response ?? undefined);
        this.#remove(call);
      }
    }
  }

  #expire(call: PendingCall): void {
    // A proxy can route this stream to a silent gateway, and the heartbeats to a healthy one.
    if (performance.now() - this.#awaitedSince > this.silenceLimitMs) {
      this.#stopAccepting();
    }
    call.caller.complete(TIMED_OUT);
    this.#abandon(call);
  }

  /** Cancels a call at the gateway, which could otherwise apply it after the caller's next one. */
  #abandon(call: PendingCall): void {
    if (this.#calls.has(call.id) && !this.#queue.has(call)) {
      this.#canceled.push(call.id);
      this.#scheduleFlush();
    }
    this.#remove(call);
  }

  #stopAccepting(): void {
    if (this.#state !== "draining") {
      this.#state = "draining";
      this.listener.onEnd();
    }
  }

  #remove(call: PendingCall): void {
    clearTimeout(call.timer);
    this.#calls.delete(call.id);
    this.#queue.delete(call);
    if (this.#state === "draining") {
      this.close();
    }
  }
}
