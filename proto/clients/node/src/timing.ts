// Timers and cancellation. All deadlines are values of performance.now().

export const HEARTBEAT_INTERVAL_MS = 500;
export const MAX_BACKOFF_MS = 1000;
export const MAX_TIMER_MS = 2 ** 31 - 1;

/** Calls `action` once the deadline has passed. Returns a function that cancels the timer. */
export function at(deadline: number, action: () => void): () => void {
  const arm = (): NodeJS.Timeout => setTimeout(() => {
    if (performance.now() >= deadline) {
      action();
    } else {
      timer = arm();
    }
  }, Math.max(1, Math.min(deadline - performance.now(), MAX_TIMER_MS)));
  let timer = arm();
  return () => clearTimeout(timer);
}

/** The actions that wait for one signal. */
class AbortListener extends Set<(reason: unknown) => void> {
  constructor(private readonly signal: AbortSignal) {
    super();
  }

  readonly notify = () => this.forEach(action => action(this.signal.reason));
}

const abortListeners = new WeakMap<AbortSignal, AbortListener>();

/**
 * Calls `action` when the signal is aborted in the future. Returns a function that unsubscribes.
 * All actions share one event listener, because Node.js warns if a signal has more than ten.
 */
export function onAbort(signal: AbortSignal | undefined,
                        action: (reason: unknown) => void): () => void {
  if (!signal) {
    return () => {};
  }
  const listener = abortListeners.get(signal) ?? new AbortListener(signal);
  if (listener.size === 0) {
    abortListeners.set(signal, listener);
    signal.addEventListener("abort", listener.notify);
  }
  listener.add(action);
  return () => {
    if (listener.delete(action) && listener.size === 0) {
      signal.removeEventListener("abort", listener.notify);
    }
  };
}

/** Resolves after the delay, or as soon as one of the signals is aborted. */
export async function sleep(ms: number, ...signals: (AbortSignal | undefined)[]): Promise<void> {
  if (signals.some(signal => signal?.aborted)) {
    return;
  }
  const {promise, resolve} = Promise.withResolvers<unknown>();
  const cleanups = [at(performance.now() + ms, () => resolve(undefined)),
                    ...signals.map(signal => onAbort(signal, resolve))];
  await promise;
  cleanups.forEach(cleanup => cleanup());
}
