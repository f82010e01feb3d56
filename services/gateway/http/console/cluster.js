/* Shows the problems, the summary, the nodes and the zones of the cluster. */

const LONG_NODE_LIST = 12;
const NAMED_NODES_MAX = 5;

/* The states of a node, the most urgent first, and their colors. */
const NODE_STATES = {down: "unhealthy", suspect: "degraded", degraded: "degraded", up: "healthy"};

/* Maps the `reason` label of norikv_insecure_listener to a warning and its remedy. */
const SECURITY_WARNINGS = {
  bus: ["Peers are not authenticated, so any process can join. Set", "cluster.secret_file"],
  plaintext: ["Client traffic is not encrypted. Set", "tls.cert_file"],
  anonymous: ["Clients without credentials have full access. Run", "norikvctl user remove anonymous"],
  users_ignored: ["The cluster has users, so this node serves no data. Set", "cluster.secret_file"],
};

/* A node has details only while its shardhost responds to this gateway. */
const isResponding = node => "sync_us" in node;
const diskTone = node => node.conditions?.includes("disk-full") ? "unhealthy" : "";

function nodeState(node) {
  if (!isResponding(node)) return node.role === "failed" ? "down" : "suspect";
  if (node.role === "failed" || node.role === "suspect") return "suspect";
  return node.degraded_reason ? "degraded" : "up";
}

/* ---- Notices ---- */

function setNotice(id, title, items, tone) {
  $(id).hidden = items.length === 0;
  $(id).className = `card notice ${tone}`;
  setChildren($(id), html("h2", {}, title), html("ul", {}, items.map(item => html("li", {}, item))));
}

function describeProblem({summary, nodes, remedies}) {
  const startsWithNode = nodes.includes(summary.match(/^[^ ,]*/)[0]);
  return [
    html("b", {}, startsWithNode ? summary : summary[0].toUpperCase() + summary.slice(1), "."),
    remedies.map(({description, command}) =>
      [` ${description}`, command.length > 0 && [" ", renderCommand(command), "."]]),
  ];
}

let lastReason = "";

subscribe([feeds.health], () => {
  const reason = feeds.health.data?.reason ?? "";
  if (reason !== lastReason) feeds.problems.refresh();
  lastReason = reason;
});

/* A healthy cluster can have problems too, but they are only warnings. */
subscribe([feeds.health, feeds.problems], () => {
  const health = feeds.health.current;
  const items = feeds.problems.current?.problems.map(describeProblem) ?? [];
  if (items.length === 0 && health?.reason) {
    items.push([`The cluster is ${health.status} (`, code(health.reason), ")."]);
  }
  if (feeds.problems.error) {
    items.push(`The gateway did not list the problems: ${feeds.problems.error.message}.`);
  }
  if (health?.status === "healthy") setNotice("problems", "Notices", items, "");
  else setNotice("problems", "Needs attention", health ? items : [], health?.status ?? "");
});

subscribe([feeds.metrics, feeds.cluster], () => {
  const matches = (feeds.metrics.data ?? "")
    .matchAll(/^norikv_insecure_listener\{.*reason="(\w+)".*\} 1$/gm);
  const items = [...new Set([...matches].map(match => match[1]))].map(reason => {
    const [warning, remedy] = SECURITY_WARNINGS[reason] ?? ["A listener is insecure:", reason];
    const words = remedy.split(" ");
    return [`${warning} `, words[0] === "norikvctl" ? renderCommand(words) : code(remedy), "."];
  });
  setNotice("security", "Security recommendations", items, "");
});

/* ---- Summary ---- */

function setTile(id, value, detail, tone = "") {
  setChildren($(id), html("b", {class: tone}, value), html("small", {}, detail));
}

/* Returns the contents of the tile that shows whether a node may fail. */
function describeTolerance({status, replication, nodes}) {
  if (!replication || replication.unknown > 0) return [MISSING, "not reported"];
  if (replication.unavailable > 0) return ["None", "shards unavailable", "unhealthy"];
  if (replication.at_risk_if_a_node_fails === 0) return ["1 node", "can fail without an outage"];
  if (status !== "healthy") return ["None", "until the cluster recovers", "degraded"];
  return ["None", nodes.length < 3 ? "requires three nodes" : "requires three replicas"];
}

subscribe([feeds.health], () => {
  const health = feeds.health.data;
  if (!health) return;
  const {nodes} = health;

  // The admin process responds from its cache, which may be outdated on the minority side of a partition.
  for (const element of document.querySelectorAll(".from-admin")) {
    element.classList.toggle("unconfirmed", !health.replication || health.replication.unavailable > 0);
  }
  const upCount = nodes.filter(node => ["up", "degraded"].includes(nodeState(node))).length;
  setTile("node-tile", `${upCount} of ${nodes.length}`, "are up",
    upCount < nodes.length ? "degraded" : "");
  setTile("tolerance-tile", ...describeTolerance(health));

  // Only leaders report sizes, so a total would be too low while any shard is unreported.
  const {unavailable, unknown} = health.replication ?? {};
  if ("keys_estimated" in health && !unavailable && !unknown) {
    setTile("key-tile", formatCount(health.keys_estimated), "estimated");
    setTile("size-tile", formatBytes(health.data_bytes), "one copy, with metadata");
  } else {
    setTile("key-tile", MISSING, "not reported");
    setTile("size-tile", MISSING, "not reported");
  }

  const [fullest] = nodes.filter(node => "disk_free_bytes" in node)
    .sort((a, b) => a.disk_free_bytes - b.disk_free_bytes || compareNames(a.id, b.id));
  if (fullest) {
    setTile("disk-tile", formatBytes(fullest.disk_free_bytes), `lowest, on ${fullest.id}`,
      diskTone(fullest));
  } else {
    setTile("disk-tile", MISSING, "not reported");
  }
});

