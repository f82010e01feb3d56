/* Keeps the view and its parameters, such as the selected key, in the fragment of the URL, as in
 * #/keys?prefix=users/&key=users/alice. Browsers do not send the fragment, so keys do not appear in
 * the logs of a proxy because of a shared link. */

const VIEWS = {overview: "Overview", keys: "Keys", keyspaces: "Keyspaces"};

/* A page of the list has a number, and begins at the key `prefix + start`. If it has a `pageToken`,
 * it continues the scan from that key instead. */
const FIRST_PAGE = {page: "1", start: "", pageToken: ""};

/* The parameters of a route are byte strings. An empty `keyspace` selects the native keys. */
const KEYS_DEFAULTS = {keyspace: "", prefix: "", separator: "/", ...FIRST_PAGE, key: ""};

/* In the Keyspaces view, `keyspace` selects the page of a keyspace instead of the list. `order` is
 * "asc", "desc", or empty for the usual order of the column. */
const KEYSPACES_DEFAULTS = {keyspace: "", filter: "", sort: "time", order: "", page: "1"};

const ROUTE_DEFAULTS = {...KEYS_DEFAULTS, ...KEYSPACES_DEFAULTS};

function parseRoute() {
  const [, view, query] = location.hash.match(/^#?\/?(\w*)\??(.*)/);
  const parsed = {view: Object.hasOwn(VIEWS, view) ? view : "overview", ...ROUTE_DEFAULTS};
  for (const [, name, value] of query.matchAll(/(\w+)=([^&]*)/g)) {
    if (Object.hasOwn(ROUTE_DEFAULTS, name)) parsed[name] = percentDecode(encodeUtf8(value));
  }
  if (!["", ":"].includes(parsed.separator)) parsed.separator = "/";
  if (view === "keyspaces") parsed.page = parsed.page.match(/^[1-9]\d*$/)?.[0] ?? "1";
  else if (!parsed.start && !parsed.pageToken) parsed.page = "1";
  else if (!/^([2-9]|[1-9]\d{1,8})$/.test(parsed.page)) parsed.page = "2";
  return parsed;
}

let route = parseRoute();

/* Returns the URL of a view. Omitted parameters have their default values. */
function viewUrl(view, defaults, parameters) {
  const query = Object.entries(defaults)
    .filter(([name, byDefault]) => (parameters[name] ?? byDefault) !== byDefault)
    .map(([name]) => `${name}=${percentEncode(parameters[name])}`).join("&");
  return query ? `#/${view}?${query}` : `#/${view}`;
}

const keysUrl = parameters => viewUrl("keys", KEYS_DEFAULTS, parameters);
const keyspacesUrl = parameters => viewUrl("keyspaces", KEYSPACES_DEFAULTS, parameters);

/* Returns the part of a key up to and including its last separator. */
const folderOf = (key, separator) => separator ? key.slice(0, key.lastIndexOf(separator) + 1) : "";

/* Adds a history entry like a link does, but shows the new route before it returns. */
function navigate(url) {
  if (url !== location.hash) history.pushState(null, "", url);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

/* Works like navigate, but replaces the current history entry. */
function redirect(url) {
  history.replaceState(null, "", url);
  dispatchEvent(new HashChangeEvent("hashchange"));
}
