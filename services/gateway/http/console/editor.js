/* Implements the dialogs that create, edit and delete a key. Every write is conditional on the
 * version that the user has seen. After each attempt, the document receives the event "keywrite",
 * whose detail is {key, origin, action}. The action is set only if the write has succeeded. */

/* The state of the open dialog:
 *
 *   source, key     The key to write. In the dialog for a new key, `key` follows the input field.
 *   origin          The route from which the dialog was opened.
 *   entry           The entry that the write replaces, or null if the key must not exist.
 *   isNew           Whether the dialog is for a new key.
 *   initialValue    The value with which the editor was opened.
 *   isEscaped       Whether \xNN denotes a byte in the value and in the name of a new key.
 *   isSending       Whether a write is in progress.
 *   mayBeApplied    Whether an earlier attempt has had an unknown outcome. */
let draft = null;

/* These HTTP statuses prove that a write has had no effect. Status 503 does not, because a proxy or
 * etcd's interface also returns it after a timeout. */
const REJECTED_STATUSES = [400, 401, 403, 404, 413, 429, 501];

const EARLIER_ATTEMPT = " Your earlier attempt may have been applied.";

/* Sends the draft's write, in which null stands for a deletion, and closes the dialog on success.
 * Reports a failure in the element `messageId`. After a conflict, calls `onConflict` with the
 * current entry, and reports the message that it returns. */
async function submitWrite(dialog, messageId, {value, ttlMs}, onConflict) {
  const {source, key, origin, entry} = draft;
  const action = value === null ? "deleted" : "saved";
  const fieldset = dialog.querySelector("fieldset");
  let isWritten = false, isConflict = false;
  fieldset.disabled = draft.isSending = true;
  setMessage(messageId, "Waiting for the cluster…");
  const reportFailure = (message, tone) => setMessage(messageId,
    [html("b", {}, `Not ${action}.`), ` ${message}`, draft.mayBeApplied && EARLIER_ATTEMPT], tone);
  try {
    isWritten = await source.write({key, version: entry?.version ?? null, value, ttlMs});
    isConflict = !isWritten;
    if (isConflict) reportFailure(onConflict((await source.get([key]))[0]), "degraded");
  } catch (error) {
    if (isConflict) {
      reportFailure(`The key has changed, and reading it failed: ${error.message}.`, "degraded");
    } else if (REJECTED_STATUSES.includes(error.status)) {
      reportFailure(`The request was rejected: ${error.message}.`, "unhealthy");
    } else {
      draft.mayBeApplied = true;
      setMessage(messageId, [html("b", {}, "The outcome is unknown."),
        ` The key may have been ${action}, or may still be ${action} later. It is safe to try again, ` +
        `because the write applies only to the version that you have seen. Cause: ${error.message}.`,
      ], "degraded");
    }
  }
  fieldset.disabled = draft.isSending = false;
  if (isWritten) dialog.close();
  else $(messageId).focus();
  const detail = {key, origin, action: isWritten && action};
  document.dispatchEvent(new CustomEvent("keywrite", {detail}));
}

/* ---- Creating and editing ---- */

const draftValue = () => fromField($("editor-value").value, draft.isEscaped);
const hasUnsavedChanges = () => $("editor").open && draftValue() !== draft.initialValue;
const requiresEscapes = value => !isPlainText(value) || draft.isNew && !isPlainLine(draft.key);

/* Fills the fields for the key and the value. They use escapes if these are wanted or required. */
function fillDraftFields(value, wantsEscapes) {
  $("editor-escapes").checked = draft.isEscaped = wantsEscapes || requiresEscapes(value);
  $("editor-key").value = draft.isEscaped || !isPlainLine(draft.key) ? toPrintable(draft.key) : decodeUtf8(draft.key);
  $("editor-value").value = draft.isEscaped ? toPrintableLines(value) : decodeUtf8(value);
  showDraftHint();
}

