/* Shows the rate of operations, the request latency and the hot keys. */

const HOT_KEYS_SHOWN = 8;

/* The latencies cover this period, which is also the longest period that /meta/load covers. */
const LATENCY_WINDOW_MS = 10000;

/* Requests with these statuses are not counted as failures, because the cluster did not fail. */
const EXPECTED_STATUSES = ["success", "conflict", "invalid", "cancelled", "denied"];

const rateChart = new Chart("rate-chart", "/s");
const latencyChart = new Chart("latency-chart", " ms");

const operationsPerS = item => item.reads_per_s + item.writes_per_s;

/* ---- Rates ---- */

subscribe([feeds.load], () => {
  const load = feeds.load.current;
  const rates = load && [sum(load.shards, shard => shard.reads_per_s),
    sum(load.shards, shard => shard.writes_per_s)];
  if (rates) rateChart.add(rates);
  rateChart.draw();
  setChildren($("read-rate"), rates ? `${formatRate(rates[0])}/s` : MISSING);
  setChildren($("write-rate"), rates ? `${formatRate(rates[1])}/s` : MISSING);
  const missing = load?.missing_nodes.map(node => node.node_id).sort(compareNames).join(", ");
  setChildren($("load-warning"), missing && `Excludes nodes that did not respond: ${missing}.`);
});

/* ---- Latency ---- */

/* The last counters of each gateway process. Behind a load balancer, consecutive responses come
 * from different gateways, whose counters must not be compared with each other. */
const lastCounters = new Map();

/* The increases of the counters within the latency window, as {gateway, timeMs, counters}. */
let increases = [];

const addTo = (counters, name, count) => counters.set(name, (counters.get(name) ?? 0) + count);

/* Returns a map with the numbers of "all" and of "failed" requests. It also maps each upper bound
 * of the histogram, in milliseconds, to the number of requests up to that bound. */
function parseCounters(metrics) {
  const counters = new Map();
  for (const [, bound, count] of
    metrics.matchAll(/^kv_request_duration_ms_bucket\{.*le="(.+?)".*\} (\S+)/gm)) {
    addTo(counters, bound === "+Inf" ? Infinity : Number(bound), Number(count));
  }
  for (const [, status, count] of
    metrics.matchAll(/^kv_requests_total\{.*status="(\w+)".*\} (\S+)/gm)) {
    addTo(counters, "all", Number(count));
    addTo(counters, "failed", EXPECTED_STATUSES.includes(status) ? 0 : Number(count));
  }
  return counters;
}

function recordCounters(metrics) {
  const gateway = [/^process_start_time_seconds\{role="gateway"\} .*/m, /node_id="[^"]*"/]
    .map(pattern => metrics.match(pattern)?.[0]).join();
  const latest = {timeMs: Date.now(), counters: parseCounters(metrics)};
  const last = lastCounters.get(gateway);
  lastCounters.set(gateway, latest);
  if (!last || latest.timeMs - last.timeMs > CHART_SPAN_MS_MIN) return;
  const counters = [...latest.counters]
    .map(([name, count]) => [name, Math.max(0, count - (last.counters.get(name) ?? 0))]);
  increases.push({gateway, timeMs: latest.timeMs, counters});
}

/* Estimates a quantile by linear interpolation, like histogram_quantile in Prometheus. Returns
 * {ms, text}. There must have been at least one request. */
function estimateQuantile(quantile, counters) {
  const rank = quantile * counters.get(Infinity);
  const buckets = [...counters].filter(([bound]) => Number.isFinite(bound)).sort(([a], [b]) => a - b);
  let lowerBound = 0, lowerCount = 0;
  for (const [bound, count] of buckets) {
    if (count >= rank) {
      const ms = lowerBound + (bound - lowerBound) * (rank - lowerCount) / (count - lowerCount);
      return {ms, text: formatMs(ms)};
    }
    [lowerBound, lowerCount] = [bound, count];
  }
  return {ms: lowerBound, text: `> ${lowerBound} ms`};
}

subscribe([feeds.metrics], () => {
  if (feeds.metrics.current) recordCounters(feeds.metrics.current);
  increases = increases.filter(({timeMs}) => timeMs > Date.now() - LATENCY_WINDOW_MS);
  const totals = new Map();
  for (const [name, count] of increases.flatMap(({counters}) => counters)) addTo(totals, name, count);

  const quantiles = feeds.metrics.isCurrent && totals.get(Infinity) > 0
    ? [0.5, 0.99].map(quantile => estimateQuantile(quantile, totals)) : null;
  if (quantiles) latencyChart.add(quantiles.map(({ms}) => ms));
  latencyChart.draw();
  setChildren($("p50"), quantiles?.[0].text ?? MISSING);
  setChildren($("p99"), quantiles?.[1].text ?? MISSING);
  setChildren($("failed"), quantiles ? formatPercent(totals.get("failed") / totals.get("all")) : MISSING);
  $("failed").className = quantiles && totals.get("failed") > 0 ? "unhealthy" : "";
  const gatewayCount = new Set(increases.map(({gateway}) => gateway)).size;
  setChildren($("latency-scope"), gatewayCount > 1 ? `at ${gatewayCount} gateways` : "at this gateway");
});

/* ---- Hot keys ---- */

/* Shows a cell with a number and a bar that is filled to this fraction. */
const meterCell = (fraction, text, className = "") =>
  numberCell([html("meter", {value: fraction, "aria-hidden": true}), html("span", {}, text)],
    `metered ${className}`);

subscribe([feeds.hotKeys, feeds.user], () => {
  const load = isAdmin() ? feeds.hotKeys.data : undefined;
  const total = sum(load?.shards ?? [], operationsPerS);
  const hotKeys = load?.hot_keys.slice(0, HOT_KEYS_SHOWN) ?? [];
  $("hot-key-table").hidden = hotKeys.length === 0;
  setChildren($("hot-keys"), hotKeys.map(hot => {
    const key = bytesOf(hot, "key");
    const share = Math.min(1, operationsPerS(hot) / total);
    return row(link(keysUrl({prefix: folderOf(key, "/"), key}), renderName(key)),
      numberCell(hot.shard, "wide"), numberCell(formatRate(hot.reads_per_s)),
      numberCell(formatRate(hot.writes_per_s)), meterCell(share, formatPercent(share), "wide"));
  }));
  setChildren($("hot-key-note"), currentUser() && !isAdmin()
    ? "Only administrators can see hot keys, because the list reveals the names of keys."
    : load && hotKeys.length === 0 &&
      "No key of the native API stands out in the recent requests. The keys of keyspaces are not sampled.");
});

