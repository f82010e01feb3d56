/* Shows the keyspaces that need attention and the costliest keyspaces in the Overview. */

const SUMMARY_KEYSPACES_MAX = 5;
const SUMMARY_COLUMNS = ["name", "time", "requests", "errors", "size", "quota"].map(id => KEYSPACE_COLUMNS[id]);

/**
 * @param {Keyspace[]} keyspaces Keyspaces that have a problem.
 * @param {string} sort The column in which the worst keyspaces have the highest values.
 * @param {string} condition Describes the keyspaces that are not named.
 * @returns {any[]} The items of a notice.
 */
function listKeyspaceProblems(keyspaces, sort, condition) {
  const items = sortKeyspaces(keyspaces, KEYSPACE_COLUMNS[sort], false).slice(0, SUMMARY_KEYSPACES_MAX)
    .map(keyspace => [keyspaceLink(keyspace.name), ` ${findKeyspaceProblem(keyspace).text}`]);
  const rest = keyspaces.length - items.length;
  return rest === 0 ? items : [...items, [link(keyspacesUrl({sort}), `${formatCount(rest)} more`), ` ${condition}.`]];
}

/** @param {Keyspace[]} keyspaces */
function showKeyspaceProblems(keyspaces) {
  const outOfService = keyspaces.filter(isOutOfService);
  const full = keyspaces.filter(keyspace => quotaTone(keyspace) && !isOutOfService(keyspace));
  const isFailing = outOfService.length > 0 || full.some(keyspace => quotaTone(keyspace) === "unhealthy");
  setNotice("keyspace-problems", "Keyspaces that need attention", [
    ...listKeyspaceProblems(outOfService, "state", "out of service"),
    ...listKeyspaceProblems(full, "quota", "near or above the quota"),
  ], isFailing ? "unhealthy" : "degraded");
}

/** @type {(usage: Usage|undefined) => void} */
function showCostliestKeyspaces(usage) {
  const keyspaces = usage?.keyspaces ?? [];
  const gaps = usage && describeGaps(usage);
  const busy = keyspaces.filter(keyspace => keyspace.time_us_per_s > 0 || keyspace.requests_per_s > 0);
  $("costliest-card").hidden = !isOperator() || !(keyspaces.length > 0 || gaps || feeds.usage.error);
  $("costliest-table").hidden = busy.length === 0;
  setKeyspaceRows($("costliest"),
    sortKeyspaces(busy, KEYSPACE_COLUMNS.time, false).slice(0, SUMMARY_KEYSPACES_MAX), SUMMARY_COLUMNS);
  setChildren($("costliest-count"), usage && link(keyspacesUrl({}), `${formatCount(keyspaces.length)} in total`));
  setChildren($("costliest-note"), usage && !gaps && busy.length === 0 && "All keyspaces are idle.");
  setChildren($("costliest-warning"), gaps);
}

setChildren($("costliest-columns"), SUMMARY_COLUMNS.map(column => createColumnHeader(column, column.label)));
subscribe([feeds.usage, feeds.user], () => {
  const usage = maySeeUsage() ? feeds.usage.data : undefined;
  showKeyspaceProblems(usage?.keyspaces ?? []);
  showCostliestKeyspaces(usage);
});
