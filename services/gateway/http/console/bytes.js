/* Converts keys and values. They are represented as byte strings, in which each character stands
 * for one byte. In their printable form, \xNN denotes a byte. */

const utf8Encoder = new TextEncoder();
const utf8Decoder = new TextDecoder("utf-8", {fatal: true, ignoreBOM: true});

/* These characters are invisible or change the direction of the surrounding text. The Arabic and
 * Syriac number signs are in the same category, but are visible. */
const INVISIBLE = /[[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]--[\t\n\u0600-\u0605\u06dd\u070f\u0890\u0891\u08e2]]/v;

/* Matches a letter of a script whose spelling may require joiners or zero-width spaces. */
const JOINING_LETTER =
  /[[\p{L}\p{M}]--[\p{sc=Latn}\p{sc=Grek}\p{sc=Cyrl}\p{sc=Hani}\p{sc=Zyyy}\p{sc=Zinh}]]/v;
const JOINER = /[\u180e\u200b-\u200d]/v;

/* The first group matches invisible characters that are part of ordinary text. */
const INVISIBLE_IN_CONTEXT = new RegExp(`(${[
  // A joiner within a word, as in Persian and Hindi. It may follow a vowel sign.
  `(?<=${JOINING_LETTER.source}\\p{M}?)${JOINER.source}`,
  `${JOINER.source}(?=${JOINING_LETTER.source})`,
  // A joiner between emoji, and the tags of a regional flag.
  /(?<=\p{ExtPict}[\ufe0f\p{EMod}]?)\u200d(?=\p{ExtPict})/v.source,
  /(?<=\u{1f3f4})[\u{e0030}-\u{e007a}]{3,7}\u{e007f}/v.source,
].join("|")})|${INVISIBLE.source}`, "gv");

/* Right-to-left text uses these marks to place punctuation. Unlike overrides, they cannot reverse
 * the letters of a word. */
const DIRECTION_MARKS = "\u061c\u200e\u200f";
const RIGHT_TO_LEFT_LETTER = /[\p{L}&&[\p{sc=Arab}\p{sc=Hebr}\p{sc=Syrc}\p{sc=Thaa}\p{sc=Nkoo}]]/v;

const toHex = byte => byte.charCodeAt(0).toString(16).padStart(2, "0");
const fromHex = (_, digits) => String.fromCharCode(parseInt(digits, 16));
const toByteArray = bytes => Uint8Array.from(bytes, byte => byte.charCodeAt(0));
const percentEncode = bytes => bytes.replace(/[^\w./:-]/g, byte => `%${toHex(byte)}`);
const percentDecode = text => text.replace(/%([0-9a-f]{2})/gi, fromHex);

const encodeUtf8 = text => text.replace(/[^\0-\x7f]{1,1024}/gu,
  run => String.fromCharCode(...utf8Encoder.encode(run)));

/* Returns the text of the first `limit` bytes, or null if they are not UTF-8. */
function decodeUtf8(bytes, limit = Infinity) {
  // Complete the character that the limit splits.
  const rest = bytes.slice(limit, limit + 3).match(/^[\x80-\xbf]*/)[0];
  try {
    return utf8Decoder.decode(toByteArray(bytes.slice(0, limit) + rest));
  } catch {
    return null;
  }
}

/* Returns the key or the value of an item from the HTTP API. */
const bytesOf = (item, field) =>
  field in item ? encodeUtf8(item[field]) : atob(item[`${field}_base64`]);

const escapeBytes = bytes => Array.from(bytes, byte => `\\x${toHex(byte)}`).join("");
const escapeText = text => escapeBytes(encodeUtf8(text));

/* Escapes the invisible characters of a text, except for tabs, line feeds and the characters that
 * ordinary text requires. */
function escapeInvisible(text) {
  const marks = RIGHT_TO_LEFT_LETTER.test(text) ? DIRECTION_MARKS : "";
  return text.replace(INVISIBLE_IN_CONTEXT,
    (match, ordinary) => ordinary || marks.includes(match) ? match : escapeText(match));
}

/* Returns whether bytes can be edited in a text area without escapes. A text area would replace
 * carriage returns and invalid UTF-8, and would hide invisible characters. */
function isPlainText(bytes) {
  const text = decodeUtf8(bytes);
  return text !== null && escapeInvisible(text) === text;
}

/* Works like isPlainText, but for an input field, which has only one line. */
const isPlainLine = bytes => !/[\t\n]/.test(bytes) && isPlainText(bytes);

/* Returns a text of several lines from which fromPrintable recovers the bytes exactly. */
function toPrintableLines(bytes) {
  const text = decodeUtf8(bytes);
  return text === null ? bytes.replace(/[^\t\n -[\]-~]/g, escapeBytes)
    : escapeInvisible(text.replaceAll("\\", escapeText));
}

/* Works like toPrintableLines, but returns one line without leading or trailing spaces. */
const toPrintable = bytes =>
  toPrintableLines(bytes).replace(/[\t\n]|^\p{Zs}+|\p{Zs}+$/gu, escapeText);

const fromPrintable = text => encodeUtf8(text).replace(/\\x([0-9a-f]{2})/gi, fromHex);

/* Returns the bytes that a user means by the text of a field. */
const fromField = (text, isEscaped) => isEscaped ? fromPrintable(text) : encodeUtf8(text);

/* Returns the first key after all keys that have the prefix, or "" if there is no such key. */
const endOfPrefix = prefix => prefix.replace(/\xff+$/, "")
  .replace(/[^]$/, last => String.fromCharCode(last.charCodeAt(0) + 1));

