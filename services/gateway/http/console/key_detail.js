/* Shows the selected key. */

/* The selected key as {access, key, format, shown}, or null. `shown` identifies the value that is in
 * the document, so that a large value is not laid out again after every read. */
let selection = null;

const keyFeed = new KeyFeed("key", {pane: $("key-detail"), age: $("key-age"), errorId: "key-error"}, readKey);

/* Returns undefined until the key has been read, and null if the key does not exist. */
const selectedEntry = () => keyFeed.data?.entry;

function describeSelection(entry) {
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
function explainSelection({access, key}, entry) {
  if (!isCovered(key, access.readable)) return "You do not have permission to read this key.";
  if (entry === undefined) return keyFeed.error ? "" : "Loading…";
  if (entry === null) return "This key does not exist.";
  if (!isCovered(key, access.writable)) return "You have permission to read this key, but not to change it.";
  return entry.value.length > TEXT_BYTES_MAX &&
    ["This value is too large to edit here. Download it, and write it with ", code("norikvctl put"), "."];
}

function showValue({value}) {
  const detected = detectFormat(value);
  const format = selection.format === "json" ? detected : selection.format ?? detected;
  $("format").querySelector("[value=json]").hidden = detected !== "json";
  pressButton($("format"), format);
  setChildren($("key-value"), renderValue(value, format));
}

function showSelection() {
  const entry = selectedEntry();
  $("key-detail").hidden = !selection;
  $("key-contents").hidden = !entry;
  if (!entry) setChildren($("key-value"));
  if (!selection) return;
  setChildren($("key-note"), explainSelection(selection, entry));
  describeSelection(entry);
  const {access, key, format, shown} = selection;
  selection.shown = entry && {value: entry.value, format};
  if (!entry) return;
  if (shown?.value !== entry.value || shown.format !== format) showValue(entry);
  const mayWrite = isCovered(key, access.writable);
  $("edit").disabled = !mayWrite || entry.value.length > TEXT_BYTES_MAX;
  $("delete").disabled = !mayWrite;
}

/* Selects a key, or clears the selection if `key` is empty. */
function selectKey(access, key) {
  selection = key ? {access, key} : null;
  keyFeed.follow(key && isCovered(key, access.readable) ? {source: access.source, key} : null);
  setChildren($("key-name"), renderName(key));
  setChildren($("key-full-name"), renderFullName(key));
  $("key-full-name").parentElement.hidden = !isLongName(key);
  showSelection();
}

function downloadValue() {
  const {key, value} = selectedEntry();
  const href = URL.createObjectURL(new Blob([toByteArray(value)], {type: "application/octet-stream"}));
  html("a", {href, download: `${key.replace(/[^\w-]/g, "_").slice(-100)}.bin`}).click();
  setTimeout(URL.revokeObjectURL, 60000, href);
}

keyFeed.subscribe(showSelection);
$("format").addEventListener("click", ({target}) => {
  if (!target.value) return;
  selection.format = target.value;
  showSelection();
});
$("download").addEventListener("click", downloadValue);
$("edit").addEventListener("click", () => openEditor(selection.access.source, selectedEntry()));
$("delete").addEventListener("click", () => confirmDeletion(selection.access.source, selectedEntry()));

