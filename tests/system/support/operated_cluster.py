"""A cluster on a private network that tests operate by following the documented procedures.

The simulated operator stops or wipes a node as soon as `norikvctl ok-to-stop` allows it, without
any other checks. No acknowledged write may be lost as a result."""

import collections
import contextlib
import http.client
import itertools
import json
import random
import re
import shutil
import subprocess
import threading
import time

from support import harness, keys, network, sharding

# The HTTP statuses after which a client retries a request. 0 stands for a connection error.
RETRYABLE = (0, 429, 503, 504)


def request(node, method, key, value=None, headers=None):
    """Sends one request for a key to a node's gateway. Returns the status and the body."""
    try:
        response = node.http("gateway", method, f"/kv/{key}", value, headers)
        return response.status, response.body
    except (OSError, http.client.HTTPException, ValueError):
        return 0, b""


def page(node, role, path, headers=None):
    """Returns a JSON page of one of the node's processes, or {} if the process does not respond."""
    try:
        return json.loads(node.http(role, "GET", path, headers=headers).body)
    except (OSError, http.client.HTTPException, ValueError):
        return {}


def metric(node, name, **labels):
    """Returns the sum of the series that have the given labels, over all of a node's processes."""
    text = node.http("gateway", "GET", "/metrics").body.decode()
    return sum(float(value) for found, value in re.findall(rf"(?m)^{name}({{.*}})? (\S+)$", text)
               if all(f'{label}="{wanted}"' in found for label, wanted in labels.items()))


def read_log(node):
    """Returns the parsed lines of a running node's log, ignoring a partially written last line."""
    return [json.loads(line) for line in node.log_path.read_text("utf-8").split("\n")[:-1]]


def log_fields(node, message, skip_lines=0):
    """Returns the fields of each line in the node's log that has this message."""
    return [line["fields"] for line in read_log(node)[skip_lines:] if line["message"] == message]


