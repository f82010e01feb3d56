/* Shows the Keys view, and keeps its list up to date. */

/* After a refresh, the list pauses for at least REFRESH_PAUSE_MS, and for REFRESH_PAUSE_FACTOR times
 * the duration of the refresh. This bounds the load that it causes if keys change constantly. */
const REFRESH_PAUSE_MS = 500;
const REFRESH_PAUSE_FACTOR = 4;
const REFRESH_PAUSE_MAX_MS = 30000;

/* The list on display as {query, entries, next}, or null. `entries` is undefined until the page has
 * been read. `query` is null if the entries are the prefixes that the user may read. */
let listing = null;
let browsing = new AbortController();

/* These strings change whenever the list or the selected key must be read again. */
let listingId = "", selectionId = "";

const folderUrl = prefix => keysUrl({...route, prefix, key: ""});

function createEntryRow(entry) {
  const parent = listing.query ? folderOf(route.prefix, route.separator) : "";
  const name = code(toPrintable(entry.key.slice(parent.length) || entry.key));
  if (entry.isFolder) {
    return row(html("a", {href: folderUrl(entry.key), class: "folder"}, name),
      cell("", "preview"), cell(""), cell("", "wide"));
  }
  return row(
    html("a", {href: keysUrl({...route, key: entry.key}), "aria-current": entry.key === route.key}, name),
    cell(code(previewValue(entry.value)), "preview"),
    numberCell(formatBytes(entry.value.length)),
    numberCell(formatExpiration(entry) || MISSING, "wide"));
}

function showEntries() {
  const entries = listing?.entries ?? [];
  $("key-table").hidden = entries.length === 0;
  setChildren($("entries"), entries.map(createEntryRow));
  $("pager").hidden = !listing?.query;
  $("previous").disabled = !(listing?.query?.starts.length > 1);
  $("next").disabled = !listing?.next;
}

function describePage({query, entries, next}) {
  const {offset} = query.starts.at(-1);
  const end = formatCount(offset + entries.length);
  if (entries.length > 0) return `Entries ${formatCount(offset + 1)} to ${end}${next ? "" : ` of ${end}`}.`;
  if (next) return "This part of the range contains no keys. Select Next to continue.";
  return offset > 0 ? "No more keys." : query.prefix ? "No keys match." : "There are no keys yet.";
}

function showListError(error) {
  setMessage("list-error", error && `Failed to list the keys: ${error.message}.`, "degraded");
  $("key-table").classList.toggle("stale", Boolean(error));
  if (error) setChildren($("list-status"));
}

/* Reads the page of `listing`, and repeats that after each change while live updates are enabled.
 * A hidden tab closes its watch, because a browser opens only six connections to a host. */
async function followListing() {
  browsing.abort();
  const {signal} = browsing = new AbortController();
  setChildren($("live-status"));
  const query = listing?.query;
  if (!query) return;
  const isLive = $("live").checked && !document.hidden;
  for (let failures = 0, isFirst = true; !signal.aborted; isFirst = false) {
    const started = performance.now();
    const round = new AbortController();
    try {
      // The first round shows the page without waiting for a watch. Later rounds read the page after
      // the watch has started, so that no change is missed.
      const watch = !isFirst && await watchForChange(query, AbortSignal.any([signal, round.signal]));
      const page = await readPage(query, listing.entries ?? [], signal);
      if (signal.aborted) return;
      Object.assign(listing, page);
      showEntries();
      showListError(null);
      setChildren($("list-status"), describePage(listing));
      refreshSelection(page.entries);
      if (!isLive) return;
      failures = 0;
      if (!watch) continue;
      setChildren($("live-status"), "watching");
      const pauseMs = Math.max(REFRESH_PAUSE_MS, REFRESH_PAUSE_FACTOR * (performance.now() - started));
      await Promise.all([watch.ended, sleep(Math.min(pauseMs, REFRESH_PAUSE_MAX_MS))]);
    } catch (error) {
      if (signal.aborted) return;
      round.abort();
      showListError(error);
      refreshSelection();
      const retries = isLive && !error.isPermanent;
      setChildren($("live-status"), retries && "retrying");
      if (!retries) return;
      await sleep(Math.min(1000 * 2 ** failures++, REFRESH_PAUSE_MAX_MS));
    }
  }
}