function showDraftHint() {
  const value = draftValue();
  const {entry} = draft;
  $("editor-escapes").disabled = draft.isEscaped && requiresEscapes(value);
  setChildren($("editor-hint"), joinFacts(formatBytes(value.length),
    entry?.expiresMs && $("editor-ttl").disabled && "keeps its TTL", entry?.lease && "keeps its lease",
    isJson(decodeUtf8(draft.initialValue)) && !isJson(decodeUtf8(value)) && "no longer valid JSON"));
}

/* Sets the entry that the next write replaces. After a conflict, also shows that entry. */
function setDraftBase(entry, isConflict) {
  draft.entry = entry;
  $("editor-ttl").disabled = $("editor-ttl-field").hidden =
    !draft.source.supportsTtl || entry !== null && !$("editor-ttl").value;
  $("editor-conflict").hidden = !(isConflict && entry);
  setChildren($("editor-conflict-time"), formatClock(Date.now()));
  setChildren($("editor-current"), isConflict && entry && renderValue(entry.value, "text"));
  setChildren($("save"), !entry ? "Create" : isConflict ? "Overwrite" : "Save");
  showDraftHint();
}

/* Opens the editor for an entry or, if `entry` is null, for a new key. */
function openEditor(source, entry) {
  const {key, value} = entry ?? {key: route.prefix, value: ""};
  draft = {source, key, origin: route, entry, isNew: !entry, initialValue: value};
  setChildren($("editor-title"), entry ? "Edit key" : "New key");
  $("editor-key").readOnly = entry !== null;
  $("editor-ttl").value = "";
  fillDraftFields(draft.initialValue, false);
  setDraftBase(entry, false);
  setMessage("editor-message", "");
  $("editor").showModal();
  $(entry ? "editor-value" : "editor-key").focus();
}

/* Keeps the user's text, and prepares the editor to write it over the current entry. */
function handleEditConflict(current) {
  const before = draft.entry;
  setDraftBase(current, true);
  if (current?.value === draftValue()) return "The key already has this value.";
  if (current) {
    return `${before ? "The key has changed since you read it" : "The key already exists"}. ` +
      "Compare its current value with yours, and select Overwrite to replace it.";
  }

  // A key that has expired must not become permanent by accident.
  if (before?.expiresMs) {
    $("editor-ttl").value = Math.max(1, Math.ceil((before.expiresMs - Date.now()) / 1000));
  }
  return "The key has been deleted or has expired. Select Create to write it again" +
    (before?.lease ? ", without its lease." : before?.expiresMs ? " with the TTL above." : ".");
}

$("editor").addEventListener("submit", event => {
  event.preventDefault();
  const ttlMs = 1000 * Number($("editor-ttl").value);
  submitWrite($("editor"), "editor-message", {value: draftValue(), ttlMs}, handleEditConflict);
});

// The second click of a double click must not overwrite a value that the user has not seen.
$("save").addEventListener("click", event => event.detail > 1 && event.preventDefault());
$("editor-key").addEventListener("input", () => {
  draft.key = fromField($("editor-key").value, draft.isEscaped);
  setDraftBase(null, false);
});
$("editor-value").addEventListener("input", showDraftHint);
$("editor-escapes").addEventListener("change", ({target}) => fillDraftFields(draftValue(), target.checked));
addEventListener("beforeunload", event => hasUnsavedChanges() && event.preventDefault());

/* ---- Deleting ---- */

function confirmDeletion(source, entry) {
  draft = {source, key: entry.key, origin: route, entry};
  setChildren($("deletion-key"), renderFullName(entry.key));
  setMessage("deletion-message", "");
  $("confirm-deletion").disabled = false;
  $("deletion").showModal();
  $("deletion").querySelector(".cancel").focus();
}

function handleDeletionConflict(current) {
  $("confirm-deletion").disabled = true;
  return current ? "The key has changed since you read it. Close this dialog to see its current value."
    : "The key no longer exists.";
}

$("deletion").addEventListener("submit", event => {
  event.preventDefault();
  submitWrite($("deletion"), "deletion-message", {value: null}, handleDeletionConflict);
});

// The Escape key must not discard the user's text or hide the outcome of a write.
addEventListener("keydown", event => {
  if (event.key === "Escape" && (draft?.isSending || hasUnsavedChanges())) event.preventDefault();
});

