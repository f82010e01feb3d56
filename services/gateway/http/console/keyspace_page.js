/* Shows the page of one keyspace. The cluster keeps no history of the usage, so the charts begin when
 * the page is opened. */

/* The gateway does not count requests with these statuses as errors. */
const NON_ERROR_STATUSES = ["success", "conflict", "cancelled"];

const keyspaceCharts = {
  requests: new Chart("keyspace-request-chart", "/s"),
  errors: new Chart("keyspace-error-chart", "/s"),
  latency: new Chart("keyspace-latency-chart", " ms"),
  size: new Chart("keyspace-size-chart", unitOfBytes),
  time: new Chart("keyspace-time-chart", "%"),
};

/* This string changes whenever the recorded usage belongs to another keyspace or another user. */
let chartedId = "";

/**
 * The responses within the latency window whose counters can be subtracted, the oldest first.
 * @type {{timeMs: number, keyspace: Keyspace}[]}
 */
let recentUsage = [];

/* ---- Samples ---- */

function clearKeyspaceCharts() {
  recentUsage = [];
  for (const chart of Object.values(keyspaceCharts)) chart.clear();
}

/**
 * @param {number[]} boundsUs
 * @returns {{ms: number, text: string}[]|null} The p50 and the p99, or null without recent requests.
 */
function estimateKeyspaceLatency(boundsUs) {
  if (recentUsage.length === 0) return null;
  const [first, last] = [0, -1].map(i => recentUsage.at(i).keyspace.counters.latency_buckets);
  let total = 0;
  const histogram = new Map(last.map((count, i) => [(boundsUs[i] ?? Infinity) / 1000, total += count - first[i]]));
  return total > 0 ? [0.5, 0.99].map(quantile => estimateQuantile(quantile, histogram)) : null;
}

/** @param {Usage} usage */
function recordKeyspaceUsage({keyspaces: [keyspace], latency_bounds_us}) {
  if (keyspace === recentUsage.at(-1)?.keyspace) return;

  // The keyspace may have been deleted and created again between two responses.
  if (keyspace.id !== recentUsage.at(-1)?.keyspace.id) clearKeyspaceCharts();
  const timeMs = Date.now();
  recentUsage = [...recentUsage.filter(earlier =>
    earlier.keyspace.epoch === keyspace.epoch && earlier.timeMs > timeMs - LATENCY_WINDOW_MS), {timeMs, keyspace}];
  keyspaceCharts.requests.add([keyspace.requests_per_s]);
  keyspaceCharts.errors.add([keyspace.errors_per_s]);
  keyspaceCharts.latency.add(estimateKeyspaceLatency(latency_bounds_us)?.map(({ms}) => ms) ?? [null, null]);
  keyspaceCharts.size.add([keyspace.unavailable ? null : keyspace.bytes, keyspace.quota_bytes || null]);
  keyspaceCharts.time.add([100 * keyspace.time_us_per_s / US_PER_S]);
}

/* ---- Contents ---- */

/** @type {(keyspace: Keyspace) => any[]} */
function describeKeyspaceRemedy({name, state}) {
  const set = ["norikvctl", "keyspace", "set", name];
  if (Object.hasOwn(STATE_CAUSES, state) && !isOperator()) return ["Contact the operator of the cluster."];
  if (state === "NO_RECORD") return ["To serve the data again, run ", renderCommand(set), "."];
  if (Object.hasOwn(STATE_CAUSES, state)) return ["Restore the keyspace from a backup, or delete it."];
  return ["To free space, delete keys and compact the history.",
    isAdmin() && [" To raise the quota, run ", renderCommand([...set, "--quota", "SIZE"]), "."]];
}

/** @param {Counters} counters */
function showRequestKinds({requests}) {
  const kinds = [...Map.groupBy(requests, ({kind}) => kind)]
    .map(([kind, counts]) => ({kind, total: sum(counts, ({count}) => count),
      errors: counts.filter(({status}) => !NON_ERROR_STATUSES.includes(status))}));
  $("kind-table").hidden = kinds.length === 0;
  setChildren($("kind-note"), kinds.length === 0 && "There have been no requests.");
  setChildren($("kinds"), kinds.map(({kind, total, errors}) => row(kind.replaceAll("_", " "),
    numberCell(formatCount(total)),
    numberCell(errors.map(({status, count}) => `${formatCount(count)} ${status}`.replaceAll(/[_ ]/g, "\u00a0"))
      .join(", ") || "0"))));
}

