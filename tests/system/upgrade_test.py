"""Data of earlier versions.  tests/golden/data/VERSION.tar.xz is the data_dir (without run/) that a
node of that version left after kill -9.  It was node0 with 8 shards and memtables of 1 MiB, and got
these requests, over HTTP and in this order:

  PUT small-1..200    "value N"
  PUT deleted-1..20
  PUT large-1..12     700,000 times the digit N mod 10
  DELETE deleted-1..20
  PUT expired         for 1 ms
  PUT lasting         for 100 years
  PUT small-1..100    "second N"
"""

import random
import tarfile
import time

import harness

GOLDEN = harness.SOURCE / "tests/golden/data"


class Upgrade(harness.unittest.TestCase):
    def value(self, node, key):
        response = node.http("gateway", "GET", f"/kv/{key}")
        self.assertIn(response.status, (200, 404), key)
        return response.body if response.status == 200 else None

    def check(self, node):
        for i in range(1, 201):
            expected = f"second {i}" if i <= 100 else f"value {i}"
            self.assertEqual(self.value(node, f"small-{i}"), expected.encode())
        for i in range(1, 21):
            self.assertIsNone(self.value(node, f"deleted-{i}"))
        for i in range(1, 13):
            self.assertEqual(self.value(node, f"large-{i}"), str(i % 10).encode() * 700000)
        self.assertIsNone(self.value(node, "expired"))
        self.assertEqual(self.value(node, "lasting"), b"x")

    def test_data_that_an_earlier_version_left_after_kill_9_is_complete(self):
        for archive in sorted(GOLDEN.glob("*.tar.xz")):
            with self.subTest(archive.name):
                node = harness.Node(harness.make_directory(archive.name), "--total-shards", "8")
                with tarfile.open(archive) as files:
                    files.extractall(node.directory)
                node.start()
                self.check(node)
                response = node.http("gateway", "PUT", "/kv/new", body=b"1")
                self.assertEqual(response.status // 100, 2)
                node.kill()
                node.start()
                self.check(node)
                self.assertEqual(self.value(node, "new"), b"1")
                self.assertEqual(node.stop(), 0)

    def test_old_data_and_two_empty_nodes_become_one_cluster(self):
        for archive in sorted(GOLDEN.glob("*.tar.xz")):
            with self.subTest(archive.name):
                self.grow(archive)
            self.doCleanups()

    def grow(self, archive):
        """The node with the data is killed at any moments of its first starts."""
        nodes = [harness.Node(harness.make_directory(f"{archive.name}-{i}"), keep_ports=True)
                 for i in range(3)]
        seeds = ",".join(f"127.0.0.1:{node.rpc_port}" for node in nodes)
        for i, node in enumerate(nodes):
            self.addCleanup(node.kill)
            node.node_id = f"node{i}"
            node.flags = ("--total-shards", "8", "--seed-nodes", seeds)
        with tarfile.open(archive) as files:
            files.extractall(nodes[0].directory)
        for node in nodes[1:]:
            node.start(wait=False)
        for i in range(6):
            nodes[0].start(wait=False)
            time.sleep(random.uniform(0, 0.2 * (i + 1)))  # the moment is what is tested
            nodes[0].kill()
        nodes[0].start()
        for node in nodes[1:]:
            node.wait_ready()
            self.check(node)
        harness.wait_for(lambda: harness.ok_to_stop(nodes[0]), "ok-to-stop to allow the stop")
        nodes[0].kill()
        for node in nodes[1:]:
            self.check(node)
        messages = [line["message"] for node in nodes for line in node.log()]
        self.assertFalse([line for line in messages if line.startswith("founded")])


if __name__ == "__main__":
    harness.main()
