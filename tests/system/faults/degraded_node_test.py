"""Tests three nodes under load while one node is degraded by a full, slow or hung disk, a paused
process, or the loss of a third of its packets. The node must give up leadership of its shards for
the duration of the fault, and clients must be affected only briefly. A fault that affects all nodes
equally must move no leaders.

Request latencies and election counts are printed. Only the long run checks the latencies, because
that requires an idle machine."""

import contextlib
import json
import os
import random
import signal
import subprocess
import threading
import time
import unittest

from support import harness, namespaces, network
from support.cluster import Cluster
from support.slow_disk import HANG, SlowDisk

FAULT_SECONDS = 30 if harness.LONG else 8
# The time allowed for the degraded node to transfer leadership of all its shards. Only the long
# run enforces it, because it depends on the load of the machine and on which packets are lost.
TRANSFER_SECONDS = 5
SHARDS = 6
FLAGS = ("--set", "limits.request_timeout_ms=15000")

# A classic BPF program that drops a packet (TC_ACT_SHOT) with a probability of one third.
DROP_ONE_THIRD = "4,32 0 0 4294963256,53 0 1 2863311531,6 0 0 2,6 0 0 0"


class Load:
    """Sends puts to the gateways of the given nodes, sequentially within each thread."""

    def __init__(self, nodes):
        # Each result is a tuple of completion time, latency in seconds and status.
        self.results = []
        self.running = True
        self.threads = [threading.Thread(target=self.run, args=(node, i))
                        for i in range(2) for node in nodes]
        for thread in self.threads:
            thread.start()

    def run(self, node, seed):
        rng = random.Random(seed)
        while self.running:
            started = time.monotonic()
            try:
                status = node.http("gateway", "PUT", f"/kv/k{rng.randrange(100)}", b"value",
                                   {"Idempotency-Key": f"{node.node_id}-{seed}-{started}"}).status
            except OSError as error:
                status = str(error)
            finished = time.monotonic()
            self.results.append((finished, finished - started, status))

    def finish(self):
        self.running = False
        for thread in self.threads:
            thread.join()

    def p99(self, first, last):
        """Returns the p99 latency in milliseconds of the requests started in [first, last)."""
        latencies = sorted(seconds for finished, seconds, _ in self.results
                           if first <= finished - seconds < last)
        return 1000 * latencies[int(len(latencies) * 0.99)]

    def failures(self):
        return [status for _, _, status in self.results if status != 200]


def leader_count(nodes, node):
    """Returns the number of shards that `node` leads, according to another node."""
    other = nodes[0] if node is not nodes[0] else nodes[1]
    view = json.loads(other.http("gateway", "GET", "/meta/cluster").body)
    return sum(replica["node_id"] == node.node_id and replica.get("leader", False)
               for shard in view["shards"] for replica in shard["replicas"])


