/* Shows the Keys view. */

/* A longer path shows only its first and its last folders. */
const PATH_FOLDERS_MAX = 6;

const listFeed = new KeyFeed("list", {pane: $("key-list"), age: $("live-status"), errorId: "list-error"}, readPage);

/* The prefixes that the user may read, as entries. They are listed if the route's prefix cannot be. */
let permittedFolders = [];

/* These strings change whenever the list or the selected key must be read again. */
let listingId = "", selectionId = "";

const folderUrl = prefix => keysUrl({...route, ...FIRST_PAGE, prefix, key: ""});
const pageUrl = page => keysUrl({...route, ...page, key: ""});

function createEntryRow(entry, i, entries) {
  const parent = listFeed.target ? folderOf(route.prefix, route.separator) : "";
  const nameOf = ({key}) => key.slice(parent.length) || key;
  const name = renderName(nameOf(entry), [entries[i - 1], entries[i + 1]].filter(Boolean).map(nameOf));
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

/* Later pages give no positions or total, because the keys on earlier pages may have changed. */
function describePage({prefix, page}, {entries: {length}, next}) {
  if (length === 0 && next) return "This part of the range contains no keys. Select Next to continue.";
  if (page !== "1") return `Page ${page}: ${length || "no"} ${length === 1 ? "entry" : "entries"}.`;
  if (length > 0) return `Entries 1 to ${length}${next ? "" : ` of ${length}`}.`;
  return prefix ? "No keys match." : "There are no keys yet.";
}

function showList() {
  const {target: query, data, error} = listFeed;
  const entries = query ? data?.entries ?? [] : permittedFolders;
  $("key-table").hidden = entries.length === 0;
  setChildren($("entries"), entries.map(createEntryRow));
  setChildren($("list-status"), query && (data ? describePage(query, data) : !error && "Loading…"));
  $("pager").hidden = !query;
  $("previous").disabled = route.page === "1";
  $("next").disabled = !data?.next;
}

async function openPreviousPage() {
  const query = listFeed.target;
  try {
    const page = await findPreviousPage(query);
    if (query === listFeed.target) navigate(pageUrl(page));
  } catch (error) {
    setMessage("write-status", `Failed to find the previous page: ${error.message}.`, "degraded");
  }
}

/* Explains why the prefix of the route is not listed, or returns false if it can be listed. */
function explainAccess(access) {
  const user = currentUser();
  if (!user) return feeds.user.error ? "The keys cannot be shown until you are authenticated." : "Loading…";
  if (!access) {
    return ["Your credentials do not select the keyspace ", renderName(route.keyspace),
      ". To browse it, switch to one of its users."];
  }
  if (isCovered(route.prefix, access.readable)) return false;
  if (access.readable.length > 0) return "You have permission to read only these prefixes.";
  return "You do not have permission to read any keys.";
}

function showPath() {
  const {prefix, separator} = route;
  const names = (separator ? prefix.split(new RegExp(`(?<=${separator})`)) : [prefix]).filter(Boolean);
  const folders = names.map((name, i) => link(folderUrl(names.slice(0, i + 1).join("")), renderName(name)));
  const excess = folders.length - PATH_FOLDERS_MAX;
  if (excess > 0) folders.splice(1, excess + 1, html("span", {}, "…"));
  setChildren($("path"), link(folderUrl(""), "All keys"), folders);
  const keyspace = currentUser()?.keyspace?.name;
  $("sources").hidden = !keyspace;
  setChildren($("sources"), keyspace && (isTenant() ? [keyspace] : ["", keyspace]).map(name => html("a",
    {href: keysUrl({keyspace: name}), "aria-current": name === route.keyspace},
    name ? `Keyspace: ${name}` : "Native keys")));
}

const enteredPrefix = () => fromField($("prefix").value, $("prefix-escapes").checked);

/* Fills the field for the prefix, unless it already denotes it. Uses escapes only if necessary. */
function fillPrefix(prefix) {
  if (prefix === enteredPrefix()) return;
  $("prefix-escapes").checked = !isPlainLine(prefix);
  $("prefix").value = isPlainLine(prefix) ? decodeUtf8(prefix) : toPrintable(prefix);
}

/* Brings the view in line with the route and the user. In another view, stops all requests. */
function showKeys() {
  const isShown = route.view === "keys";
  if (isShown && !route.keyspace && isTenant()) {
    history.replaceState(null, "", keysUrl({keyspace: currentUser().keyspace.name}));
    route = parseRoute();
  }
  const access = isShown ? findAccess() : null;
  const {keyspace, prefix, separator, page, start, pageToken, key} = route;
  const explanation = explainAccess(access);
  setChildren($("list-note"), isShown && explanation);
  showPath();
  $("new-key").disabled = !access?.writable.length;
  $("close-key").href = pageUrl({});

  const idOf = (...parts) => JSON.stringify([isShown, currentUser(), keyspace, ...parts]);
  const pageId = idOf(prefix, separator, page, start, pageToken);
  if (selectionId !== idOf(key)) selectKey(access, access ? key : "");
  if (listingId !== pageId) {
    fillPrefix(prefix);
    $("separator").value = separator;
    permittedFolders = access?.readable.map(readable => ({key: readable, isFolder: true})) ?? [];
    listFeed.follow(access && !explanation ? {...route, source: access.source} : null);
  }
  [listingId, selectionId] = [pageId, idOf(key)];
  showList();
}

function openEnteredPrefix() {
  listingId = "";
  navigate(pageUrl({...FIRST_PAGE, prefix: enteredPrefix(), separator: $("separator").value}));
}

subscribe([feeds.user], showKeys);
subscribe([listFeed], showList);
$("browse").addEventListener("submit", event => {
  event.preventDefault();
  openEnteredPrefix();
});
$("separator").addEventListener("change", openEnteredPrefix);
$("previous").addEventListener("click", openPreviousPage);
$("next").addEventListener("click", () => navigate(pageUrl(listFeed.data.next)));
$("new-key").addEventListener("click", () => openEditor(findAccess().source, null));
document.addEventListener("keywrite", ({detail: {key, origin, action}}) => {
  if (action) {
    const folder = !key.startsWith(origin.prefix) && {...FIRST_PAGE, prefix: folderOf(key, origin.separator)};
    navigate(keysUrl({...origin, ...folder, key: action === "saved" ? key : ""}));
    setMessage("write-status", ["The key ", renderName(key), ` was ${action}.`], "healthy");
  } else {
    setMessage("write-status", "");
  }
  keyFeed.reread();
  listFeed.reread();
});