/** @param {Usage} usage */
function showKeyspaceUsage(usage) {
  const [keyspace] = usage.keyspaces;
  const problem = findKeyspaceProblem(keyspace);
  setMessage("keyspace-problem",
    problem && [html("b", {}, `This keyspace ${problem.text}`), " ", describeKeyspaceRemedy(keyspace)], problem?.tone);
  setMessage("keyspace-gaps", describeGaps(usage), "degraded");

  const facts = [
    ...["keys", "leases", "watches", "revision", "shard"].map(id => KEYSPACE_COLUMNS[id])
      .map(column => [column.label, column.render(keyspace).textContent]),
    ["Read", formatBytes(keyspace.counters.read_bytes)], ["Written", formatBytes(keyspace.counters.written_bytes)],
  ];
  setChildren($("keyspace-facts"),
    facts.map(([label, text]) => html("div", {}, html("dt", {}, label), html("dd", {}, text))));

  const quantiles = estimateKeyspaceLatency(usage.latency_bounds_us);
  const percent = quotaFraction(keyspace) === undefined ? "" : ` (${formatQuotaPercent(keyspace)})`;
  setChildren($("keyspace-request-rate"), `${formatRate(keyspace.requests_per_s)}/s`);
  setChildren($("keyspace-error-rate"), `${formatRate(keyspace.errors_per_s)}/s`);
  setChildren($("keyspace-p50"), quantiles?.[0].text ?? MISSING);
  setChildren($("keyspace-p99"), quantiles?.[1].text ?? MISSING);
  setChildren($("keyspace-size"), keyspace.unavailable ? MISSING : formatBytes(keyspace.bytes) + percent);
  setChildren($("keyspace-quota"), keyspace.quota_bytes ? formatBytes(keyspace.quota_bytes) : "none");
  setChildren($("keyspace-time"), formatCoreShare(keyspace.time_us_per_s));
  $("keyspace-error-rate").className = keyspace.errors_per_s > 0 ? "unhealthy" : "";
  $("keyspace-size").className = quotaTone(keyspace);
  showRequestKinds(keyspace.counters);
  for (const chart of Object.values(keyspaceCharts)) chart.draw();
}

/**
 * @param {Usage|undefined} usage The usage that the page shows.
 * @returns {string|undefined} The reason why the usage is missing or old.
 */
function explainMissingUsage(usage) {
  const {error, updatedMs} = feeds.selectedUsage;
  if (!currentUser()) return undefined;
  if (!maySeeKeyspace(route.keyspace)) return "Only operators and the users of this keyspace can see its usage.";
  return error && `${usage ? `Not updated since ${formatClock(updatedMs)}` : "Not available"}: ${error.message}.`;
}

/* Brings the page in line with the route, the user and the last response. */
function showKeyspacePage() {
  const feed = feeds.selectedUsage;
  const id = isKeyspacePage() && maySeeKeyspace(route.keyspace) ? `${currentUser().name} ${route.keyspace}` : "";
  if (id !== chartedId) {
    chartedId = id;
    clearKeyspaceCharts();
    feed.reset();
    feed.startOrStop();
  }
  $("keyspace-page").hidden = !isKeyspacePage();
  if (!isKeyspacePage()) return;

  // After a deletion, the name may be given to another tenant, whose charts must start empty.
  const usage = feed.error?.status === 404 ? undefined : feed.data;
  if (!usage) clearKeyspaceCharts();
  else if (feed.isCurrent) recordKeyspaceUsage(usage);

  setChildren($("keyspace-name"), "Keyspace ", renderName(route.keyspace));
  setChildren($("keyspace-age"), usage ? `as of ${formatClock(feed.updatedMs)}` : id && !feed.error && "Loading…");
  setMessage("keyspace-error", explainMissingUsage(usage), id && "degraded");
  $("browse-keyspace").hidden = route.keyspace !== currentUser()?.keyspace?.name;
  $("browse-keyspace").setAttribute("href", keysUrl({keyspace: route.keyspace}));
  $("all-keyspaces").hidden = !isOperator();
  $("all-keyspaces").setAttribute("href", keyspacesUrl({...route, keyspace: ""}));
  $("keyspace-usage").hidden = !usage;
  if (usage) showKeyspaceUsage(usage);
}

subscribe([feeds.selectedUsage, feeds.user, feeds.cluster], showKeyspacePage);
