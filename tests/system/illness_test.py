"""Three nodes under load, and one of them falls ill: its disk is full, slow or hangs, its processes
stand still, or its network loses a third of the packets.  Leaderships leave it and do not come back
meanwhile, and clients notice it for a moment only.

    NK_ILL_SECONDS   how long it is ill (default 8; the acceptance run is 30)

How long requests took and how many elections there were is printed.  Only the acceptance run
judges it: it needs a machine that does nothing else."""

import contextlib
import json
import os
import random
import shutil
import subprocess
import threading
import time
import unittest

import harness
import network
from slow_disk import HANG, SlowDisk

ILL_SECONDS = float(os.environ.get("NK_ILL_SECONDS", "8"))
LEAVE_SECONDS = 5  # so long leaderships may take to leave
SHARDS = 6
FLAGS = ("--total-shards", str(SHARDS), "--set", "limits.request_timeout_ms=15000")

# Classic BPF: random number < 2^32 / 3 -> drop (TC_ACT_SHOT).
LOSE_A_THIRD = "4,32 0 0 4294963256,53 0 1 2863311531,6 0 0 2,6 0 0 0"


class Load:
    """Puts through the gateways of some nodes, one after the other in each thread."""

    def __init__(self, nodes):
        self.results = []  # (when it ended, seconds, status)
        self.running = True
        self.threads = [threading.Thread(target=self.run, args=(node, i))
                        for i in range(2) for node in nodes]
        for thread in self.threads:
            thread.start()

    def run(self, node, seed):
        choice = random.Random(seed)
        while self.running:
            began = time.monotonic()
            try:
                status = node.http("gateway", "PUT", f"/kv/k{choice.randrange(100)}", b"value",
                                   {"Idempotency-Key": f"{node.node_id}-{seed}-{began}"}).status
            except OSError as error:
                status = str(error)
            ended = time.monotonic()
            self.results.append((ended, ended - began, status))

    def finish(self):
        self.running = False
        for thread in self.threads:
            thread.join()

    def p99(self, first, last):
        """In milliseconds, of the requests that began in that time."""
        took = sorted(seconds for ended, seconds, _ in self.results
                      if first <= ended - seconds < last)
        return 1000 * took[int(len(took) * 0.99)]

    def failures(self):
        return [status for _, _, status in self.results if status != 200]


def leaderships(nodes, node):
    """How many shards the node leads, as another one says."""
    other = nodes[0] if node is not nodes[0] else nodes[1]
    view = json.loads(other.http("gateway", "GET", "/meta/cluster").body)
    return sum(replica["node_id"] == node.node_id and replica.get("leader", False)
               for shard in view["shards"] for replica in shard["replicas"])


@unittest.skipUnless(os.geteuid() == 0, "only root may mount, and lose packets")
class Illness(unittest.TestCase):
    def setUp(self):
        self.disks = {}
        self.nodes = network.start_three_nodes(self, *FLAGS, prepare=self.prepare)
        for i in range(100):
            self.assertEqual(self.nodes[0].http("gateway", "PUT", f"/kv/k{i}", b"").status, 200)
        harness.wait_for(lambda: all(leaderships(self.nodes, node) > 0 for node in self.nodes),
                         "the load to be spread")

    def prepare(self, node):
        self.disks[node] = SlowDisk(node)

    @contextlib.contextmanager
    def lost_packets(self, node):
        """In both directions."""
        def tc(*words):
            subprocess.run(["tc", *words], check=True)
        tc("qdisc", "add", "dev", node.machine.cable, "clsact")
        for direction in ("ingress", "egress"):
            tc("filter", "add", "dev", node.machine.cable, direction, "bpf", "da", "bytecode",
               LOSE_A_THIRD)
        try:
            yield
        finally:
            tc("qdisc", "delete", "dev", node.machine.cable, "clsact")

    def fall_ill(self, ill, illness, clients, afterwards=1):
        """Without one failed request.  It leads nothing for some seconds `afterwards`, either."""
        load = Load(clients)
        try:
            time.sleep(LEAVE_SECONDS)
            led, elected = ill.metric("raft_leader"), self.elections()
            began = time.monotonic()
            with illness:
                time.sleep(LEAVE_SECONDS)
                left = time.monotonic()
                seen = self.watch(ill, ILL_SECONDS)
            ended = time.monotonic()
            seen |= self.watch(ill, afterwards)
        finally:
            load.finish()
        print(f"{self.id().rsplit('.', 1)[-1]}: p99 {load.p99(0, began):.0f} ms before, "
              f"{load.p99(began, left):.0f} in the first {LEAVE_SECONDS} s, "
              f"{load.p99(left, ended):.0f} after that; it led {led} shards, "
              f"{self.elections() - elected} elections", flush=True)
        self.assertEqual(load.failures(), [])
        self.assertEqual(seen, {0}, "it leads, or does so again")
        if "NK_ILL_SECONDS" in os.environ:
            self.assertLessEqual(load.p99(left, ended), 3 * load.p99(0, began))

    def elections(self):
        return sum(node.metric("raft_elections_total") for node in self.nodes)

    def watch(self, ill, seconds):
        seen = set()
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            seen.add(leaderships(self.nodes, ill))
            time.sleep(0.3)
        return seen

    def test_a_slow_disk(self):
        ill = self.nodes[1]
        self.fall_ill(ill, self.disks[ill].delayed(1000000), self.nodes)

    def test_a_disk_that_hangs(self):
        ill = self.nodes[1]

        def is_reported():
            status = subprocess.run(
                [harness.BUILD / "services/admin/ctl/norikvctl", "status", "--addr",
                 self.nodes[0].rpc_address], capture_output=True, text=True, check=False).stdout
            return "disk hangs" in status and "risk    if a node fails now" in status

        @contextlib.contextmanager
        def hung_disk():
            with self.disks[ill].delayed(HANG):
                yield
                harness.wait_for(is_reported, "status to report the hung disk and the risk")
                harness.wait_for(lambda: ill.obstacle() == "disk-stalled", "the node to be unready")
        self.fall_ill(ill, hung_disk(), self.nodes)

    def test_a_network_that_loses_a_third_of_the_packets(self):
        """Clients of the node itself cannot be served well."""
        ill = self.nodes[1]
        self.fall_ill(ill, self.lost_packets(ill), [node for node in self.nodes if node is not ill])

    def test_a_shardhost_that_stands_still(self):
        ill = self.nodes[1]
        self.fall_ill(ill, ill.frozen("shardhost"), self.nodes, afterwards=8)


