/* Interprets the usage and the state of keyspaces, and defines the columns of their tables. */

/**
 * A keyspace in a response of /meta/usage. If the response has only sizes, the watches and the
 * rates are missing.
 * @typedef {object} Keyspace
 * @property {string} name
 * @property {number} id Distinguishes keyspaces of the same name.
 * @property {string} state An enum name such as NO_RECORD.
 * @property {number} shard
 * @property {string} revision
 * @property {number} keys
 * @property {number} leases
 * @property {number} bytes
 * @property {number} quota_bytes
 * @property {boolean} unavailable If set, the revision, keys, leases and bytes are unknown.
 * @property {number} [watches]
 * @property {number} [time_us_per_s]
 * @property {number} [requests_per_s]
 * @property {number} [errors_per_s]
 * @property {number} [epoch] Counters can be subtracted only if their epochs are equal.
 * @property {Counters} [counters]
 *
 * @typedef {object} Counters
 * @property {{kind: string, status: string, count: number}[]} requests
 * @property {number[]} latency_buckets
 * @property {number} read_bytes
 * @property {number} written_bytes
 *
 * @typedef {object} Usage
 * @property {Keyspace[]} keyspaces
 * @property {number[]} unavailable_shards
 * @property {{node_id: string}[]} missing_nodes
 * @property {number[]} [latency_bounds_us]
 * @property {boolean} [sizes_only]
 */

/* Puts fail only above the quota, so a keyspace is highlighted before it gets there. */
const QUOTA_WARNING_FRACTION = 0.8;

const US_PER_S = 1e6;

/* The states in which a keyspace serves no clients, and their causes. */
const STATE_CAUSES = {
  NO_RECORD: "its settings have been lost",
  NO_DATA: "its shard has lost the data",
  OTHER_DATA: "its shard has the data of another keyspace of this name",
};

/* ---- Status ---- */

/** @type {(keyspace: Keyspace) => boolean} */
const isOutOfService = ({state}) => Object.hasOwn(STATE_CAUSES, state);

/** @type {(keyspace: Keyspace) => number|undefined} */
const quotaFraction = ({unavailable, bytes, quota_bytes}) =>
  unavailable || !quota_bytes ? undefined : bytes / quota_bytes;

/** @type {(keyspace: Keyspace) => string} */
const formatQuotaPercent = ({bytes, quota_bytes}) => `${formatCount(Math.floor(100 * bytes / quota_bytes))}%`;

/** @type {(keyspace: Keyspace) => string} */
function quotaTone(keyspace) {
  const used = quotaFraction(keyspace);
  return used > 1 ? "unhealthy" : used > QUOTA_WARNING_FRACTION ? "degraded" : "";
}

/** @type {(usPerS: number) => string} */
const formatCoreShare = usPerS => usPerS > 0 && usPerS < US_PER_S / 1000 ? "< 0.1%" : formatPercent(usPerS / US_PER_S);

/**
 * @param {Keyspace} keyspace
 * @returns {{text: string, tone: string}|null} The most urgent problem, as the predicate of a sentence.
 */
function findKeyspaceProblem(keyspace) {
  if (isOutOfService(keyspace)) {
    return {text: `serves no clients, because ${STATE_CAUSES[keyspace.state]}.`, tone: "unhealthy"};
  }
  const tone = quotaTone(keyspace);
  const quota = `its quota of ${formatBytes(keyspace.quota_bytes)}`;
  if (tone === "unhealthy") return {text: `is above ${quota}, so its puts fail.`, tone};
  return tone ? {text: `has used ${formatQuotaPercent(keyspace)} of ${quota}.`, tone} : null;
}

/**
 * @param {Usage} usage
 * @returns {string} Sentences that name the data that is missing, or "" if the data is complete.
 */
function describeGaps({unavailable_shards: shards, missing_nodes, sizes_only}) {
  const nodes = missing_nodes.map(node => node.node_id).sort(compareNames).join(", ");
  return [
    sizes_only && "Times and rates require cluster version 0.13.0.",
    shards.length > 0 && (isKeyspacePage() || !isOperator()
      ? "The size is unknown, because the shard of the keyspace is unavailable."
      : `The keyspaces of ${plural(shards.length, "unavailable shard")} are omitted or have no size.`),
    nodes && `Times, rates and counts exclude nodes that did not respond: ${nodes}.`,
  ].filter(Boolean).join(" ");
}

/* ---- Tables ---- */

/**
 * @typedef {object} Column
 * @property {string} label
 * @property {string} [title]
 * @property {boolean} [isText] Text is aligned to the left.
 * @property {boolean} [isWide] A narrow window omits the column.
 * @property {(keyspace: Keyspace) => string|number|undefined} value The value to sort by, if it is known.
 * @property {(keyspace: Keyspace) => Element} render
 */

