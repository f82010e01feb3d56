/* Displays values. Nothing here affects the stored bytes, because the editor does not read them
 * from the document. */

const PREVIEW_BYTES = 120;

/* Only this much of a value is shown, because browsers are slow to lay out long texts. */
const TEXT_BYTES_MAX = 128 * 1024;
const HEX_BYTES_MAX = 16 * 1024;

/* Deeper levels are not indented further, which bounds the size of a formatted value. */
const JSON_INDENT_LEVELS_MAX = 16;
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;

/* Returns whether the text is a JSON object or array. */
function isJson(text) {
  try {
    return JSON.parse(text) instanceof Object;
  } catch {
    return false;
  }
}

/* Returns the format in which a value is shown unless the user selects another one. */
function detectFormat(value) {
  const text = decodeUtf8(value, TEXT_BYTES_MAX);
  if (text === null || text.includes("\0")) return "hex";
  return value.length <= TEXT_BYTES_MAX && isJson(text) ? "json" : "text";
}

/* Indents valid JSON. Its tokens are copied, because parsing would round large numbers, drop
 * duplicate names and reorder numeric names. */
function renderJson(text) {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, JSON_INDENT_LEVELS_MAX))}`;
  return text.match(JSON_TOKEN).map((token, i, tokens) => {
    if (token === "{" || token === "[") {
      depth++;
      return token + newline();
    }
    if (token === "}" || token === "]") {
      depth--;
      return newline() + token;
    }
    if (token === ",") return token + newline();
    if (token === ":") return ": ";
    if ("{[".includes(token[0])) return token[0] + token.at(-1);
    const kind = token[0] !== '"' ? "literal" : tokens[i + 1] === ":" ? "name" : "string";
    return html("span", {class: `json-${kind}`}, escapeInvisible(token));
  });
}

function renderText(value, limit) {
  const text = decodeUtf8(value, limit);
  if (text === null) return toPrintableLines(value.slice(0, limit));

  // The limit may have separated a joiner from the character that follows it.
  return escapeInvisible(value.length > limit ? text.replace(/\p{Cf}{1,8}$/u, "") : text);
}

function renderHex(value) {
  return (value.slice(0, HEX_BYTES_MAX).match(/[^]{1,16}/g) ?? []).map((line, i) => [
    (16 * i).toString(16).padStart(6, "0"),
    Array.from(line, toHex).join(" ").padEnd(47),
    line.replace(/[^ -~]/g, "."),
  ].join("  ")).join("\n");
}

/* Returns the elements that show a value in one of the formats "json", "text" and "hex". */
function renderValue(value, format) {
  const limit = format === "hex" ? HEX_BYTES_MAX : TEXT_BYTES_MAX;
  const content = format === "json" ? renderJson(decodeUtf8(value))
    : format === "hex" ? renderHex(value) : renderText(value, limit);
  return [
    html("pre", {class: format, tabindex: 0}, content),
    value.length > limit && html("p", {class: "note"},
      `Only the first ${formatBytes(limit)} of ${formatBytes(value.length)} are shown.`),
  ];
}

/* Returns the start of a value as one line. */
const previewValue = value => renderText(value, PREVIEW_BYTES).replace(/\s*\n\s*/g, " ") +
  (value.length > PREVIEW_BYTES ? "…" : "");

/* Describes the lifetime that an entry had left when it was read, or returns "" if it does not expire. */
function formatExpiration({ttlMs, lease}) {
  if (lease) return "lease";
  return ttlMs ? formatDuration(ttlMs) : "";
}

