/* Reads a page of keys and folders, or a single key.
 *
 * A query has the field `source`, and the fields of a route that select a page. An entry of a page
 * is either a folder, {key, isFolder}, or an entry of the source. */

const PAGE_ENTRIES = 20;

/* A scan may return few keys or no keys at all, so the number of scans for a page needs a limit. */
const PAGE_SCANS_MAX = 50;

/* Returns up to PAGE_ENTRIES + 1 entries of a range, without their values. If the limit on scans is
 * reached before that, also returns the `rest` of the range. When a scan ends inside a folder, the
 * next scan skips that folder, so the number of scans does not depend on the size of the folders. */
async function scanEntries({source, prefix, separator}, range, signal) {
  const entries = [];
  for (let scans = 0; scans < PAGE_SCANS_MAX; scans++) {
    const {items, pageToken} = await source.scan({prefix, ...range, limit: 2 * PAGE_ENTRIES}, signal);
    for (const item of items) {
      const end = separator ? item.key.indexOf(separator, prefix.length) + 1 : 0;
      const entry = end > 0 ? {key: item.key.slice(0, end), isFolder: true} : item;
      if (entry.key !== entries.at(-1)?.key) entries.push(entry);
      if (entries.length > PAGE_ENTRIES) return {entries};
    }
    if (!pageToken) return {entries};
    const last = items.length > 0 && entries.at(-1);
    range = !last.isFolder ? {...range, pageToken}
      : range.reverse ? {reverse: true, end: last.key} : {start: endOfPrefix(last.key)};
  }
  return {entries, rest: range};
}

/* Adds the values to entries, and omits keys that no longer exist. A value in `known` is reused if
 * its version is unchanged. The TTL is not reused, because it can change without a new version. */
async function addValues(source, entries, known, signal) {
  const findKnown = entry => {
    const old = known.find(({key, version}) => key === entry.key && version === entry.version);
    return old && {...old, ...entry};
  };
  const keys = entries.filter(entry => !entry.isFolder && !findKnown(entry)).map(({key}) => key);
  const read = await source.get(keys, signal);
  const complete = entry => entry.isFolder ? entry : findKnown(entry) ?? read[keys.indexOf(entry.key)];
  return entries.map(complete).filter(Boolean);
}

/* Returns the parameters of the route for the page that is `step` pages from that of the query. */
const pageAt = ({prefix, page}, step, {start, pageToken = ""}) =>
  ({page: String(Number(page) + step), start: start.slice(prefix.length), pageToken});

/* Returns a page as {entries, next}. `next` is undefined on the last page. */
async function readPage(query, known, signal) {
  const {source, prefix, start, pageToken} = query;
  const {entries, rest} = await scanEntries(query, {start: prefix + start, pageToken}, signal);
  const next = entries.length > PAGE_ENTRIES ? {start: entries.pop().key} : rest;
  return {
    entries: await addValues(source, entries, known?.entries ?? [], signal),
    next: next && pageAt(query, 1, next),
  };
}

/* Returns the parameters of the route for the page that ends where the page of the query starts. */
async function findPreviousPage(query) {
  if (!query.start) return FIRST_PAGE;
  const {entries} = await scanEntries(query, {reverse: true, end: query.prefix + query.start});
  return entries.length > PAGE_ENTRIES
    ? pageAt(query, query.page === "2" ? 0 : -1, {start: entries[PAGE_ENTRIES - 1].key}) : FIRST_PAGE;
}

/* Returns {entry}, in which null means that the key does not exist. The value, which may be large,
 * is transferred only if it has changed. A scan of one key involves only the key's shard. */
async function readKey({source, key}, known, signal) {
  if (known?.entry) {
    const {items: [item]} = await source.scan({prefix: key, end: `${key}\0`, limit: 1}, signal);
    if (item?.version === known.entry.version) return {entry: {...known.entry, ...item}};
  }
  return {entry: (await source.get([key], signal))[0]};
}