class DegradedNode(unittest.TestCase):
    def setUp(self):
        self.disks = {}
        self.cluster = Cluster(self, *FLAGS, shards=SHARDS, network=network.Network(self))
        self.nodes = self.cluster.bootstrap(self.prepare)
        for i in range(100):
            self.assertEqual(self.nodes[0].http("gateway", "PUT", f"/kv/k{i}", b"").status, 200)
        harness.wait_for(lambda: all(leader_count(self.nodes, node) > 0 for node in self.nodes),
                         "every node to lead a shard")

    def prepare(self, node):
        self.disks[node] = SlowDisk(node)

    @contextlib.contextmanager
    def packet_loss(self, node):
        """Drops a third of the node's packets in each direction."""
        network.tc("qdisc", "add", "dev", node.machine.veth, "clsact")
        for direction in ("ingress", "egress"):
            network.tc("filter", "add", "dev", node.machine.veth, direction, "bpf", "da",
                       "bytecode", DROP_ONE_THIRD)
        try:
            yield
        finally:
            network.tc("qdisc", "delete", "dev", node.machine.veth, "clsact")

    def run_with_fault(self, degraded, fault, clients, cooldown_s=1):
        """Injects the fault under load and checks that no request fails. The degraded node must not
        lead any shard until `cooldown_s` seconds after the fault has cleared."""
        load = Load(clients)
        try:
            time.sleep(TRANSFER_SECONDS)
            led, elected = degraded.metric("raft_leader"), harness.elections(self.nodes)
            started = time.monotonic()
            with fault:
                time.sleep(TRANSFER_SECONDS)
                if not harness.LONG:
                    harness.wait_for(lambda: leader_count(self.nodes, degraded) == 0,
                                     "the degraded node to transfer its shards")
                transferred = time.monotonic()
                seen = self.watch(degraded, FAULT_SECONDS)
            finished = time.monotonic()
            seen |= self.watch(degraded, cooldown_s)
        finally:
            load.finish()
        print(f"{self.id().rsplit('.', 1)[-1]}: p99 {load.p99(0, started):.0f} ms before, "
              f"{load.p99(started, transferred):.0f} in the first {TRANSFER_SECONDS} s, "
              f"{load.p99(transferred, finished):.0f} after that; the node led {led} shards, "
              f"{harness.elections(self.nodes) - elected} elections", flush=True)
        self.assertEqual(load.failures(), [])
        self.assertEqual(seen, {0}, "the degraded node still leads shards")
        if harness.LONG:
            self.assertLessEqual(load.p99(transferred, finished), 3 * load.p99(0, started))

    def watch(self, degraded, seconds):
        seen = set()
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            seen.add(leader_count(self.nodes, degraded))
            time.sleep(0.3)
        return seen

    def test_tolerates_a_slow_disk(self):
        degraded = self.nodes[1]
        self.run_with_fault(degraded, self.disks[degraded].delayed(1000000), self.nodes)

    def test_equally_slow_disks_move_no_leaders(self):
        """Each delay lasts longer than a node needs to report a slow disk and to transfer its
        leaders."""
        self.cluster.wait_leaders_balanced()
        leaders, elections = self.cluster.leaders(), harness.elections(self.nodes)
        load = Load(self.nodes)
        try:
            for delay_us in (50_000, 200_000):
                for disk in self.disks.values():
                    disk.set(delay_us)
                time.sleep(FAULT_SECONDS)
        finally:
            load.finish()
        self.assertEqual(load.failures(), [])
        self.assertGreaterEqual(max(seconds for _, seconds, _ in load.results), 0.2)
        self.assertEqual((self.cluster.leaders(), harness.elections(self.nodes)),
                         (leaders, elections))

    def test_graceful_shutdown_succeeds_if_the_log_is_never_idle(self):
        """The other nodes commit new entries during each log write of the stopping node."""
        stopping = self.nodes[1]
        load = Load([node for node in self.nodes if node is not stopping])
        try:
            with self.disks[stopping].delayed(50_000):
                self.cluster.stop(stopping)
        finally:
            load.finish()
        self.assertEqual(load.failures(), [])

    def test_tolerates_a_hung_disk(self):
        degraded = self.nodes[1]

        def is_reported():
            status = self.nodes[0].ctl("status").stdout
            return "disk stalled" in status and "risk    if a node fails now" in status

        @contextlib.contextmanager
        def hung_disk():
            with self.disks[degraded].delayed(HANG):
                yield
                harness.wait_for(is_reported, "status to report the hung disk and the risk")
                harness.wait_for(lambda: degraded.readyz_state() == "disk-stalled",
                                 "the node to be unready")
        self.run_with_fault(degraded, hung_disk(), self.nodes)

    def test_tolerates_the_loss_of_a_third_of_all_packets(self):
        """Sends no requests to the degraded node, because the packet loss would also affect its
        clients."""
        degraded = self.nodes[1]
        self.run_with_fault(degraded, self.packet_loss(degraded),
                            [node for node in self.nodes if node is not degraded])

    def test_tolerates_a_paused_shardhost(self):
        degraded = self.nodes[1]
        self.run_with_fault(degraded, degraded.paused("shardhost"), self.nodes, cooldown_s=8)


class ShutdownOnAHungDisk(unittest.TestCase):
    """Stops a node whose Raft log has been written, while a read is blocked on the disk."""

    def setUp(self):
        self.node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1]),
                                 "--set", "cluster.total_shards=1")
        self.addCleanup(self.node.kill)
        self.disk = SlowDisk(self.node)
        self.node.start()
        self.assertEqual(self.node.request("PUT", "key", b"value")[0], 200)
        self.assertEqual(self.node.ctl("compact", "--all").returncode, 0)
        self.assertEqual(self.node.stop(), 0)
        self.node.start()
        self.disk.set(HANG)
        self.node.ctl("get", "key", "--timeout", "1s")
        harness.wait_for(lambda: self.node.log_fields("disk stalled: an I/O call has not returned"),
                         "the read to hang")

    def test_the_shardhost_abandons_its_jobs_and_exits_with_0(self):
        pid = self.node.pid("shardhost")
        os.kill(pid, signal.SIGTERM)
        harness.wait_for(lambda: harness.has_exited(pid), "the shardhost to exit")
        self.disk.set(0)
        exits = harness.wait_for(
            lambda: self.node.log_fields("child process has exited; restarting it"), "a restart")
        self.assertEqual((exits[0]["role"], exits[0]["exit_code"]), ("shardhost", 0))
        self.node.wait_ready()
        self.assertEqual(self.node.value_of("key"), b"value")

    def test_the_server_kills_blocked_processes_and_exits_with_1(self):
        self.assertEqual(self.node.stop(), 1)
        self.assertNotEqual(self.node.log_fields("killing child process"), [])
        self.disk.set(0)
        self.node.start()
        self.assertEqual(self.node.value_of("key"), b"value")


