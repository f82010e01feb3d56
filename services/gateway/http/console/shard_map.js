/* Shows a cell for each shard, colored by its health, its load or its size. */

const MAP_CELLS_MAX = 4096;
const LARGE_CELLS_MAX = 256;
const LEVELS = 5;

/* The quantities by which the map can be colored, other than health. */
const MEASURES = {
  load: {
    of: shard => operationsPerS(shard) + shard.scans_per_s,
    format: rate => `${formatRate(rate)} ops/s`,
    zero: "idle",
  },
  size: {of: shard => shard.bytes, format: formatBytes, zero: "empty"},
};

/* An element of MEASURES, or undefined while the map shows health. */
let measure;
let selectedShard = -1;

const shardLoads = () => feeds.load.current?.shards ?? [];

/* The scales return the legend as a list of [className, text], and the class of each shard. */
function createHealthScale({shards, total_shards}) {
  const classes = Array(total_shards).fill("unused");
  for (const {id, status} of shards) classes[id] = status;
  const legend = ["healthy", "degraded", "unavailable", "unused"]
    .map(status => [status, classes.filter(each => each === status).length])
    .filter(([, count]) => count > 0)
    .map(([status, count]) => [status, `${formatCount(count)} ${status}`]);
  return {legend, classes};
}

/* The levels divide the range up to the highest value into equal parts of at least 1. */
function createMeasureScale({total_shards}) {
  const loads = shardLoads();
  const max = Math.max(LEVELS, ...loads.filter(shard => shard.leader).map(measure.of));
  const classes = Array.from({length: total_shards}, (_, id) =>
    loads[id]?.leader ? `level-${Math.ceil(measure.of(loads[id]) / max * LEVELS)}` : "unknown");
  const legend = Array.from({length: LEVELS + 1}, (_, level) =>
    [`level-${level}`, level === 0 ? measure.zero : `≤ ${measure.format(max * level / LEVELS)}`]);
  if (classes.includes("unknown")) legend.push(["unknown", "unknown"]);
  return {legend, classes};
}

function describeShard(id) {
  const health = feeds.health.data.shards.find(shard => shard.id === id);
  if (!health) return `Shard ${id} has never been written.`;
  const replicas = feeds.cluster.current?.shards.find(shard => shard.id === id)?.replicas;
  const nodesOf = isLeader => replicas.filter(replica => Boolean(replica.leader) === isLeader)
    .map(replica => replica.node_id).sort(compareNames).join(", ");
  const load = shardLoads()[id];
  return joinFacts(`Shard ${id}: ${health.status}`, health.condition?.replace("_", " "),
    replicas && (nodesOf(true) ? `led by ${nodesOf(true)}` : "no leader"),
    replicas && nodesOf(false) && `replicated to ${nodesOf(false)}`,
    load?.leader && joinFacts(formatBytes(load.bytes), `${formatRate(load.reads_per_s)} reads/s`,
      `${formatRate(load.writes_per_s)} writes/s`, `${formatRate(load.scans_per_s)} scans/s`));
}

function drawShardMap() {
  const health = feeds.health.data;
  if (!health || route.view !== "overview") return;
  const {legend, classes} = (measure ? createMeasureScale : createHealthScale)(health);
  setChildren($("shard-count"), joinFacts(
    `${formatCount(health.active_shards)} of ${formatCount(health.total_shards)} in use`,
    classes.length > MAP_CELLS_MAX && `the map shows the first ${formatCount(MAP_CELLS_MAX)}`));
  $("map").className = classes.length <= LARGE_CELLS_MAX ? "large" : "";
  setChildren($("map"), classes.slice(0, MAP_CELLS_MAX).map((className, id) => html("i", {
    id: `shard-${id}`, class: className, role: "option", "aria-label": `Shard ${id}`,
    "aria-selected": id === selectedShard,
  })));
  setChildren($("scale"),
    legend.map(([className, text]) => html("span", {}, html("i", {class: className}), text)));
  if (selectedShard >= 0) setChildren($("shard"), describeShard(selectedShard));
}

function selectShard(id) {
  if (id === selectedShard || !$("map").children[id]) return;
  selectedShard = id;
  $("map").setAttribute("aria-activedescendant", `shard-${id}`);
  drawShardMap();
}

subscribe([feeds.health, feeds.load], drawShardMap);
$("coloring").addEventListener("click", ({target}) => {
  if (!target.value) return;
  measure = MEASURES[target.value];
  pressButton($("coloring"), target.value);
  drawShardMap();
});
$("map").addEventListener("pointerover",
  ({target}) => selectShard([...$("map").children].indexOf(target)));
$("map").addEventListener("keydown", event => {
  const columns = getComputedStyle($("map")).gridTemplateColumns.split(" ").length;
  const step = {ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns}[event.key];
  if (!step) return;
  event.preventDefault();
  selectShard(selectedShard < 0 ? 0 : selectedShard + step);
  $("map").children[selectedShard]?.scrollIntoView({block: "nearest"});
});