/**
 * @param {string} label
 * @param {(keyspace: Keyspace) => any} value
 * @param {(value: any) => string} format
 * @returns {Column}
 */
const numberColumn = (label, value, format) => ({
  label, value, isWide: true,
  render: keyspace => numberCell(value(keyspace) === undefined ? MISSING : format(value(keyspace))),
});

/** @type {(field: string) => (keyspace: Keyspace) => any} */
const shardField = field => keyspace => keyspace.unavailable ? undefined : keyspace[field];

/** @type {(name: string) => Element} */
const keyspaceLink = name => link(keyspacesUrl({...isKeyspaceList() && route, keyspace: name}), renderName(name));

/** @type {(keyspace: Keyspace) => Element} */
function createQuotaCell(keyspace) {
  const used = quotaFraction(keyspace);
  if (used === undefined) return numberCell(keyspace.quota_bytes ? MISSING : "none", "muted");
  return meterCell(used, [formatQuotaPercent(keyspace),
    html("span", {class: "wide"}, ` of ${formatBytes(keyspace.quota_bytes)}`)], `quota ${quotaTone(keyspace)}`);
}

/** @type {(keyspace: Keyspace) => Element} */
function createStateCell(keyspace) {
  // The states are spelled as norikvctl prints them.
  const state = keyspace.state.toLowerCase().replaceAll("_", "-");
  if (!keyspace.unavailable && !isOutOfService(keyspace)) return cell(state, "muted");
  return cell(html("span", {class: "badge unhealthy"}, isOutOfService(keyspace) ? state : "unavailable"));
}

/** @type {Record<string, Column>} */
const KEYSPACE_COLUMNS = {
  name: {
    label: "Name", isText: true, value: ({name}) => name,
    render: ({name}) => html("th", {scope: "row"}, keyspaceLink(name)),
  },
  state: {
    label: "State", isText: true, isWide: true, render: createStateCell,
    value: keyspace => isOutOfService(keyspace) ? 2 : keyspace.unavailable ? 1 : 0,
  },
  time: {
    ...numberColumn("Time", keyspace => keyspace.time_us_per_s, formatCoreShare),
    title: "The time that the keyspace costs, as a percentage of one core", isWide: false,
  },
  requests: numberColumn("Requests/s", keyspace => keyspace.requests_per_s, formatRate),
  errors: numberColumn("Errors/s", keyspace => keyspace.errors_per_s, formatRate),
  shard: numberColumn("Shard", keyspace => keyspace.shard, String),
  revision: numberColumn("Revision", keyspace => keyspace.unavailable ? undefined : BigInt(keyspace.revision),
    formatCount),
  keys: numberColumn("Keys", shardField("keys"), formatCount),
  leases: numberColumn("Leases", shardField("leases"), formatCount),
  watches: numberColumn("Watches", keyspace => keyspace.watches, formatCount),
  size: {...numberColumn("Size", shardField("bytes"), formatBytes), title: "Including the history", isWide: false},
  quota: {label: "Quota", title: "The part of the quota that is in use", value: quotaFraction, render: createQuotaCell},
};

/**
 * Sorts by a column. Unknown values come last in both directions, and ties are ordered by name.
 * @param {Keyspace[]} keyspaces
 * @param {Column} column
 * @param {boolean} isAscending
 * @returns {Keyspace[]}
 */
function sortKeyspaces(keyspaces, column, isAscending) {
  /** @type {(a: any, b: any) => number} */
  function compareValues(a, b) {
    if (a === undefined || b === undefined) return Number(a === undefined) - Number(b === undefined);
    const difference = typeof a === "string" ? compareNames(a, b) : Number(a - b);
    return isAscending ? difference : -difference;
  }
  return keyspaces.toSorted((a, b) => compareValues(column.value(a), column.value(b)) || compareNames(a.name, b.name));
}

/** @type {(column: Column, ...content: any[]) => Element} */
const createColumnHeader = ({title, isText, isWide}, ...content) =>
  html("th", {scope: "col", title, class: `${isText ? "" : "number"} ${isWide ? "wide" : ""}`}, content);

/**
 * Fills the body of a table. The ranking changes with every response, so a link that has the focus
 * keeps it when its keyspace moves to another row.
 * @param {Element} body
 * @param {Keyspace[]} keyspaces
 * @param {Column[]} columns
 */
function setKeyspaceRows(body, keyspaces, columns) {
  const focused = body.querySelector(":focus")?.textContent;
  setChildren(body, keyspaces.map(keyspace => html("tr", {}, columns.map(column => {
    const element = column.render(keyspace);
    element.classList.toggle("wide", Boolean(column.isWide));
    return element;
  }))));
  findKeyspaceLink(body, focused)?.focus({preventScroll: true});
}

/** @type {(body: Element, name: string|undefined) => HTMLElement|undefined} */
const findKeyspaceLink = (body, name) => [...body.querySelectorAll("a")].find(({textContent}) => textContent === name);
