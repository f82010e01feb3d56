"""Helpers for tests of clusters that share a backup target."""

import collections
import contextlib
import random
import threading
import unittest

from support import harness
from support.cluster import Cluster


def wait_until_stalled(cluster, operation, step):
    """Waits until the operation with this ID is retrying a call to the target in `step`."""
    def is_stalled():
        current = cluster.admin("GetOperation", id=operation)
        assert current.ended_ms == 0, current
        return current.step == step and current.retry_reason
    harness.wait_for(is_stalled, f"the operation to stall while {step}")


def import_faults(after_objects=0):
    """Returns a function for FaultyS3.injecting that stalls the import of a restore once it has
    read `after_objects` objects."""
    reads = collections.Counter()
    lock = threading.Lock()

    def choose_fault(method, path):
        if method != "GET" or "/objects/" not in path:
            return None

        # The first read of each object belongs to the verification.
        with lock:
            reads[path] += 1
            return 503 if reads.total() - len(reads) > after_objects else None
    return choose_fault


@contextlib.contextmanager
def stalled_restore(cluster, s3, *words, after_objects=0):
    """Starts a restore from a FaultyS3, and yields its operation ID. The import reads
    `after_objects` objects, and then stalls until the `with` block exits."""
    with s3.injecting(import_faults(after_objects)):
        operation = cluster.json("restore", *words, "--no-wait")["id"]
        wait_until_stalled(cluster, operation, "restoring shards")
        yield operation


class Values(dict):
    """A mapping that derives each value from its key on demand instead of storing it."""

    def __init__(self, count, size, prefix=b"key"):
        super().__init__((b"%s%d" % (prefix, i), 0) for i in range(count))
        self.size = size

    def __getitem__(self, key):
        return random.Random(b"%s %d" % (key, super().__getitem__(key))).randbytes(self.size)

    def change(self, key):
        self[key] = super().__getitem__(key) + 1
        return {key: self[key]}


class Test(unittest.TestCase):
    def setUp(self):
        self.target = harness.make_directory(f"{self.id().rsplit('.', 1)[-1][:40]}-target")
        self.settings = (f"backup.target={self.target}",)

    def create_cluster(self, size, shards, *settings):
        """Returns a stopped cluster that has only the given settings."""
        flags = [word for setting in settings for word in ("--set", setting)]
        cluster = Cluster(self, *flags, size=size, shards=shards)
        # The first node runs the active admin process, so the last node must forward commands.
        cluster.default_via = -1
        self.addCleanup(cluster.destroy)
        return cluster

    def start_cluster(self, size=1, shards=4, *settings):
        """Returns a running cluster that also has the settings for the test's backup target."""
        return self.create_cluster(size, shards, *self.settings, *settings).start()

    def files(self, pattern="*/*/*"):
        return sorted(self.target.glob(pattern))

    def expect_error(self, result, code, text):
        self.assertEqual(result.returncode, code, result)
        self.assertIn(text, result.stderr)
