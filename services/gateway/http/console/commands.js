/* Displays norikvctl commands. A pasted command must act on the cluster that the console shows,
 * whatever the environment of the shell, so it names the cluster's ID and the address of a gateway. */

/** @type {(word: string) => string} */
const quoteForShell = word => /^[\w.,:/@+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;

/**
 * @param {string[]} words The program and its arguments, which may already include --cluster.
 * @returns {Element} The command. Until an address is known, it has an empty one, so that it fails
 *   instead of using the shell's default cluster.
 */
function renderCommand(words) {
  const {nodes = [], clusterId} = feeds.cluster.data ?? {};

  // The view lists a node that is down under the address of a running gateway.
  const {addr = ""} = nodes.find(({id}) => id === feeds.health.data?.node_id) ?? nodes[0] ?? {};
  const cluster = clusterId && !words.includes("--cluster") ? ["--cluster", clusterId] : [];
  return code([...words, ...cluster, "--addr", addr].map(quoteForShell).join(" "));
}

