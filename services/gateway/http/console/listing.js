/* Reads a page of keys and folders, and detects when the page changes.
 *
 * A query has the fields `source`, `prefix`, `separator` and `starts`. The last field holds the
 * position of the requested page and of each earlier page, as {key, offset, pageToken}. An entry of
 * a page is either a folder, {key, isFolder}, or an entry of the source. */

const PAGE_ENTRIES = 20;
const FIRST_PAGE = {key: "", offset: 0, pageToken: ""};

/* A scan may return few keys or no keys at all, so the number of scans for a page needs a limit. */
const PAGE_SCANS_MAX = 50;

/* Returns the entries of a page without their values, and the position of the next page or null.
 * When a scan ends inside a folder, the next scan starts after that folder, so the number of scans
 * does not depend on the number of keys in the folders. */
async function scanPage({source, prefix, separator, starts}, signal) {
  let {key: start, offset, pageToken} = starts.at(-1);
  const entries = [];
  for (let scans = 0; scans < PAGE_SCANS_MAX; scans++) {
    const page = await source.scan(prefix, start, pageToken, 2 * PAGE_ENTRIES, signal);
    for (const item of page.items) {
      const end = separator ? item.key.indexOf(separator, prefix.length) + 1 : 0;
      const entry = end > 0 ? {key: item.key.slice(0, end), isFolder: true} : item;
      if (entry.key === entries.at(-1)?.key) continue;
      if (entries.length === PAGE_ENTRIES) {
        return {entries, next: {key: entry.key, offset: offset + entries.length, pageToken: ""}};
      }
      entries.push(entry);
    }
    if (!page.pageToken) return {entries, next: null};
    pageToken = page.pageToken;
    if (page.items.length > 0 && entries.at(-1).isFolder) {
      start = endOfPrefix(entries.at(-1).key);
      pageToken = "";
    }
  }
  return {entries, next: {key: start, offset: offset + entries.length, pageToken}};
}

/* Returns a page with its values, as {entries, next}. A value in `known` is reused if its version
 * is unchanged. The TTL is not reused, because it can change without a new version. */
async function readPage(query, known, signal) {
  const {entries, next} = await scanPage(query, signal);
  const findKnown = entry => {
    const old = known.find(({key, version}) => key === entry.key && version === entry.version);
    return old && {...old, ...entry};
  };
  const keys = entries.filter(entry => !entry.isFolder && !findKnown(entry)).map(({key}) => key);
  const read = await query.source.get(keys, signal);
  const complete = entry => entry.isFolder ? entry : findKnown(entry) ?? read[keys.indexOf(entry.key)];
  return {entries: entries.map(complete).filter(Boolean), next};
}

/* Watches the keys from the start of the page to the end of the prefix. Returns once the watch is
 * active. The promise `ended` of the result is fulfilled at the first change or when the stream
 * fails. The stream is then closed, so a high write rate cannot flood the browser. */
async function watchForChange({source, prefix, starts}, signal) {
  const response = await source.watch(prefix, starts.at(-1).key, signal);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let buffered = "";

  // Returns true when the watch becomes active, and false when it ends.
  const readUntilNews = async () => {
    for (;;) {
      const {value, done} = await reader.read().catch(throwNoResponse);
      const lines = (buffered + (value ?? "")).split("\n");
      buffered = lines.pop();
      const messages = lines.filter(Boolean).map(source.parseWatchLine);
      if (done || messages.some(message => message.hasEnded)) return false;
      if (messages.some(message => message.isActive)) return true;
    }
  };
  const isActive = await readUntilNews();
  const ended = Promise.resolve(isActive && readUntilNews()).then(() => reader.cancel());
  return {ended: ended.catch(() => {})};
}

