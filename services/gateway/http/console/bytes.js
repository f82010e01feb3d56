/* Converts keys and values. They are represented as byte strings, in which each character stands
 * for one byte. In their printable form, \xNN denotes a byte. */

const utf8Encoder = new TextEncoder();
const utf8Decoder = new TextDecoder("utf-8", {fatal: true, ignoreBOM: true});

/* These characters are invisible or change the direction of the surrounding text. */
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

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

/* Escapes the invisible characters of a text, except for tabs and line feeds. */
const escapeInvisible = text =>
  text.replace(INVISIBLE, character => "\t\n".includes(character) ? character : escapeText(character));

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

/* Returns the first key after all keys that have the prefix, or "" if there is no such key. */
const endOfPrefix = prefix => prefix.replace(/\xff+$/, "")
  .replace(/[^]$/, last => String.fromCharCode(last.charCodeAt(0) + 1));

