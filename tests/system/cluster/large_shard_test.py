"""Tests that the move of a large shard resumes after link outages, and that `compact --all` uses
all nodes and tolerates moves.

The long test moves a shard of NK_SHARD_MIB mebibytes, 5120 by default, and needs about five times
that much disk space. It also prints the rates of a backup and of a node replacement."""

import contextlib
import json
import os
import pathlib
import subprocess
import threading
import time
import unittest

from support import harness, keys, network, norikvctl
from support.cluster import Cluster

MIB = 1 << 20
TIB = 1 << 40
VALUE_BYTES = 64 << 10
SHARD_BYTES = int(os.environ.get("NK_SHARD_MIB", 5120 if harness.LONG else 32)) * MIB
OUTAGES = int(os.environ.get("NK_OUTAGES", 5 if harness.LONG else 1))
OUTAGE_S = 20

# The time limit of a step that processes the whole shard.
TIMEOUT_S = int(harness.TIMEOUT_S) + 2 * OUTAGES * OUTAGE_S + SHARD_BYTES // MIB


def received_bytes(node):
    """Returns the number of bytes that the network interface of the node's machine has received."""
    for line in pathlib.Path(f"/proc/{node.process.pid}/net/dev").read_text("ascii").splitlines():
        name, _, counters = line.partition(":")
        if name.strip() == "eth0":
            return int(counters.split()[0])
    raise AssertionError(f"{node.node_id} has no eth0")


def print_rate(activity, seconds):
    rate = SHARD_BYTES / seconds
    print(f"{activity}: {SHARD_BYTES // MIB} MiB in {seconds:.1f} s, {rate / MIB:.1f} MiB/s, "
          f"{TIB / rate / 3600:.1f} hours per TiB", flush=True)


