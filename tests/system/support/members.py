"""A cluster fixture for tests that inspect replica placement."""

import contextlib
import itertools
import json
import subprocess
import unittest

from support import harness

KEYS = 60
SHARDS = 8


class Cluster(unittest.TestCase):
    """A cluster of COUNT nodes in which each shard has up to three replicas."""

    COUNT = 3
    FLAGS = ()

    def setUp(self):
        self.nodes = harness.make_cluster(self._testMethodName, self.COUNT,
                                          "--total-shards", str(SHARDS), *self.FLAGS)
        self.by_id = {node.node_id: node for node in self.nodes}
        self.addCleanup(self.kill_all)
        for node in self.nodes:
            node.start(wait=False)
        for node in self.nodes:
            node.wait_ready()
        self.values = {}
        self.numbers = itertools.count()
        for i in range(KEYS):
            self.put(f"key{i}", "first")
        replicas = min(self.COUNT, 3)
        harness.wait_for(lambda: list(map(len, self.members().values())) == [replicas] * SHARDS,
                         f"all shards to have {replicas} replicas")
        if self.COUNT > replicas:
            # The tests move replicas by hand, and rebalancing would undo those moves.
            for words in (("plan", "--wait"), ("pause",)):
                harness.wait_for(lambda words=words: self.run_ctl("placement", *words)[0] == 0,
                                 f"norikvctl placement {words[0]}")

    def kill_all(self):
        for node in self.nodes:
            node.kill()

    def live_node(self):
        return next(node for node in self.nodes if node.process is not None)

    def put(self, key, value):
        number = next(self.numbers)

        def try_put():
            with contextlib.suppress(OSError):
                return self.live_node().http("gateway", "PUT", f"/kv/{key}", value,
                                             {"Idempotency-Key": f"put {number}"}).status == 200
            return False
        harness.wait_for(try_put, f"a put of {key} to succeed")
        self.values[key] = value

    def expect_values(self, node):
        for key, value in self.values.items():
            self.assertEqual(node.value_of(key), value.encode(), f"{key} from {node.node_id}")

    def view(self):
        shards = json.loads(self.live_node().http("gateway", "GET", "/meta/cluster").body)["shards"]
        return {shard["id"]: {replica["node_id"]: replica["leader"]
                              for replica in shard["replicas"]} for shard in shards}

    def members(self):
        return {shard: set(replicas) for shard, replicas in self.view().items()}

    def ctl(self, *words):
        return subprocess.Popen([harness.CTL, *words, "--addr", self.live_node().rpc_address],
                                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def run_ctl(self, *words):
        process = self.ctl(*words)
        out = process.communicate(timeout=harness.TIMEOUT_S)[0]
        return process.returncode, out

    @staticmethod
    def has_tables(node, shard):
        return (node.data_dir / "lsm" / f"shard-{shard}").exists()

    def pick_source_and_target(self, shard, leads=False):
        """Returns the IDs of two nodes. The first is a follower of the shard, or its leader if
        `leads` is set. The second has no replica of the shard."""
        replicas = harness.wait_for(
            lambda: next((each for number, each in self.view().items()
                          if number == shard and any(each.values())), None), "a leader")
        return (next(node for node, leader in replicas.items() if leader == leads),
                next(node for node in self.by_id if node not in replicas))

    def expect_placement(self):
        """Waits until each node hosts exactly the replicas that the Raft groups assign to it and
        has no table files for any other shard."""
        def converged():
            members = self.members()
            for node in self.nodes:
                health = json.loads(node.http("shardhost", "GET", "/health").body)
                hosted = {shard["id"] for shard in health["shards"]}
                assigned = {shard for shard, nodes in members.items() if node.node_id in nodes}
                tables = {int(path.name.split("-")[1])
                          for path in (node.data_dir / "lsm").glob("shard-*")} - {SHARDS}
                if hosted != assigned or not tables <= assigned:
                    return False
            return all(len(nodes) == 3 for nodes in members.values())
        harness.wait_for(converged, "each node to host exactly its assigned replicas")