class FullDisks(unittest.TestCase):
    """Tests a cluster in which each node has its own small disk."""

    def setUp(self):
        self.cluster = Cluster(
            self, *FLAGS, "--set", "disk.reserve_bytes=24MiB", "--set", "raft.segment_bytes=8MiB",
            shards=SHARDS, network=network.Network(self))
        self.nodes = self.cluster.bootstrap(self.prepare)

    def prepare(self, node):
        namespaces.mount_tmpfs(self, node.data_dir, "128m")

    @staticmethod
    def fill(node):
        """Simulates another program that fills the disk until two thirds of the reserve remain."""
        space = os.statvfs(node.data_dir)
        (node.data_dir / "other").write_bytes(bytes(space.f_bavail * space.f_frsize - (16 << 20)))

    def call(self, method, key, node=0):
        return self.nodes[node].http("gateway", method, f"/kv/{key}",
                                     b"value" if method == "PUT" else None)

    def test_puts_need_a_quorum_with_free_space_but_deletes_do_not(self):
        for i in range(40):
            self.assertEqual(self.call("PUT", f"k{i}").status, 200)
        load = Load(self.nodes)
        try:
            self.fill(self.nodes[1])
            harness.wait_for(lambda: leader_count(self.nodes, self.nodes[1]) == 0,
                             "the leaders to move off the full node")
            time.sleep(2)
        finally:
            load.finish()
        self.assertEqual(load.failures(), [])
        for number in (2, 0):
            self.fill(self.nodes[number])
            # A leader on another node only learns of the full disk with the next heartbeat.
            harness.wait_for(
                lambda: all(self.call("PUT", f"k{i}").status == 507 for i in range(10)),
                "puts to be rejected")
            self.assertIn(b"DISK_FULL: ", self.call("PUT", "k0").body)
            for i in range(10):
                self.assertEqual(self.call("DELETE", f"k{i}").status, 200)
                self.assertEqual(self.call("PUT", f"k{i}", i % 3).status, 507)
        for number in (0, 2):
            (self.nodes[number].data_dir / "other").unlink()
        harness.wait_for(lambda: self.call("PUT", "k0").status == 200, "a put to succeed")

    def put_large(self, key):
        return self.nodes[2].http("gateway", "PUT", f"/kv/{key}", os.urandom(500000)).status

    def test_deletes_free_space_on_a_disk_filled_by_replica_data(self):
        """The smallest disk fills first, so its node stops accepting entries, including the
        deletes. The other disks are also small, because large disks take minutes to reclaim deleted
        data."""
        small = self.nodes[0]
        for node in self.nodes:
            size = "48m" if node is small else "88m"
            # The current options may name an owner that is not mapped in the user namespace.
            subprocess.run(["mount", "--options-mode", "ignore", "-o", f"remount,size={size}",
                            node.data_dir], check=True)
        keys = ["first"]
        self.assertEqual(self.put_large(keys[0]), 200)

        def is_full():
            keys.append(f"k{len(keys)}")
            self.put_large(keys[-1])
            return small.readyz_state() == "disk-full"
        harness.wait_for(is_full, "the small disk to be full")
        for key in keys[1:]:
            harness.wait_for(lambda k=key: self.call("DELETE", k, 2).status == 200, "a delete")
        harness.wait_for(lambda: small.metric("disk_free_bytes") > 24 << 20,
                         "space to be reclaimed")
        small.wait_ready()

        # A leader may have started to replace a replica on the small disk just before it recovered.
        self.cluster.wait_ok_to_stop(self.nodes[1])
        self.nodes[1].kill()
        for key in keys[:20]:
            self.assertEqual(len(small.value_of(key)) == 500000, key == keys[0])
            harness.wait_for(lambda k=key: self.call("PUT", k).status == 200, "a put")

    def test_a_corrupt_log_is_replaced_on_a_disk_that_is_more_than_half_full(self):
        """The node releases the data in lost/ to make space for the new replicas."""
        for i in range(140):
            harness.wait_for(lambda i=i: self.put_large(f"k{i}") == 200, "a put")
        node = self.nodes[0]
        node.kill()
        max(node.data_dir.glob("raft/*.log")).unlink()
        node.start(wait=False)
        lost = node.data_dir / "lost"
        harness.wait_for(lost.exists, "the data to be moved to lost/")
        harness.wait_for(lambda: not lost.exists(), "lost/ to be deleted")
        node.wait_ready()
        self.cluster.wait_ok_to_stop(self.nodes[1], via=self.nodes[1])
        self.nodes[1].kill()
        self.assertEqual(len(node.value_of("k139")), 500000)

    def test_unused_shards_serve_gets_and_deletes_when_disks_are_full(self):
        for node in self.nodes[1:]:
            self.fill(node)
        harness.wait_for(lambda: b"no free space on n" in self.call("PUT", "k0").body,
                         "the node with free space to reject puts")
        for i in range(1, 20):
            self.assertEqual(self.call("GET", f"k{i}").status, 404)
            self.assertEqual(self.call("DELETE", f"k{i}").status, 200)


if __name__ == "__main__":
    network.main()