class LargeShard(unittest.TestCase):
    def setUp(self):
        settings = {"backup__target": harness.make_directory(f"{self._testMethodName}-backups")}

        # The nodes share a disk, so each node would count the others' data toward its watermark.
        settings["disk__high_watermark_percent"] = 100

        # A small shard would be replayed from the log, or copied before it can be interrupted.
        if SHARD_BYTES < 1024 * MIB:
            settings["raft__segment_bytes"] = 4 * MIB
            settings["raft__retained_log_bytes"] = SHARD_BYTES // 4
            settings["raft__snapshot_rate_limit_bytes_per_s"] = SHARD_BYTES // (4 + 2 * OUTAGES)
        self.cluster = Cluster(self, *keys.settings(**settings), size=4, shards=1,
                               network=network.Network(self))
        self.nodes = {node.node_id: node for node in self.cluster.bootstrap()}

        # Rebalancing must not compete with the moves of the test.
        self.cluster.json("placement", "pause")
        self.key_count = SHARD_BYTES // VALUE_BYTES
        harness.concurrently(self.put, range(self.key_count), 8)
        self.find_leader()
        self.run_ctl("compact", "--all")

    def find_leader(self):
        name = harness.wait_for(lambda: self.cluster.leaders().get(0), "a leader")
        self.leader = self.nodes[name]

    def put(self, number, via=None):
        node = via or self.cluster.nodes[0]
        value = os.urandom(VALUE_BYTES)
        harness.wait_for(lambda: node.request("PUT", f"bulk{number}", value)[0] == 200, "a write")

    def start_ctl(self, *words):
        return norikvctl.start(self, self.leader.endpoint, *words, "--timeout", f"{TIMEOUT_S}s",
                               stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def expect_success(self, process):
        output, _ = process.communicate(timeout=TIMEOUT_S)
        self.assertEqual(process.returncode, 0, output)

    def run_ctl(self, *words):
        self.expect_success(self.start_ctl(*words))

    @contextlib.contextmanager
    def writes(self):
        """Overwrites random keys through the leader's node, at about 0.01% of the shard per second.
        Every write is accompanied by a small one that the test verifies later."""
        stopping = threading.Event()
        failures = []

        def write():
            try:
                while not stopping.wait(min(10_000 / self.key_count, 5)):
                    self.put(int.from_bytes(os.urandom(4), "big") % self.key_count, self.leader)
                    self.cluster.create(0, via=[self.leader])
            except Exception as failure:
                failures.append(failure)
        thread = threading.Thread(target=write, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join()
        self.assertEqual(failures, [])

    def move(self, outages):
        """Moves a follower's replica to the node that has none. Cuts that node off at equal
        intervals of the copy, and returns the number of bytes that the node has received."""
        self.find_leader()
        replicas = self.cluster.replicas(via=self.leader)[0]
        source = next(name for name in replicas if name != self.leader.node_id)
        target, = (node for name, node in self.nodes.items() if name not in replicas)
        others = [node for node in self.nodes.values() if node is not target]
        harness.wait_for(lambda: not list(target.data_dir.glob("lsm/shard-0/*.sst")) and
                         not list(target.data_dir.glob("fetched/0-*")),
                         "the target to delete its earlier replica")
        installed = target.metric("shardhost_snapshots_installed_total")
        start_bytes, started = received_bytes(target), time.monotonic()
        with self.writes():
            moving = self.start_ctl("move", "0", source, target.node_id)
            for number in range(1, outages + 1):
                due_bytes = start_bytes + SHARD_BYTES * number // (outages + 1)
                harness.wait_for(lambda due=due_bytes: received_bytes(target) >= due,
                                 "the copy to progress", TIMEOUT_S)
                network.cut(target, *others)
                time.sleep(OUTAGE_S)
                if moving.poll() is not None:
                    self.fail(f"the move ended during outage {number}: {moving.stdout.read()}")
                network.heal(target, *others)
            self.expect_success(moving)
        total_bytes = received_bytes(target) - start_bytes
        installed = target.metric("shardhost_snapshots_installed_total") - installed
        print(f"move with {outages} outages: received {total_bytes / MIB:.1f} MiB and "
              f"{installed:.0f} snapshots in {time.monotonic() - started:.1f} s", flush=True)
        self.assertGreater(installed, 0)
        self.cluster.wait_replicas_on(target, *(self.nodes[name] for name in replicas
                                                if name != source))
        self.cluster.wait_healthy()
        return total_bytes

    def measure_backup_and_replacement(self):
        started = time.monotonic()
        self.run_ctl("backup", "create")
        print_rate("backup", time.monotonic() - started)

        # Without the spare node, the replica is re-created on the node that has lost it.
        self.cluster.json("placement", "resume")
        replicas = self.cluster.replicas()[0]
        spare, = (node for name, node in self.nodes.items() if name not in replicas)
        self.run_ctl("decommission", spare.node_id)
        self.cluster.nodes.remove(spare)
        replaced = next(node for node in self.cluster.nodes if node is not self.leader)
        self.cluster.wipe(replaced)
        started = time.monotonic()
        replaced.start(wait=False)

        def has_caught_up():
            replaced.assert_running()
            return list(replaced.data_dir.glob("lsm/shard-0/*.sst")) and self.cluster.ctl(
                "ok-to-stop", self.leader.node_id, via=self.leader).returncode == 0
        harness.wait_for(has_caught_up, "the replacement to catch up", TIMEOUT_S)
        print_rate("node replacement", time.monotonic() - started)

    def test_move_resumes_after_link_outages(self):
        uninterrupted_bytes = self.move(outages=0) if harness.LONG else SHARD_BYTES
        ratio = self.move(OUTAGES) / uninterrupted_bytes
        print(f"the outages multiplied the transferred data by {ratio:.3f}", flush=True)
        self.assertLessEqual(ratio, 1.3)
        self.cluster.expect_acknowledged_writes()
        if harness.LONG:
            self.measure_backup_and_replacement()


class CompactAll(unittest.TestCase):
    def test_explains_a_failure_while_a_node_is_down(self):
        cluster = Cluster(self, *keys.settings(), shards=1)
        nodes = cluster.bootstrap()
        cluster.write_every_shard()
        nodes[2].kill()
        result = cluster.ctl("compact", "--all")
        self.assertEqual(result.returncode, 1, result.stderr)
        self.assertIn("whether a node is down", result.stderr)

    def test_skips_only_the_shards_of_a_node_that_is_down(self):
        cluster = Cluster(self, size=4, shards=8)
        first, *_, last = cluster.bootstrap()
        cluster.json("placement", "pause")
        cluster.write_every_shard()
        replicas = cluster.replicas()
        skipped = [shard for shard in range(8) if last.node_id in replicas[shard]]
        self.assertLess(len(skipped), 8)
        compactions = [f"shard {shard} was compacted on all replicas"
                       for shard in range(8) if shard not in skipped]

        # The node is not yet reported as down when the first command starts.
        last.kill()
        for command, results in (("compact", compactions),
                                 ("flush", [self.flush_message(skipped)])):
            result = first.ctl(command, "--all")
            self.wait_until_a_node_is_down(first)
            self.assertEqual(result.returncode, 1, result.stderr)
            self.assertIn(f"skipped {len(skipped)} of 8 shards", result.stderr)
            self.assertCountEqual(result.stdout.splitlines(), results + [
                f"shard {shard} was skipped, because {last.node_id} is down" for shard in skipped])

    def test_skips_the_shards_whose_replicas_are_unknown_after_a_restart(self):
        cluster = Cluster(self, *keys.settings(cluster__replication_factor=1), size=4, shards=8)
        *others, last = cluster.bootstrap()
        cluster.json("placement", "pause")
        cluster.write_every_shard()
        lost = [shard for shard, nodes in cluster.replicas().items() if last.node_id in nodes]
        for node in cluster.nodes:
            node.kill()
        cluster.start(*others)
        self.wait_until_a_node_is_down(others[0])
        harness.wait_for(lambda: sum(map(bool, cluster.leaders(via=others[0]).values()))
                         == 8 - len(lost), "the other shards to have leaders")
        lines = [*map(json.loads, others[0].ctl("flush", "--all", "--json").stdout.splitlines())]
        self.assertCountEqual([line for line in lines if line["state"] == "skipped"],
                              [{"shard": shard, "state": "skipped"} for shard in lost])
        self.assertEqual([line["message"] for line in lines if line["state"] == "done"],
                         [self.flush_message(lost)])

    @staticmethod
    def flush_message(skipped):
        """Returns the result of the operation that flushes the shards that were not skipped."""
        shards = [str(shard) for shard in range(8) if shard not in skipped]
        noun, verb = ("shard", "was") if len(shards) == 1 else ("shards", "were")
        return f"{noun} {', '.join(shards)} {verb} flushed on all replicas"

    def wait_until_a_node_is_down(self, via):
        harness.wait_for(lambda: via.ctl("nodes").stdout.split().count("down") == 1,
                         "one node to be reported as down")

    def test_compacts_shards_on_different_nodes_concurrently(self):
        cluster = Cluster(self, *keys.settings(cluster__replication_factor=1), shards=9)
        nodes = cluster.bootstrap()
        cluster.write_every_shard()
        replicas = cluster.replicas()
        result = cluster.ctl("compact", "--all", "--json")
        self.assertEqual(result.returncode, 0, result.stderr)
        operations = [json.loads(line) for line in result.stdout.splitlines()]
        self.assertEqual({operation["state"] for operation in operations}, {"done"})
        self.assertEqual(len(operations),
                         max(list(replicas.values()).count([node.node_id]) for node in nodes))
        for node in nodes:
            for shard in (shard for shard in replicas if replicas[shard] == [node.node_id]):
                self.assertTrue(list(node.data_dir.glob(f"lsm/shard-{shard}/*.sst")), shard)

    def start_two_nodes(self, **settings):
        """Returns a cluster with one replica of one shard, its node, and the other node."""
        cluster = Cluster(self, *keys.settings(cluster__replication_factor=1, **settings),
                          size=2, shards=1)
        nodes = cluster.bootstrap()
        cluster.json("placement", "pause")
        cluster.write_every_shard()
        return cluster, *(nodes if cluster.replicas()[0] == [nodes[0].node_id] else nodes[::-1])

    def start_move(self, source, target):
        return norikvctl.start(self, source.endpoint, "move", "0", source.node_id, target.node_id,
                               stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def test_does_not_wait_for_a_copy(self):
        cluster, source, target = self.start_two_nodes(
            raft__segment_bytes=4 * MIB, raft__retained_log_bytes=8 * MIB,
            raft__snapshot_rate_limit_bytes_per_s=64 << 10)
        for number in range(32):
            self.assertEqual(source.request("PUT", f"bulk{number}", os.urandom(MIB))[0], 200)
        cluster.json("flush", "0")
        moving = self.start_move(source, target)
        harness.wait_for(lambda: all(f"{target.node_id} is receiving" in
                                     cluster.ctl("status", via=node).stdout
                                     for node in cluster.nodes), "the copy to start")
        cluster.json("compact", "--all")
        self.assertIsNone(moving.poll())

    def test_tolerates_the_removal_of_a_replica(self):
        cluster, source, target = self.start_two_nodes()
        for _ in range(6):
            moving = self.start_move(source, target)
            while moving.poll() is None:
                cluster.put("key", "value")
                cluster.json("compact", "--all")
            self.assertEqual(moving.returncode, 0)
            source, target = target, source


if __name__ == "__main__":
    network.main()