class Cluster:
    """A set of nodes that share the same flags. Also records the writes that the cluster has
    acknowledged.

    If `credentials`, a keys.Keys, is given, the nodes require TLS and tokens, and the operator acts
    as root. The methods that read and write keys do not support such a cluster."""

    def __init__(self, case, *flags, shards=8, on_network=None, credentials=None):
        self.case = case
        self.network = on_network or network.Network(case)
        self.shards = shards
        self.flags = ("--total-shards", str(shards), *flags)
        self._ctl_flags, self._headers = (), None
        if credentials:
            self.flags += credentials.secure_flags
            self._ctl_flags = ("--ca-file", credentials.ca, "--token-file", credentials.root_file)
            self._headers = keys.bearer(credentials.root)
        self.last_command = None
        self.nodes = []
        self.acknowledged = {}
        self._key_numbers = itertools.count()

    # ---- Nodes ----

    def add_node(self, number, *flags, seeds=range(3)):
        """Returns a new node on the given machine. The node is not started."""
        node = self.network.add_node(number, *(network.seed_flags(seeds) if seeds else ()),
                                     *self.flags, *flags)
        self.nodes.append(node)
        return node

    @staticmethod
    def start(*nodes):
        for node in nodes:
            node.start(wait=False)
        for node in nodes:
            node.wait_ready()

    def bootstrap(self, numbers=range(3), prepare=lambda node: None):
        """Starts a new cluster on the given machines, and returns its nodes once it is healthy.
        `prepare` is called with each node before the node starts."""
        nodes = [self.add_node(number, seeds=numbers if len(numbers) > 1 else ())
                 for number in numbers]
        for node in nodes:
            prepare(node)
        self.start(*nodes)
        self.wait_healthy()
        return nodes

    def running(self):
        return [node for node in self.nodes if node.process is not None]

    def stop(self, *nodes):
        """Shuts the nodes down gracefully as soon as ok-to-stop allows it."""
        self.wait_ok_to_stop(*nodes)
        for node in nodes:
            self.case.assertEqual(node.stop(), 0, node.log_tail())

    def wipe(self, node):
        """Kills the node and deletes its data as soon as ok-to-stop allows it."""
        self.wait_ok_to_stop(node)
        node.kill()
        shutil.rmtree(node.data_dir)

    def remove(self, node, via=None):
        """Removes a node that is not running from the cluster."""
        self.wait_for_success("remove", node.node_id, via=via)
        self.nodes.remove(node)

    # ---- norikvctl ----

    def ctl(self, *words, via=None):
        """Runs norikvctl with --json. Returns the exit status and the parsed output, or {}."""
        address = f"{(via or self.running()[0]).address}:{network.RPC_PORT}"
        self.last_command = subprocess.run(
            [harness.CTL, *words, "--json", "--addr", address, *self._ctl_flags],
            capture_output=True, text=True, timeout=harness.TIMEOUT_S, check=False)
        return self.last_command.returncode, json.loads(self.last_command.stdout or "{}")

    def wait_for_success(self, *words, via=None):
        try:
            harness.wait_for(lambda: self.ctl(*words, via=via)[0] == 0, f"norikvctl {words[0]}")
        except harness.WaitTimeout as timeout:
            raise harness.WaitTimeout(f"{timeout}: {self.last_command}") from None

    def shards_at_risk(self, node):
        """Runs ok-to-stop once for the node, and returns the shards that would be at risk if it
        stopped. The system shard is represented by the number `self.shards`."""
        status, result = self.ctl("ok-to-stop", node.node_id, via=node)
        self.case.assertIn(status, (0, 1), self.last_command)
        shards = set()
        for group in result["at_risk"]:
            shards.update(group["shards"], [self.shards] if group["system_shard"] else [])
        self.case.assertEqual(status, 1 if shards else 0, self.last_command)
        return shards

    def wait_ok_to_stop(self, *nodes):
        self.wait_for_success("ok-to-stop", *(node.node_id for node in nodes))

    def wait_healthy(self):
        """Waits until every running node is ready and reports a healthy cluster."""
        for node in self.running():
            node.wait_ready()
            self.wait_for_success("status", via=node)

    def expect_not_healthy(self, via=None):
        """Waits until both /health and `norikvctl status` report a problem."""
        node = via or self.running()[0]
        harness.wait_for(lambda: page(node, "gateway", "/health")["status"] != "healthy" and
                         self.ctl("status", via=node)[0] == 1,
                         f"{node.node_id} to report that the cluster is not healthy")

    # ---- The cluster view ----

    def _view(self, via):
        return page(via or self.running()[0], "gateway", "/meta/cluster",
                    self._headers).get("shards", [])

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

    # ---- Data ----

    def new_key(self, shard):
        """Returns a key of the shard that has never been used."""
        while True:
            key = f"key{next(self._key_numbers)}"
            if sharding.shard_of(key.encode(), self.shards) == shard:
                return key

    def try_create(self, node, key, value):
        """Makes one attempt to create a key, and returns the status and the body. The request fails
        with 412 if the cluster applies it twice."""
        status, body = request(node, "PUT", key, value,
                               {"Idempotency-Key": key, "If-None-Match": "*"})
        if status == 200:
            self.acknowledged[key] = value
        return status, body

    def create(self, shard, value=None, via=None):
        """Creates a new key in a shard, retrying as a client would. Returns the key."""
        key = self.new_key(shard)

        def acknowledged():
            status, body = self.try_create(random.choice(via or self.running()), key,
                                           value or f"value of {key}".encode())
            self.case.assertIn(status, (200, *RETRYABLE), body)
            return status == 200
        harness.wait_for(acknowledged, f"a write to shard {shard}")
        return key

    def write_every_shard(self, value=None, via=None):
        for shard in range(self.shards):
            self.create(shard, value, via)

    def expect_acknowledged_writes(self, via=None):
        """Reads every acknowledged key, sending the requests round-robin to the given nodes or, by
        default, to all running nodes."""
        for (key, value), node in zip(list(self.acknowledged.items()),
                                      itertools.cycle(via or self.running())):
            self.case.assertEqual(node.value_of(key), value, f"{key} through {node.node_id}")

    @contextlib.contextmanager
    def load(self, shards=None, writers=3, interval_s=0.03):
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
                    self.create(random.choice(shards or range(self.shards)))
                    durations_s.append(time.monotonic() - started)
            except Exception as failure:  # pylint: disable=broad-except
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
        self.case.assertEqual(failures, [])
        print(f"{len(durations_s)} writes were acknowledged; with retries, the slowest took "
              f"{max(durations_s):.2f} s", flush=True)
