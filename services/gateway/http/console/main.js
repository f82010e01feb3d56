/* Shows the header, switches between the views and the users, and starts the console. */

function updateFeeds() {
  for (const feed of Object.values(feeds)) feed.startOrStop();
}

/* The state is shown only while it is current, so that a stale state cannot read as healthy. */
function showState() {
  const {current: health, error, data, updatedMs} = feeds.health;
  const state = health?.status ?? (error ? "unreachable" : "connecting");
  setChildren($("state"), state);
  $("state").className = `badge ${health?.status ?? (error ? "unhealthy" : "")}`;
  document.title = joinFacts(isKeyspacePage() && toPrintable(route.keyspace), VIEWS[route.view],
    ["healthy", "connecting"].includes(state) ? "NoriKV" : `NoriKV (${state})`);
  document.body.classList.toggle("unreachable", Boolean(error));
  setMessage("connection", error && [
    html("b", {}, "The state of the cluster is unknown"), `, because ${error.message}. `,
    data && `The gateway last responded at ${formatClock(updatedMs)}. `,
    "Check that this node is running, or open the console of another node."], "unhealthy");
  setChildren($("gateway"), data && joinFacts(`Gateway ${data.node_id}`,
    `cluster version ${data.cluster_version ?? "unknown"}${data.cluster_version_held ? " (held)" : ""}`));
}

function showUser() {
  const {error} = feeds.user;
  setChildren($("user"), currentUser()?.name ?? "Sign in");
  setMessage("authentication", error && `Failed to authenticate: ${error.message}.`, "degraded");
  if (!redirectTenant()) updateFeeds();
}

/* Opens the page of a tenant's keyspace in place of the start page and the list of keyspaces.
 * Returns whether the route has changed. */
function redirectTenant() {
  if (!isTenant() || isOperator() || (location.hash && !isKeyspaceList())) return false;
  redirect(keyspacesUrl({keyspace: currentUser().keyspace.name}));
  return true;
}

function showRoute() {
  const before = route;
  route = parseRoute();
  if (redirectTenant()) return;
  for (const view of Object.keys(VIEWS)) {
    $(view).hidden = view !== route.view;
    $(`${view}-tab`).setAttribute("aria-current", view === route.view && "page");
  }
  setMessage("write-status", "");
  showState();
  showKeys();
  showKeyspaceList();
  showKeyspacePage();
  drawShardMap();
  updateFeeds();

  if (route.view === "keyspaces" && before.view !== "keys" && route.keyspace !== before.keyspace) {
    moveKeyspaceFocus(before.keyspace);
  }

  // Move the focus to a key that has been opened, and back to the list when the key is closed.
  if (route.view !== "keys" || before.view !== "keys") return;
  if (route.key && route.key !== before.key) {
    $("key-detail").focus();
  } else if (!document.activeElement.checkVisibility() || document.activeElement === document.body) {
    const links = [...$("entries").querySelectorAll("a")];
    (links.find(({hash}) => hash === keysUrl(before)) ?? $("key-list")).focus({preventScroll: true});
  }
}

function switchUser(event) {
  event.preventDefault();
  token = $("token").value.trim();
  $("token").value = "";
  $("sign-in").close();
  for (const feed of [feeds.user, feeds.hotKeys, feeds.usage]) feed.reset();
}

function start() {
  subscribe([feeds.health], showState);
  subscribe([feeds.user], showUser);
  $("user").addEventListener("click", () => $("sign-in").showModal());
  $("sign-in").addEventListener("submit", switchUser);
  for (const button of document.querySelectorAll("dialog .cancel")) {
    button.addEventListener("click", () => button.closest("dialog").close());
  }
  addEventListener("hashchange", showRoute);
  document.addEventListener("visibilitychange", updateFeeds);
  showRoute();
}

// Links would inherit a token from a URL that contains user:TOKEN@. The browser has cached these
// credentials, so the console can reload without them.
const {username, password} = new URL(document.URL);
if (username || password) location.replace(location.origin + location.pathname + location.hash);
else start();