function setListing(value) {
  listing = value;
  showEntries();
  showListError(null);
  setChildren($("list-status"), listing?.query && "Loading…");
  followListing();
}

/* Clears the selection, because the watch of the new page may not cover it. */
function turnPage(starts) {
  setListing({query: {...listing.query, starts}});
  navigate(keysUrl({...route, key: ""}));
}

/* Explains why the prefix of the route is not listed, or returns false if it can be listed. */
function explainAccess(access) {
  const user = currentUser();
  if (!user) return feeds.user.error ? "The keys cannot be shown until you are authenticated." : "Loading…";
  if (!access) {
    return ["Your credentials do not select the keyspace ", code(toPrintable(route.keyspace)),
      ". To browse it, switch to one of its users."];
  }
  if (isCovered(route.prefix, access.readable)) return false;
  if (access.readable.length > 0) return "You have permission to read only these prefixes.";
  return "You do not have permission to read any keys.";
}

function showPath() {
  const {prefix, separator} = route;
  const names = (separator ? prefix.split(new RegExp(`(?<=${separator})`)) : [prefix]).filter(Boolean);
  setChildren($("path"), link(folderUrl(""), "All keys"), names.map((name, i) =>
    link(folderUrl(names.slice(0, i + 1).join("")), code(toPrintable(name)))));
  const keyspace = currentUser()?.keyspace?.name;
  $("sources").hidden = !keyspace;
  setChildren($("sources"), keyspace && (isTenant() ? [keyspace] : ["", keyspace]).map(name => html("a",
    {href: keysUrl({keyspace: name}), "aria-current": name === route.keyspace},
    name ? `Keyspace: ${name}` : "Native keys")));
}

/* Brings the view in line with the route and the user. In another view, stops all requests. */
function showKeys() {
  const isShown = route.view === "keys";
  if (isShown && !route.keyspace && isTenant()) {
    history.replaceState(null, "", keysUrl({keyspace: currentUser().keyspace.name}));
    route = parseRoute();
  }
  const access = isShown ? findAccess() : null;
  const {keyspace, prefix, separator, key} = route;
  const explanation = explainAccess(access);
  setChildren($("list-note"), isShown && explanation);
  showPath();
  $("new-key").disabled = !access?.writable.length;
  $("close-key").href = folderUrl(prefix);

  const idOf = (...parts) => JSON.stringify([isShown, currentUser(), keyspace, ...parts]);
  if (selectionId !== idOf(key)) selectKey(access, access ? key : "");
  if (listingId !== idOf(prefix, separator)) {
    $("prefix").value = toPrintable(prefix);
    $("separator").value = separator;
    setListing(access && (explanation
      ? {query: null, entries: access.readable.map(readable => ({key: readable, isFolder: true}))}
      : {query: {source: access.source, prefix, separator, starts: [FIRST_PAGE]}}));
  }
  [listingId, selectionId] = [idOf(prefix, separator), idOf(key)];
  showEntries();
}

function openEnteredPrefix() {
  const url = keysUrl({...route, key: "", prefix: fromPrintable($("prefix").value),
    separator: $("separator").value});
  listingId = "";
  navigate(url);
}

subscribe([feeds.user], showKeys);
$("browse").addEventListener("submit", event => {
  event.preventDefault();
  openEnteredPrefix();
});
$("separator").addEventListener("change", openEnteredPrefix);
$("previous").addEventListener("click", () => turnPage(listing.query.starts.slice(0, -1)));
$("next").addEventListener("click", () => turnPage([...listing.query.starts, listing.next]));
$("live").addEventListener("change", followListing);
$("new-key").addEventListener("click", () => openEditor(findAccess().source, null));
document.addEventListener("visibilitychange", () => $("live").checked && followListing());
document.addEventListener("keywrite", ({detail: {key, origin, action}}) => {
  if (action) {
    const prefix = key.startsWith(origin.prefix) ? origin.prefix : folderOf(key, origin.separator);
    navigate(keysUrl({...origin, prefix, key: action === "saved" ? key : ""}));
    setMessage("write-status", ["The key ", code(toPrintable(key)), ` was ${action}.`], "healthy");
  } else {
    setMessage("write-status", "");
  }
  refreshSelection();
  followListing();
});

// Count down the TTLs.
setInterval(() => {
  showEntries();
  if (selection) describeSelection();
}, 1000);

