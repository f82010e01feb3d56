/* Shows the Keyspaces view. */

/* Puts fail only above the quota, so a keyspace is highlighted before it gets there. */
const QUOTA_WARNING_FRACTION = 0.8;

const keyspaceLink = name => link(keysUrl({keyspace: name}), renderName(name));

function createQuotaCell({bytes, quota_bytes}) {
  if (!quota_bytes) return numberCell("no quota", "muted");
  const used = bytes / quota_bytes;
  return meterCell(used, `${Math.floor(100 * used)}% of ${formatBytes(quota_bytes)}`,
    used > 1 ? "unhealthy" : used > QUOTA_WARNING_FRACTION ? "degraded" : "");
}

/* Returns the explanation for the user, given the listing if there is one. */
function explainKeyspaces(user, listing) {
  const own = user.keyspace && keyspaceLink(user.keyspace.name);
  if (!isOperator()) {
    return ["Only operators and administrators can list the keyspaces.",
      own && [" You can browse your own keyspace, ", own, "."]];
  }
  if (!listing) return !feeds.keyspaces.error && "Loading…";
  if (listing.keyspaces.length > 0) {
    return ["To browse the keys of a keyspace, switch to one of its users.",
      own && [" Your own keyspace is ", own, "."]];
  }
  return listing.unavailable_shards.length === 0 && [
    "There are no keyspaces yet. The first write of an etcd client creates one. To add a tenant, run ",
    renderCommand(["norikvctl", "user", "add", "NAME", "--keyspace", "NAME"]), "."];
}

function showKeyspaces() {
  const user = currentUser();
  const listing = isOperator() ? feeds.keyspaces.data : undefined;
  const keyspaces = listing?.keyspaces ?? [];

  // The report includes only the busiest keyspaces, so the rates of the others are unknown.
  const hot = isAdmin() ? feeds.hotKeys.current?.hot_keyspaces : undefined;
  const rates = new Map(hot?.map(item => [item.key, formatRate(operationsPerS(item))]));
  $("keyspace-table").hidden = keyspaces.length === 0;
  setChildren($("keyspace-count"), keyspaces.length > 0 && joinFacts(
    plural(keyspaces.length, "keyspace"), formatBytes(sum(keyspaces, keyspace => keyspace.bytes)),
    `as of ${formatClock(feeds.keyspaces.updatedMs)}`));
  setChildren($("keyspace-rows"), keyspaces.map(keyspace => row(
    keyspace.name === user.keyspace?.name ? keyspaceLink(keyspace.name) : renderName(keyspace.name),
    numberCell(keyspace.shard, "wide"),
    numberCell(formatCount(BigInt(keyspace.revision)), "wide"),
    numberCell(formatCount(keyspace.keys)),
    numberCell(formatCount(keyspace.leases), "wide"),
    numberCell(rates.get(keyspace.name) ?? MISSING, "wide"),
    numberCell(formatBytes(keyspace.bytes)),
    createQuotaCell(keyspace))));
  setChildren($("keyspace-note"), user && explainKeyspaces(user, listing));
  setChildren($("keyspace-warning"), listing?.unavailable_shards.length > 0 &&
    `The list omits the keyspaces of ${plural(listing.unavailable_shards.length, "unavailable shard")}.`);
}

subscribe([feeds.keyspaces, feeds.hotKeys, feeds.user, feeds.cluster],
  () => route.view === "keyspaces" && showKeyspaces());

