"""Tests file descriptor limits. A node must serve many shards under a low limit, and a shardhost
that runs out of descriptors must recover automatically without losing data."""

import http.client
import itertools
import os
import resource
import unittest

from support import harness

# These keys map to about 330 shards.
KEYS = 400
PADDING = b"." * 8000
FLAGS = ("--set", "lsm.memtable_bytes=1MiB", "--set", "lsm.write_buffer_total_bytes=2MiB",
         "--set", "lsm.block_cache_bytes=1MiB", "--set", "limits.request_timeout_ms=1000")
SHORTAGE = "out of file descriptors"
# The minimum descriptor limit, as defined in services/program/role.c.
MIN_LIMIT = 64


class Descriptors(unittest.TestCase):
    def setUp(self):
        self.node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1]), *FLAGS)
        self.addCleanup(self.node.kill)
        self.connection = None
        self.next_keys = itertools.cycle(range(KEYS))
        # The last attempted value and the last acknowledged value of each key.
        self.attempted = [0] * KEYS
        self.acknowledged = [0] * KEYS

    def start(self):
        self.node.start()
        host, port = self.node.http_address().rsplit(":", 1)
        self.connection = http.client.HTTPConnection(host, int(port), timeout=harness.TIMEOUT_S)
        self.addCleanup(self.connection.close)

    def call(self, method, key, body=None, headers=None):
        self.connection.request(method, f"/kv/k{key}", body, headers or {})
        response = self.connection.getresponse()
        return response.status, response.read()

    def put(self, key):
        """Writes the next value of the key and returns whether the put was acknowledged."""
        self.attempted[key] += 1
        status, text = self.call("PUT", key, b"%d" % self.attempted[key] + PADDING)
        self.assertIn(status, (200, 429, 504), text)
        if status == 200:
            self.acknowledged[key] = self.attempted[key]
        return status == 200

    def put_all(self):
        for key in range(KEYS):
            harness.wait_for(lambda key=key: self.put(key), f"a put of k{key}")

    def read(self, key):
        """Returns the sequence number in the value, or None if the read is rejected or times
        out."""
        status, value = self.call("GET", key)
        self.assertIn(status, (200, 429, 504), value)
        return int(value.rstrip(b".")) if status == 200 else None

    def expect_all(self):
        for key in range(KEYS):
            number = harness.wait_for(lambda key=key: self.read(key), f"a get of k{key}")
            self.assertGreaterEqual(number, self.acknowledged[key], "an acknowledged put was lost")
            self.assertLessEqual(number, self.attempted[key])

    def log(self):
        return self.node.log_path.read_text("utf-8")

    def hits_descriptor_limit(self):
        """Writes and reads a few keys, and returns whether the descriptor shortage was logged. The
        batch is small because puts block for most of their timeout once flushes fail."""
        for key in itertools.islice(self.next_keys, 10):
            self.put(key)
            self.read(key)
        return SHORTAGE in self.log()

    def test_minimum_limit_supports_many_shards(self):
        self.node.wrapper = ("prlimit", f"--nofile={MIN_LIMIT}:{MIN_LIMIT}")
        for _ in range(3):
            self.start()
            self.put_all()
            self.expect_all()
            self.node.kill()
        self.assertNotIn(SHORTAGE, self.log())

    def test_lower_limit_is_rejected_with_a_clear_error(self):
        self.node.wrapper = ("prlimit", f"--nofile={MIN_LIMIT - 1}:{MIN_LIMIT - 1}")
        self.node.start(wait=False)
        self.assertEqual(self.node.wait_for_exit(), os.EX_CONFIG)
        self.assertIn(f"(ulimit -n) is {MIN_LIMIT - 1}; it must be at least {MIN_LIMIT}",
                      self.log())

    def test_recovers_from_descriptor_exhaustion_without_data_loss(self):
        self.start()
        self.put_all()
        shardhost = self.node.pid("shardhost")
        _, hard_limit = resource.prlimit(shardhost, resource.RLIMIT_NOFILE)
        resource.prlimit(shardhost, resource.RLIMIT_NOFILE, (3, hard_limit))
        harness.wait_for(self.hits_descriptor_limit, "the shardhost to run out of descriptors")
        resource.prlimit(shardhost, resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        self.expect_all()
        self.put_all()
        self.expect_all()
        self.assertEqual(self.node.pid("shardhost"), shardhost, "the shardhost was restarted")


if __name__ == "__main__":
    harness.main()
