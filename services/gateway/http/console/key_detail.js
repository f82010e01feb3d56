/* Shows the selected key. */

/* The selected key as {access, key, entry, format, error}, or null. `entry` is undefined until the
 * key has been read, and null if the key does not exist. */
let selection = null;
let selectionReading = new AbortController();

function describeSelection() {
  const {entry} = selection;
  const facts = entry ? {
    [selection.access.source.supportsTtl ? "Version" : "Revision"]: entry.version,
    Size: formatBytes(entry.value.length),
    [entry.lease ? "Lease" : "TTL"]:
      entry.lease ? BigInt(entry.lease).toString(16) : formatExpiration(entry) || "none",
  } : {};
  setChildren($("key-facts"), Object.entries(facts).map(([name, value]) =>
    html("div", {}, html("dt", {}, name), html("dd", {}, value))));
}

/* Explains why the key is not shown or cannot be changed, or returns "". */
function explainSelection({access, key, entry, error}) {
  if (!isCovered(key, access.readable)) return "You do not have permission to read this key.";
  if (entry === undefined) return error ? "" : "Loading…";
  if (entry === null) return "This key does not exist.";
  if (!isCovered(key, access.writable)) return "You have permission to read this key, but not to change it.";
  return entry.value.length > TEXT_BYTES_MAX &&
    ["This value is too large to edit here. Download it, and write it with ", code("norikvctl put"), "."];
}

function showSelection() {
  const {access, key, entry, error} = selection;
  const mayWrite = isCovered(key, access.writable);
  setChildren($("key-name"), toPrintable(key));
  setChildren($("key-note"), explainSelection(selection));
  setMessage("key-error", error && `Failed to read the key: ${error.message}.`, "degraded");
  describeSelection();
  $("key-contents").hidden = !entry;
  $("key-contents").classList.toggle("stale", Boolean(error));
  if (!entry) return setChildren($("key-value"));

  const detected = detectFormat(entry.value);
  const format = selection.format === "json" ? detected : selection.format ?? detected;
  $("format").querySelector("[value=json]").hidden = detected !== "json";
  pressButton($("format"), format);
  setChildren($("key-value"), renderValue(entry.value, format));
  $("edit").disabled = !mayWrite || entry.value.length > TEXT_BYTES_MAX;
  $("delete").disabled = !mayWrite;
}

/* Reads the selected key, unless `listed` shows that the key has not changed. */
async function refreshSelection(listed = []) {
  if (!selection || !isCovered(selection.key, selection.access.readable)) return;
  const {access, key, entry, error} = selection;
  const same = listed.find(each => each.key === key && each.version === entry?.version);
  if (same && !same.isFolder && !same.expiresMs && !entry.expiresMs && !error) return;
  selectionReading.abort();
  const {signal} = selectionReading = new AbortController();
  const changes = await access.source.get([key], signal).then(
    ([current]) => ({entry: current, error: undefined}), failure => ({error: failure}));
  if (signal.aborted) return;
  Object.assign(selection, changes);
  showSelection();
}

/* Selects a key, or clears the selection if `key` is empty. */
function selectKey(access, key) {
  selectionReading.abort();
  selection = key ? {access, key} : null;
  $("key-detail").hidden = !selection;
  if (!selection) return setChildren($("key-value"));
  showSelection();
  refreshSelection();
}

function downloadValue() {
  const {key, value} = selection.entry;
  const href = URL.createObjectURL(new Blob([toByteArray(value)], {type: "application/octet-stream"}));
  html("a", {href, download: `${key.replace(/[^\w-]/g, "_").slice(-100)}.bin`}).click();
  setTimeout(URL.revokeObjectURL, 60000, href);
}

$("format").addEventListener("click", ({target}) => {
  if (!target.value) return;
  selection.format = target.value;
  showSelection();
});
$("download").addEventListener("click", downloadValue);
$("edit").addEventListener("click", () => openEditor(selection.access.source, selection.entry));
$("delete").addEventListener("click", () => confirmDeletion(selection.access.source, selection.entry));

