/* Shows the list of the Keyspaces view. One response has all keyspaces, so the console sorts, filters
 * and divides the list itself. */

const KEYSPACES_PER_PAGE = 50;

/* The number of the page that is shown. It is lower than that of the route if the list has shrunk. */
let keyspacePageNumber = 1;

/* Maps the ID of each column to its header. The headers are created once, so they keep the focus. */
const keyspaceHeaders = new Map(Object.entries(KEYSPACE_COLUMNS).map(([id, column]) =>
  [id, createColumnHeader(column, html("button", {value: id}, column.label))]));

/** @type {(id: string) => string} */
const usualOrder = id => ["name", "shard"].includes(id) ? "asc" : "desc";

/** @returns {{sort: string, order: string}} The column and the direction that the route selects. */
function selectedOrder() {
  const sort = keyspaceHeaders.has(route.sort) ? route.sort : KEYSPACES_DEFAULTS.sort;
  return {sort, order: ["asc", "desc"].includes(route.order) ? route.order : usualOrder(sort)};
}

/** @param {string} id The column to sort by. If the list is already sorted by it, the order is reversed. */
function sortKeyspacesBy(id) {
  const {sort, order} = selectedOrder();
  const reversed = order === "asc" ? "desc" : "asc";
  navigate(keyspacesUrl({...route, sort: id, order: id === sort && order === usualOrder(id) ? reversed : "", page: "1"}));
}

/**
 * Updates the headers. The state is omitted while all keyspaces are ready. In a narrow window, a
 * wide column that determines the order takes the place of the size.
 * @param {Keyspace[]} keyspaces
 * @returns {Column[]} The columns that are shown.
 */
function showKeyspaceHeaders(keyspaces) {
  const {sort, order} = selectedOrder();
  const columns = [];
  for (const [id, header] of keyspaceHeaders) {
    const isWide = id !== sort && KEYSPACE_COLUMNS[id === "size" ? sort : id].isWide;
    const column = {...KEYSPACE_COLUMNS[id], isWide};
    header.hidden = id === "state" && id !== sort && !keyspaces.some(column.value);
    header.classList.toggle("wide", Boolean(column.isWide));
    header.ariaSort = id !== sort ? null : order === "asc" ? "ascending" : "descending";
    if (!header.hidden) columns.push(column);
  }
  return columns;
}

/** @param {Keyspace[]} keyspaces */
function showKeyspaceTable(keyspaces) {
  const {sort, order} = selectedOrder();
  const filter = route.filter.trim().toLowerCase();
  const matches = sortKeyspaces(keyspaces.filter(({name}) => name.toLowerCase().includes(filter)),
    KEYSPACE_COLUMNS[sort], order === "asc");
  const pageCount = Math.max(1, Math.ceil(matches.length / KEYSPACES_PER_PAGE));
  keyspacePageNumber = Math.min(Number(route.page), pageCount);
  const first = (keyspacePageNumber - 1) * KEYSPACES_PER_PAGE;
  const shown = matches.slice(first, first + KEYSPACES_PER_PAGE);

  $("keyspace-table").hidden = shown.length === 0;
  setKeyspaceRows($("keyspace-rows"), shown, showKeyspaceHeaders(keyspaces));
  $("keyspace-pager").hidden = keyspaces.length === 0;
  $("previous-keyspaces").disabled = keyspacePageNumber === 1;
  $("next-keyspaces").disabled = keyspacePageNumber === pageCount;
  setChildren($("keyspace-range"), shown.length === 0 ? "No keyspaces match."
    : `Keyspaces ${formatCount(first + 1)} to ${formatCount(first + shown.length)} of ${formatCount(matches.length)}.`);
}

/** @returns {any} The explanation below the list. */
function explainKeyspaces() {
  const usage = feeds.usage.data;
  if (!isOperator()) return "Only operators and administrators can list the keyspaces.";
  if (!usage) return !feeds.usage.error && "Loading…";
  if (usage.unavailable_shards.length > 0 || usage.keyspaces.some(({name}) => name !== "default")) {
    return "Time is a percentage of one core. Times and rates are averages over the last 5 to 10 seconds.";
  }
  return [
    "There are no tenants yet. To add one, run ", renderCommand(["norikvctl", "keyspace", "create", "NAME"]),
    " and then ", renderCommand(["norikvctl", "user", "add", "NAME", "--keyspace", "NAME"]), "."];
}

const showKeyspaceNote = () => setChildren($("keyspace-note"), currentUser() && explainKeyspaces());

function showKeyspaceList() {
  $("keyspace-list").hidden = !isKeyspaceList();
  const usage = isKeyspaceList() && isOperator() ? feeds.usage.data : undefined;
  const keyspaces = usage?.keyspaces ?? [];
  $("keyspace-filter").hidden = !isOperator();
  if (encodeUtf8($("keyspace-filter").value) !== route.filter) {
    $("keyspace-filter").value = decodeUtf8(route.filter) ?? toPrintable(route.filter);
  }
  setChildren($("keyspace-count"), keyspaces.length > 0 && joinFacts(
    plural(keyspaces.length, "keyspace"),
    usage.unavailable_shards.length === 0 && formatBytes(sum(keyspaces, keyspace => keyspace.bytes)),
    `as of ${formatClock(feeds.usage.updatedMs)}`));
  showKeyspaceTable(keyspaces);
  showKeyspaceNote();

  // Keyspaces that are out of service are idle and rank last, so report them above the list.
  const count = keyspaces.filter(isOutOfService).length;
  setMessage("keyspace-warning", [
    count > 0 && [link(keyspacesUrl({sort: "state"}), plural(count, "keyspace")),
      count === 1 ? " serves no clients. " : " serve no clients. "],
    usage && describeGaps(usage)], count > 0 ? "unhealthy" : "degraded");
}

/**
 * Moves the focus to the page that has been opened, or back to the row from which it was opened.
 * @param {string} previous The name of the keyspace that was shown before.
 */
function moveKeyspaceFocus(previous) {
  if (route.keyspace) scrollTo(0, 0);
  const row = !route.keyspace && findKeyspaceLink($("keyspace-rows"), previous);
  (row || $(route.keyspace ? "keyspace-page" : "keyspace-list")).focus({preventScroll: !row});
}

/** @param {number} offset */
function turnKeyspacePage(offset) {
  navigate(keyspacesUrl({...route, page: String(keyspacePageNumber + offset)}));
  scrollTo(0, 0);
}

for (const [id, header] of keyspaceHeaders) {
  header.firstChild.addEventListener("click", () => sortKeyspacesBy(id));
  $("keyspace-columns").append(header);
}
$("keyspace-filter").addEventListener("input",
  () => redirect(keyspacesUrl({...route, filter: encodeUtf8($("keyspace-filter").value), page: "1"})));
$("previous-keyspaces").addEventListener("click", () => turnKeyspacePage(-1));
$("next-keyspaces").addEventListener("click", () => turnKeyspacePage(1));
subscribe([feeds.usage, feeds.user], showKeyspaceList);
subscribe([feeds.cluster], showKeyspaceNote);