@unittest.skipUnless(os.geteuid() == 0, "only root may mount")
class FullDisks(unittest.TestCase):
    """Each node has a small disk of its own."""

    def setUp(self):
        self.nodes = network.start_three_nodes(
            self, *FLAGS, "--set", "disk.reserve_bytes=24MiB", "--set", "raft.segment_bytes=8MiB",
            prepare=self.prepare)

    def prepare(self, node):
        node.data_dir.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=128m", "nk-test", node.data_dir],
                       check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.data_dir], check=True)

    @staticmethod
    def fill(node):
        """Another program leaves two thirds of the reserve."""
        space = os.statvfs(node.data_dir)
        (node.data_dir / "other").write_bytes(bytes(space.f_bavail * space.f_frsize - (16 << 20)))

    def call(self, method, key, node=0):
        return self.nodes[node].http("gateway", method, f"/kv/{key}",
                                     b"value" if method == "PUT" else None)

    def test_puts_go_on_while_a_quorum_has_room_and_deletes_always(self):
        for i in range(40):
            self.assertEqual(self.call("PUT", f"k{i}").status, 200)
        load = Load(self.nodes)
        try:
            self.fill(self.nodes[1])
            harness.wait_for(lambda: leaderships(self.nodes, self.nodes[1]) == 0,
                             "leaderships to leave")
            time.sleep(2)
        finally:
            load.finish()
        self.assertEqual(load.failures(), [])
        for number in (2, 0):
            self.fill(self.nodes[number])
            harness.wait_for(  # a leader on another node learns of it with the next heartbeat
                lambda: all(self.call("PUT", f"k{i}").status == 507 for i in range(10)),
                "refusals")
            self.assertIn(b"DISK_FULL: ", self.call("PUT", "k0").body)
            for i in range(10):
                self.assertEqual(self.call("DELETE", f"k{i}").status, 200)
                self.assertEqual(self.call("PUT", f"k{i}", i % 3).status, 507)
        for number in (0, 2):
            (self.nodes[number].data_dir / "other").unlink()
        harness.wait_for(lambda: self.call("PUT", "k0").status == 200, "room for a put")

    def put_large(self, key):
        return self.nodes[2].http("gateway", "PUT", f"/kv/{key}", os.urandom(500000)).status

    def test_a_disk_that_its_own_data_have_filled_gets_room_by_deletes(self):
        """It is smaller than the others, so it gets no entries any more, nor the deletes.  The
        others are small, too: large disks take minutes to free what was deleted."""
        small = self.nodes[0]
        for node in self.nodes:
            size = "48m" if node is small else "88m"
            subprocess.run(["mount", "-o", f"remount,size={size}", node.data_dir], check=True)
        keys = ["first"]
        self.assertEqual(self.put_large(keys[0]), 200)

        def is_full():
            keys.append(f"k{len(keys)}")
            self.put_large(keys[-1])
            return small.obstacle() == "disk-full"
        harness.wait_for(is_full, "the small disk to be full")
        for key in keys[1:]:
            harness.wait_for(lambda k=key: self.call("DELETE", k, 2).status == 200, "a delete")
        harness.wait_for(lambda: small.metric("disk_free_bytes") > 24 << 20, "room")
        small.wait_ready()
        self.nodes[1].kill()
        for key in keys[:20]:
            self.assertEqual(len(small.value_of(key)) == 500000, key == keys[0])
            harness.wait_for(lambda k=key: self.call("PUT", k).status == 200, "a put")

    def test_a_damaged_log_is_replaced_on_a_disk_that_is_more_than_half_full(self):
        """The data that was set aside could be the last copy, so only the operator may free the
        space that the new replicas need."""
        for i in range(140):
            harness.wait_for(lambda i=i: self.put_large(f"k{i}") == 200, "a put")
        node = self.nodes[0]
        node.kill()
        max(node.data_dir.glob("raft/*.log")).unlink()
        node.start(wait=False)
        lost = node.data_dir / "lost"
        harness.wait_for(lambda: lost.exists() and node.obstacle() == "disk-full",
                         "the new replicas to fill the disk")
        kept = sum(path.stat().st_size for path in lost.rglob("*"))
        self.assertGreater(kept, 48 << 20)
        shutil.rmtree(lost)
        node.wait_ready()
        harness.wait_for(lambda: harness.ok_to_stop(self.nodes[1]), "the repair to finish")
        self.nodes[1].kill()
        self.assertEqual(len(node.value_of("k139")), 500000)

    def test_shards_that_were_never_used_answer_like_others(self):
        for node in self.nodes[1:]:
            self.fill(node)
        harness.wait_for(lambda: b"no room on n" in self.call("PUT", "k0").body,
                         "the node with room to refuse")
        for i in range(1, 20):
            self.assertEqual(self.call("GET", f"k{i}").status, 404)
            self.assertEqual(self.call("DELETE", f"k{i}").status, 200)


if __name__ == "__main__":
    network.main()
