/* Polls the gateway. Everything that the console shows about the cluster comes from a feed.
 *
 * The data of a feed is current only for a limited time after the request for it was sent. Data
 * therefore becomes stale without any signal from the gateway, whether a request hangs, a proxy
 * delays the response or the computer sleeps.
 *
 * While a feed is not current, the elements whose attribute data-feed names it are marked as stale.
 * The element whose attribute data-error names it shows the reason. */

/* A response is overdue if it takes this much longer than usual. */
const RESPONSE_GRACE_MS = 3000;
const OVERDUE = new RequestError("the gateway has not responded in time", 0);

/* The monotonic clock may stop while the computer sleeps, and the wall clock may be set back, so
 * the time since an instant is measured with both. */
const instantNow = () => ({unixMs: Date.now(), monotonicMs: performance.now()});
const msSince = ({unixMs, monotonicMs}) => Math.max(Date.now() - unixMs, performance.now() - monotonicMs);

class Feed {
  /* The last successful response, and the instant at which its request was sent. */
  data;
  requested;

  /* The error of the last request, OVERDUE, or undefined. */
  error;

  /* Whether `data` is the result of the last request, and the next response is not overdue. */
  isCurrent = false;

  /* The pause between requests is at least this many times their usual duration. */
  pauseFactor = 0;

  #listeners = [];
  #polling = null;
  #ageMaxMs = 0;

  /* `read` requests the data. The feed polls while the tab is visible and `isWanted` is true. */
  constructor(name, intervalMs, read, isWanted) {
    Object.assign(this, {name, intervalMs, read});
    this.isWanted = isWanted;
    setInterval(() => this.#expire(), RESPONSE_GRACE_MS / 10);
  }

  get current() {
    return this.isCurrent ? this.data : undefined;
  }

  get updatedMs() {
    return this.requested?.unixMs;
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

  /* Stops the feed, because its data is known to be outdated. */
  invalidate() {
    this.#stop({error: undefined});
  }

  /* Discards the data, because it was read with other credentials or parameters, and stops the feed. */
  reset() {
    this.#stop({data: undefined, error: undefined});
  }

  #stop(changes) {
    this.#polling?.abort();
    this.#polling = null;
    this.#publish({...changes, isCurrent: false});
  }

  #expire() {
    if (this.isCurrent && msSince(this.requested) > this.#ageMaxMs) {
      this.#publish({error: OVERDUE, isCurrent: false});
    }
  }

  async #poll(signal) {
    for (let lastDurationMs = 0; !signal.aborted;) {
      const requested = instantNow();
      const {data, error} = await this.read(signal).then(data => ({data}), error => ({error}));
      if (signal.aborted) return;

      // A single slow response does not count as usual, so it is already overdue when it arrives.
      const durationMs = error ? 0 : msSince(requested);
      const usualMs = Math.min(durationMs, lastDurationMs);
      const pauseMs = Math.max(this.intervalMs, Math.min(this.pauseFactor * usualMs, REQUEST_TIMEOUT_MS));
      lastDurationMs = durationMs;
      this.#ageMaxMs = pauseMs + 2 * usualMs + RESPONSE_GRACE_MS;
      this.#publish(error ? {error, isCurrent: false} : {data, requested, error, isCurrent: true});
      this.#expire();
      await sleep(pauseMs);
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
  const health = await requestJson("/health", signal, {timeoutMs: RESPONSE_GRACE_MS, alsoAccept: 503});
  if (!health.status) throw new RequestError(health.error, 503);
  return health;
}

/* Returns the cluster view. Its `clusterId` is null if the gateway has not reported an ID. */
async function readClusterView(signal) {
  let clusterId;
  const onHeaders = headers => clusterId = headers.get("Norikv-Cluster");
  return {...await requestJson("/meta/cluster", signal, {onHeaders}), clusterId};
}

/* Returns the usage of all keyspaces that the user may see. During an upgrade, the response has
 * only sizes, and its other fields are removed so that they do not appear as 0. */
async function readUsage(signal) {
  const usage = await requestJson("/meta/usage", signal);
  if (!usage.sizes_only) return usage;
  const unknown = {watches: undefined, time_us_per_s: undefined, requests_per_s: undefined, errors_per_s: undefined};
  return {...usage, keyspaces: usage.keyspaces.map(keyspace => ({...keyspace, ...unknown}))};
}

const readSelectedUsage = signal => requestJson(`/meta/usage?keyspace=${percentEncode(route.keyspace)}`, signal);

/* Polling stops once the credentials are rejected, because the browser would prompt for a password
 * after each request. For the same reason, and to keep rejections out of the audit log, the console
 * does not request data that the user may not see. */
const isSignedIn = () => feeds.user.error?.status !== 401;
const currentUser = () => isSignedIn() ? feeds.user.data : undefined;
const isAdmin = () => currentUser()?.role === "admin";
const isOperator = () => isAdmin() || currentUser()?.role === "operator";
const isTenant = () => Boolean(currentUser()?.keyspace) && !isAdmin();
const isOverview = () => isSignedIn() && route.view === "overview";
const isKeyspaceList = () => route.view === "keyspaces" && !route.keyspace;
const isKeyspacePage = () => route.view === "keyspaces" && Boolean(route.keyspace);
const maySeeUsage = () => isOperator() || isTenant();
const maySeeKeyspace = name => isOperator() || name === currentUser()?.keyspace?.name;

const metaFeed = (name, intervalMs, isWanted) =>
  new Feed(name, intervalMs, signal => requestJson(`/meta/${name}`, signal), isWanted);

const feeds = {
  // A gateway notices a failure within a second, and the console must show it within two.
  health: new Feed("health", 500, readHealth, () => true),
  user: metaFeed("user", 2000, isSignedIn),
  load: metaFeed("load", 2000, isSignedIn),
  cluster: new Feed("cluster", 1000, readClusterView, () => isSignedIn() && route.view !== "keys"),
  problems: metaFeed("problems", 1000, isOverview),
  placement: metaFeed("placement", 2000, isOverview),
  backup: metaFeed("backup", 5000, isOverview),
  metrics: new Feed("metrics", 2000, signal => requestText("/metrics", signal), isOverview),
  hotKeys: metaFeed("hotkeys", 2000, () => isAdmin() && isOverview()),
  selectedUsage: new Feed("selected-usage", 2000, readSelectedUsage,
    () => isKeyspacePage() && maySeeKeyspace(route.keyspace)),

  // This request reads every shard.
  usage: new Feed("usage", 5000, readUsage, () => maySeeUsage() && (isOverview() || isKeyspaceList())),
};

/* Calls `listener` whenever one of the feeds has changed. */
function subscribe(sources, listener) {
  for (const feed of sources) feed.subscribe(listener);
}