subscribe([feeds.backup], () => {
  if (!feeds.backup.current) return setTile("backup-tile", MISSING, "not reported");
  const {target, deletion_suspended, last_backup: last} = feeds.backup.current;
  const problem = {failing: "target is failing", hung: "target is not responding"}[target]
    ?? (deletion_suspended ? "deletion is suspended" : "");
  setTile("backup-tile", last ? `${formatDuration(Date.now() - last.started_ms)} ago` : "None",
    problem || (last ? formatBytes(last.bytes) : "see norikvctl backup"), problem && "degraded");
});

/* ---- Nodes ---- */

subscribe([feeds.health, feeds.cluster], () => {
  const view = feeds.cluster.current;
  const leaders = new Map(), replicas = new Map();
  for (const {node_id, leader} of view?.shards.flatMap(shard => shard.replicas) ?? []) {
    replicas.set(node_id, (replicas.get(node_id) ?? 0) + 1);
    if (leader) leaders.set(node_id, (leaders.get(node_id) ?? 0) + 1);
  }

  // The view lists a node that is down under the address of another node's gateway, so that clients
  // can still connect. The table shows the own_addr of the health report for such a node instead.
  const addresses = new Map(view?.nodes.filter(({role}) => role !== "failed" && role !== "suspect")
    .map(node => [node.id, node.addr]));
  const nodes = [...feeds.health.data?.nodes ?? []].sort((a, b) => compareNames(a.id, b.id));

  // A long list scrolls, so the nodes that have a problem come first.
  const rank = node => Object.keys(NODE_STATES).indexOf(nodeState(node));
  if (nodes.length > LONG_NODE_LIST) {
    nodes.sort((a, b) => rank(a) - rank(b) || (b.links_down ?? 0) - (a.links_down ?? 0));
  }
  setChildren($("nodes"), nodes.map(node => {
    const state = nodeState(node);

    // Lag is known only for replicas whose shard has a leader.
    const hasLag = state !== "down" && node.replicas_following + node.replicas_not_following > 0;
    return row(node.id,
      cell(html("span", {class: `badge ${NODE_STATES[state]}`}, state)),
      cell(node.own_addr ?? addresses.get(node.id) ?? MISSING, "muted wide"),
      numberCell(view ? formatCount(leaders.get(node.id) ?? 0) : MISSING),
      numberCell(view ? formatCount(replicas.get(node.id) ?? 0) : MISSING, "wide"),
      numberCell(hasLag ? formatCount(node.lag_entries) : MISSING,
        hasLag && node.replicas_not_following > 0 ? "degraded" : ""),
      numberCell(node.sync_us ? formatMs(node.sync_us / 1000) : MISSING, "wide"),
      numberCell("disk_free_bytes" in node ? formatBytes(node.disk_free_bytes) : MISSING,
        diskTone(node)));
  }));
});

/* ---- Placement ---- */

/* Returns the cell that lists the nodes of a zone. A long list is reduced to counts. */
function createMembersCell(members) {
  const names = members.map(node => node.node_id + (node.decommissioning ? " (decommissioning)" : ""))
    .sort(compareNames).join(", ");
  if (members.length <= NAMED_NODES_MAX) return cell(names);
  const counts = ["down", "decommissioning"]
    .map(state => [members.filter(node => node[state]).length, state])
    .filter(([count]) => count > 0).map(words => words.join(" "));
  return cell(html("span", {title: names}, [`${members.length} nodes`, ...counts].join(", ")),
    members.some(node => node.down) && "unhealthy");
}

subscribe([feeds.placement], () => {
  const placement = feeds.placement.data;
  if (!placement) return;
  setChildren($("placement"), joinFacts(
    `replication factor ${placement.replication_factor}`,
    placement.step_count > 0 && plural(placement.step_count, "pending move"),
    placement.blocked_count > 0 && plural(placement.blocked_count, "blocked shard"),
    placement.paused && "placement is paused",
    placement.spare_capacity === "sufficient" && "enough free space to rebuild any node",
    placement.spare_capacity === "insufficient" &&
      `${formatBytes(placement.capacity_shortfall_bytes)} short of the space to rebuild a node`));

  const zones = [...new Set(placement.nodes.map(node => node.zone))].sort();
  $("zone-card").hidden = !zones.some(Boolean);
  setChildren($("zones"), zones.map(zone => {
    const members = placement.nodes.filter(node => node.zone === zone);
    return row(zone ?? "no zone", createMembersCell(members),
      numberCell(formatCount(sum(members, node => node.leader_count))),
      numberCell(formatCount(sum(members, node => node.replica_count)), "wide"),
      numberCell(formatBytes(sum(members, node => node.replica_bytes))));
  }));
});

