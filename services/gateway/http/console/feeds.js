/* Polls the routes that describe the cluster.
 *
 * While a feed is failing or paused, the elements whose attribute data-feed names it are marked as
 * stale. The element whose attribute data-error names it shows the reason. */

class Feed {
  /* The last response, and the Unix time at which it arrived. */
  data;
  updatedMs;

  /* The error of the last request, or undefined if that request succeeded. */
  error;

  /* Whether `data` is the result of the last request, and polling continues. */
  isCurrent = false;

  #listeners = [];
  #polling = null;

  /* `read` requests the data. The feed polls while the tab is visible and `isWanted` is true. */
  constructor(name, intervalMs, read, isWanted) {
    Object.assign(this, {name, intervalMs, read, isWanted});
  }

  get current() {
    return this.isCurrent ? this.data : undefined;
  }

  subscribe(listener) {
    this.#listeners.push(listener);
  }

  startOrStop() {
    const isWanted = !document.hidden && this.isWanted();
    if (isWanted && !this.#polling) {
      this.#polling = new AbortController();
      this.#poll(this.#polling.signal);
    } else if (!isWanted && this.#polling) {
      this.#stop({});
    }
  }

  /* Requests the data now instead of at the end of the interval. */
  refresh() {
    this.#polling?.abort();
    this.#polling = null;
    this.startOrStop();
  }

  /* Discards the data, because it was read with other credentials, and stops the feed. */
  reset() {
    this.#stop({data: undefined, error: undefined});
  }

  #stop(changes) {
    this.#polling?.abort();
    this.#polling = null;
    this.#publish({...changes, isCurrent: false});
  }

  async #poll(signal) {
    while (!signal.aborted) {
      const changes = await this.read(signal).then(
        data => ({data, updatedMs: Date.now(), error: undefined, isCurrent: true}),
        error => ({error, isCurrent: false}));
      if (!signal.aborted) this.#publish(changes);
      await sleep(this.intervalMs);
    }
  }

  #publish(changes) {
    Object.assign(this, changes);
    for (const element of document.querySelectorAll(`[data-feed="${this.name}"]`)) {
      element.classList.toggle("stale", !this.isCurrent);
    }
    const age = this.data ? `Not updated since ${formatClock(this.updatedMs)}` : "Not available";
    for (const element of document.querySelectorAll(`[data-error="${this.name}"]`)) {
      setChildren(element, this.error && `${age}: ${this.error.message}.`);
    }

    // Listeners run as microtasks, so that an exception cannot end the polling.
    for (const listener of this.#listeners) queueMicrotask(listener);
  }
}

async function readHealth(signal) {
  const health = await requestJson("/health", signal, {timeoutMs: 3000, alsoAccept: 503});
  if (!health.status) throw new RequestError(health.error, 503);
  return health;
}

/* Polling stops once the credentials are rejected, because the browser would prompt for a password
 * after each request. For the same reason, and to keep rejections out of the audit log, the console
 * does not request data that the user may not see. */
const isSignedIn = () => feeds.user.error?.status !== 401;
const currentUser = () => isSignedIn() ? feeds.user.data : undefined;
const isAdmin = () => currentUser()?.role === "admin";
const isOperator = () => isAdmin() || currentUser()?.role === "operator";
const isTenant = () => Boolean(currentUser()?.keyspace) && !isAdmin();
const isOverview = () => isSignedIn() && route.view === "overview";

const metaFeed = (name, intervalMs, isWanted) =>
  new Feed(name, intervalMs, signal => requestJson(`/meta/${name}`, signal), isWanted);

const feeds = {
  // A gateway notices a failure within a second, and the console must show it within two.
  health: new Feed("health", 500, readHealth, () => true),
  user: metaFeed("user", 2000, isSignedIn),
  load: metaFeed("load", 2000, isSignedIn),
  cluster: metaFeed("cluster", 1000, isOverview),
  problems: metaFeed("problems", 1000, isOverview),
  placement: metaFeed("placement", 2000, isOverview),
  backup: metaFeed("backup", 5000, isOverview),
  metrics: new Feed("metrics", 2000, signal => requestText("/metrics", signal), isOverview),
  hotKeys: metaFeed("hotkeys", 2000, () => isAdmin() && route.view !== "keys"),

  // A listing reads every shard.
  keyspaces: metaFeed("keyspaces", 10000, () => isOperator() && route.view === "keyspaces"),
};

/* Calls `listener` whenever one of the feeds has changed. */
function subscribe(sources, listener) {
  for (const feed of sources) feed.subscribe(listener);
}

