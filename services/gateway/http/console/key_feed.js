/* Polls a page of the list or the selected key, and shows how recent the result is. */

const KEY_INTERVAL_MS = 1000;

/* This limits a feed to a fifth of the time, which bounds the load that it causes. */
const KEY_PAUSE_FACTOR = 4;

/* Older data is shown with its time, even if slow reads make that age normal. */
const LIVE_AGE_MAX_MS = KEY_INTERVAL_MS + RESPONSE_GRACE_MS;

/** @returns {boolean} Whether the user has enabled live updates. */
const isLiveSelected = () => /** @type {HTMLInputElement} */ ($("live")).checked;

class KeyFeed extends Feed {
  pauseFactor = KEY_PAUSE_FACTOR;

  /* The argument for `read`, or null if there is nothing to read. */
  target = null;

  /* Whether a read is required even if live updates are off. */
  #isRequested = false;

  /**
   * @param {string} name
   * @param {{pane: Element, age: Element, errorId: string}} view Shows the state of the feed. The
   *   elements of the class "data" in the pane turn gray while they are not being updated.
   * @param {(target: object, known: object|undefined, signal: AbortSignal) => Promise<object>} read
   *   Reads the target. It may reuse parts of `known`, which is the current data.
   */
  constructor(name, view, read) {
    super(name, KEY_INTERVAL_MS,
      signal => read(this.target, this.current, signal).finally(() => this.#finishRead(signal)),
      () => this.target && (this.#isRequested || isLiveSelected() && !this.error?.isPermanent));
    this.view = view;
    this.subscribe(() => {
      this.startOrStop();
      this.#showState();
    });
    setInterval(() => this.#showState(), RESPONSE_GRACE_MS / 10);
    document.addEventListener("visibilitychange", () => this.startOrStop());
    $("live").addEventListener("change", () => isLiveSelected() ? this.reread() : this.startOrStop());
  }

  /** @param {object|null} target Replaces the target, and discards the data. */
  follow(target) {
    this.target = target;
    this.reset();
    this.reread();
  }

  /* Reads the target now, and treats the data as outdated until then. */
  reread() {
    this.invalidate();
    this.#isRequested = true;
    this.startOrStop();
  }

  /** @param {AbortSignal} signal */
  #finishRead(signal) {
    if (!signal.aborted) this.#isRequested = false;
  }

  #showState() {
    const {data, error, isCurrent, requested, view} = this;
    const isLive = isCurrent && isLiveSelected() && msSince(requested) <= LIVE_AGE_MAX_MS;
    setChildren(view.age, data && (isLive ? "watching" : `as of ${formatClock(this.updatedMs)}`));
    view.pane.classList.toggle("outdated", Boolean(data && !isCurrent && (error || this.isWanted())));
    setMessage(view.errorId, error && (data
      ? [html("b", {}, `Not updated since ${formatClock(this.updatedMs)}`), `: ${error.message}.`]
      : [html("b", {}, "Not available"), `: ${error.message}.`]), "degraded");
  }
}

