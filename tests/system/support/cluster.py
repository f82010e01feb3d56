"""The cluster fixture of the system tests.

    cluster = Cluster(self, size=3)
    first, *others = cluster.bootstrap()
    cluster.put("key", "value")
    cluster.stop(first)
    cluster.expect_acknowledged_writes()

By default, the nodes listen on the loopback interface, which requires no privileges. To inject
network faults, pass `network=network.Network(self)`. To require TLS and tokens, pass
`credentials=keys.Keys()`. The methods are the same in every configuration.

stop() and wipe() follow the manual: they act as soon as `norikvctl ok-to-stop` allows it, without
any other checks. To simulate a failure instead, use the methods of the node, such as kill()."""

import collections
import contextlib
import itertools
import json
import os
import random
import shutil
import threading
import time

from support import clients, harness, keys, sharding

_cluster_numbers = itertools.count()


class Cluster:
    """A set of nodes, and a client and an operator for them.

    In methods that have the parameter `via`, it selects the node that receives the request. The
    HTTP data methods take a list of nodes, and use all running nodes by default."""

    def __init__(self, case, *flags, size=3, shards=8, network=None, credentials=None,
                 node_class=harness.Node):
        """Creates `size` nodes, named n0, n1 and so on, that have each other as seeds. Does not
        start them, so that a test can first change their flags, disks or links.

        The nodes are killed when the test `case` ends. To share a cluster between test cases, pass
        the class in setUpClass. `flags` are passed to every node. With `credentials`, the client
        and the operator act as root. `node_class` applies only on the loopback interface."""
        self.shards = shards
        self.network = network
        self.credentials = credentials
        self.flags = ("--total-shards", str(shards), *flags)
        self._ctl_flags, self._headers = (), {}
        if credentials:
            self.flags += credentials.secure_flags
            self._ctl_flags = ("--ca-file", credentials.ca, "--token-file", credentials.root_file)
            self._headers = keys.bearer(credentials.root)

        # The index in running() of the node that the operator uses unless `via` is given.
        self.default_via = 0
        # The last acknowledged value of each key that the HTTP data methods have written.
        self.acknowledged = {}
        self._key_numbers = itertools.count()
        self._clients = {}
        self._node_class = node_class
        # Unlike `nodes`, this list includes the nodes that have been removed.
        self._created = []

        is_shared = isinstance(case, type)
        name = case.__name__ if is_shared else case.id().rsplit(".", 1)[-1]
        self._name = f"{name}-{next(_cluster_numbers)}"
        (case.addClassCleanup if is_shared else case.addCleanup)(self.kill)

        self.nodes = [self._create_node() for _ in range(size)]
        self._seeds = list(self.nodes)
        for node in self.nodes:
            node.flags = (*(self.seed_flags() if size > 1 else ()), *self.flags)

    # ---- Nodes ----

    def _create_node(self):
        if self.network:
            node = self.network.add_node(self.network.unused_number())
        else:
            node_id = f"n{len(self._created)}"
            node = self._node_class(harness.make_directory(f"{self._name}-{node_id}"),
                                    keep_ports=True)
            node.node_id = node_id
        self._created.append(node)
        return node

    def seed_flags(self, seeds=None):
        """Returns the flags that select these nodes, or by default the initial nodes, as seeds."""
        return ("--seed-nodes", harness.addresses_of(seeds or self._seeds))

    def add_node(self, *flags, seeds=None):
        """Returns a new node, which joins the cluster when it is started."""
        node = self._create_node()
        node.flags = (*self.seed_flags(seeds), *self.flags, *flags)
        self.nodes.append(node)
        return node

    def start(self, *nodes):
        """Starts the given nodes or, by default, all nodes that are not running. Returns the
        cluster once they are ready."""
        harness.start_all(*(nodes or [node for node in self.nodes if node.process is None]))
        return self

    def bootstrap(self, prepare=lambda node: None):
        """Calls `prepare` with each node, starts the cluster, and returns its nodes once it is
        healthy."""
        for node in self.nodes:
            prepare(node)
        self.start().wait_healthy()
        return list(self.nodes)

    def restore_redundancy(self):
        """Starts any nodes that are not running, and then waits until any one node may fail."""
        if self.running() != self.nodes:
            self.start()
            for node in self.nodes:
                node.wait_ready()
                self.wait_ok_to_stop(node, via=node)

    def running(self):
        return [node for node in self.nodes if node.process is not None]

    def addresses(self):
        """Returns the gRPC addresses of the running nodes."""
        return [node.endpoint for node in self.running()]

    def stop(self, *nodes):
        """Shuts the nodes down gracefully as soon as ok-to-stop allows it."""
        self.wait_ok_to_stop(*nodes)
        for node in nodes:
            status = node.stop()
            assert status == 0, f"{node.node_id} exited with status {status}:\n{node.log_tail()}"

    def wipe(self, node):
        """Kills the node and deletes its data as soon as ok-to-stop allows it."""
        self.wait_ok_to_stop(node)
        node.kill()
        shutil.rmtree(node.data_dir)

    def remove(self, node):
        """Removes a node that is not running from the cluster."""
        self.wait_for_success("remove", node.node_id)
        self.nodes.remove(node)

    def kill(self):
        """Kills all nodes, and closes the clients that client() has returned."""
        while self._clients:
            self._clients.popitem()[1].close()
        for node in self._created:
            node.kill()

    def destroy(self):
        """Kills all nodes and deletes their data."""
        self.kill()
        for node in self._created:
            shutil.rmtree(node.data_dir, ignore_errors=True)

    # ---- norikvctl ----

    def _gateway(self, via):
        return via or self.running()[self.default_via]

    def ctl(self, *words, via=None):
        """Runs norikvctl. Returns the CompletedProcess, with the output as text."""
        return harness.ctl(self._gateway(via).endpoint, *self._ctl_flags, *words)

    def json(self, *words, code=0, via=None):
        """Runs norikvctl with --json, and returns the parsed output, or {} if there is no output.
        Checks that the exit status is `code`, unless `code` is None."""
        result = self.ctl(*words, "--json", via=via)
        assert code in (None, result.returncode), result
        return json.loads(result.stdout or "{}")

    def wait_for_success(self, *words, via=None):
        """Like json(), but repeats the command until it succeeds."""
        result = None

        def succeeds():
            nonlocal result
            result = self.ctl(*words, "--json", via=via)
            return result.returncode == 0
        try:
            harness.wait_for(succeeds, f"norikvctl {words[0]}")
        except harness.WaitTimeout as timeout:
            raise harness.WaitTimeout(f"{timeout}: {result}") from None
        return json.loads(result.stdout or "{}")

    def back_up(self):
        """Creates a backup and returns its ID."""
        return self.json("backup", "create")["backup_id"]

    def backups(self):
        """Returns the entries of `norikvctl backup list` by ID."""
        return {backup["id"]: backup for backup in self.json("backup", "list")["backups"]}

    # ---- Health ----

    def shards_at_risk(self, node):
        """Runs ok-to-stop once for the node, and returns the shards that would be at risk if it
        stopped. The system shard is represented by the number `self.shards`."""
        result = self.ctl("ok-to-stop", node.node_id, "--json", via=node)
        assert result.returncode in (0, 1), result
        shards = set()
        for group in json.loads(result.stdout)["at_risk"]:
            shards.update(group["shards"], [self.shards] if group["system_shard"] else [])
        assert result.returncode == (1 if shards else 0), result
        return shards

    def wait_ok_to_stop(self, *nodes, via=None):
        self.wait_for_success("ok-to-stop", *(node.node_id for node in nodes), via=via)

    def wait_healthy(self):
        """Waits until every running node is ready and reports a healthy cluster."""
        for node in self.running():
            node.wait_ready()
            self.wait_for_success("status", via=node)

    def wait_too_few_nodes(self):
        """Waits until every running node reports no problem except that the cluster has fewer
        nodes than its shards had replicas."""
        for node in self.running():
            node.wait_ready()
            harness.wait_for(lambda node=node: self.json("status", code=None, via=node).get(
                "reason") == "too-few-nodes", f"{node.node_id} to report too few nodes")

    def expect_not_healthy(self, via=None):
        """Waits until both /health and `norikvctl status` report a problem."""
        node = self._gateway(via)
        harness.wait_for(
            lambda: node.page("gateway", "/health", self._headers)["status"] != "healthy" and
            self.ctl("status", "--json", via=node).returncode == 1,
            f"{node.node_id} to report that the cluster is not healthy")

    # ---- The cluster view ----

    def _view(self, via):
        def read():
            page = self._gateway(via).page("gateway", "/meta/cluster", self._headers)
            return "shards" in page and page
        return harness.wait_for(read, "the cluster view")["shards"]

    def replicas(self, via=None):
        """Returns the sorted node IDs of each shard's replicas."""
        return {shard["id"]: sorted(replica["node_id"] for replica in shard["replicas"])
                for shard in self._view(via)}

    def leaders(self, via=None):
        """Returns the node ID of the leader of each shard that has one."""
        return {shard["id"]: replica["node_id"] for shard in self._view(via)
                for replica in shard["replicas"] if replica["leader"]}

    def wait_replicas_on(self, *nodes):
        """Waits until every shard has a replica on each of these nodes, and on no other."""
        expected = dict.fromkeys(range(self.shards), sorted(node.node_id for node in nodes))
        harness.wait_for(lambda: self.replicas() == expected, f"replicas on {expected[0]}")

    def wait_leaders_balanced(self):
        """Waits until each node leads its even share of the shards, within 10% or one shard."""
        share = self.shards / len(self.nodes)

        def leader_counts():
            return collections.Counter(self.leaders().values())

        def balanced():
            counts = leader_counts()
            return counts.total() == self.shards and all(
                abs(counts[node.node_id] - share) <= max(share / 10, 1) for node in self.nodes)
        try:
            harness.wait_for(balanced, "leaders to be balanced")
        except harness.WaitTimeout as timeout:
            raise harness.WaitTimeout(f"{timeout}: {leader_counts()}") from None

    # ---- Data over gRPC ----

    def client(self):
        """Returns a clients.StubClient for a random running node. The cluster owns the client."""
        address = random.choice(self.addresses())
        if address not in self._clients:
            connect = self.credentials.root_channel if self.credentials else clients.channel
            self._clients[address] = clients.StubClient(connect(address))
        return self._clients[address]

    def call(self, method, **fields):
        """Calls a method of client(), such as "put", and returns the response. Retries after
        transient errors."""
        return clients.retry(lambda: getattr(self.client(), method)(**fields))

    def admin(self, method, **fields):
        """Calls a method of the Admin service once, and returns the response."""
        client = self.client()
        return client.method("Admin", method)(client.request("Admin", method, fields), timeout=60)

    def fill(self, values):
        """Writes a mapping of keys to values."""
        harness.concurrently(lambda key: self.call("put", key=key, value=values[key]), values, 8)

    def mismatched_keys(self, values):
        """Returns the keys whose values differ from the mapping. A missing key reads as empty."""
        same = harness.concurrently(lambda key: self.call("get", key=key).value == values[key],
                                    values, 8)
        return [key for key, is_same in zip(values, same) if not is_same]

    # ---- Data over HTTP, recorded in `acknowledged` ----

    def _try_put(self, node, key, value, headers):
        status, body = node.request("PUT", key, value, {**self._headers, **headers})
        if status == 200:
            self.acknowledged[key] = value.encode() if isinstance(value, str) else value
        return status, body

    def _retry_write(self, attempt, via, description):
        def is_acknowledged():
            status, body = attempt(random.choice(via or self.running()))
            assert status in (200, *harness.RETRYABLE_STATUSES), (status, body)
            return status == 200
        harness.wait_for(is_acknowledged, description)

    def put(self, key, value, via=None):
        """Writes a key, retrying as a client would."""
        headers = {"Idempotency-Key": os.urandom(8).hex()}
        self._retry_write(lambda node: self._try_put(node, key, value, headers), via,
                          f"a put of {key}")

    def new_key(self, shard):
        """Returns a key of the shard that has never been used."""
        while True:
            key = f"key{next(self._key_numbers)}"
            if sharding.shard_of(key.encode(), self.shards) == shard:
                return key

    def try_create(self, node, key, value):
        """Makes one attempt to create a key, and returns the status and the body. The request fails
        with 412 if the cluster applies it twice."""
        return self._try_put(node, key, value, {"Idempotency-Key": key, "If-None-Match": "*"})

    def create(self, shard, value=None, via=None):
        """Creates a new key in a shard, retrying as a client would. Returns the key."""
        key = self.new_key(shard)
        value = value or f"value of {key}".encode()
        self._retry_write(lambda node: self.try_create(node, key, value), via,
                          f"a write to shard {shard}")
        return key

    def write_every_shard(self, value=None, via=None):
        for shard in range(self.shards):
            self.create(shard, value, via)

    def expect_acknowledged_writes(self, via=None):
        """Reads every acknowledged key, sending the requests round-robin to the given nodes or, by
        default, to all running nodes."""
        for (key, value), node in zip(list(self.acknowledged.items()),
                                      itertools.cycle(via or self.running())):
            found = node.value_of(key, self._headers)
            assert found == value, f"{key} through {node.node_id}: {found[:200]} != {value[:200]}"

    @contextlib.contextmanager
    def load(self, shards=None, writers=3, interval_s=0.03, via=None):
        """Creates keys in the given shards, or in all shards by default, until the `with` block
        exits. The test fails if a write is rejected with a non-retryable error or is never
        acknowledged."""
        stopping = threading.Event()
        failures = []
        durations_s = []

        def write():
            try:
                while not stopping.wait(interval_s):
                    started = time.monotonic()
                    self.create(random.choice(shards or range(self.shards)), via=via)
                    durations_s.append(time.monotonic() - started)
            except Exception as failure:
                failures.append(failure)
        threads = [threading.Thread(target=write, daemon=True) for _ in range(writers)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stopping.set()
        for thread in threads:
            thread.join()
        assert not failures, failures
        print(f"{len(durations_s)} writes were acknowledged; with retries, the slowest took "
              f"{max(durations_s):.2f} s", flush=True)
