"""Helpers for tests of clusters that share a backup target."""

import collections
import concurrent.futures
import contextlib
import json
import random
import shutil
import subprocess
import threading
import unittest

import grpc

from support import clients, harness

TRANSIENT_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED,
                   grpc.StatusCode.RESOURCE_EXHAUSTED)


@contextlib.contextmanager
def repeating(action):
    """Calls `action` repeatedly in a background thread until the `with` block exits."""
    stopping = threading.Event()

    def repeat():
        while not stopping.wait(0.01):
            action()
    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()


class Cluster:
    def __init__(self, test, name, count, shards, *settings):
        flags = [word for setting in settings for word in ("--set", setting)]
        self.nodes = harness.make_cluster(f"{test.id().rsplit('.', 1)[-1][:40]}-{name}", count,
                                          "--total-shards", str(shards), *flags)
        if count == 1:
            # Drop --seed-nodes, because a single node has no peers to wait for.
            self.nodes[0].flags = self.nodes[0].flags[2:]
        self.clients_by_address = {}
        test.addCleanup(self.destroy)

    def start(self):
        for node in self.nodes:
            node.start(wait=False)
        for node in self.nodes:
            node.wait_ready()
        return self

    def destroy(self):
        for client in self.clients_by_address.values():
            client.close()
        self.clients_by_address.clear()
        for node in self.nodes:
            node.kill()
            shutil.rmtree(node.data_dir, ignore_errors=True)

    def addresses(self):
        return [f"127.0.0.1:{node.rpc_port}" for node in self.nodes if node.process is not None]

    def client(self):
        address = random.choice(self.addresses())
        if address not in self.clients_by_address:
            self.clients_by_address[address] = clients.StubClient(clients.channel(address))
        return self.clients_by_address[address]

    def call(self, method, **fields):
        """Calls put, get or delete, retrying on transient errors, and returns the response."""
        def try_call():
            try:
                return [getattr(self.client(), method)(**fields)]
            except grpc.RpcError as error:
                if error.code() not in TRANSIENT_CODES:
                    raise
                return None
        return harness.wait_for(try_call, f"{method} to succeed")[0]

    def admin(self, method, **fields):
        client = self.client()
        return client.method("Admin", method)(client.request("Admin", method, fields), timeout=60)

    def fill(self, values):
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda key: self.call("put", key=key, value=values[key]), values))

    def mismatched_keys(self, values):
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            same = pool.map(lambda key: self.call("get", key=key).value == values[key], values)
            return [key for key, is_same in zip(values, same) if not is_same]

    def ctl(self, *words, **options):
        return subprocess.run([harness.CTL, *map(str, words), "--addr", self.addresses()[-1]],
                              text=True, timeout=10 * harness.TIMEOUT_S, check=False,
                              **{"capture_output": True, **options})

    def json(self, *words, code=0):
        result = self.ctl(*words, "--json")
        assert result.returncode == code, f"{words}: {result}"
        return json.loads(result.stdout)

    def back_up(self):
        return self.json("backup", "create")["backup_id"]

    def wait_until_stalled(self, operation, step):
        """Waits until the operation with this ID is retrying a call to the target in `step`."""
        def is_stalled():
            current = self.admin("GetOperation", id=operation)
            assert current.ended_ms == 0, current
            return current.step == step and current.retry_reason
        harness.wait_for(is_stalled, f"the operation to stall while {step}")

    @contextlib.contextmanager
    def stalled_restore(self, s3, *words, after_objects=0):
        """Starts a restore from a FaultyS3, and yields its operation ID. The import reads
        `after_objects` objects, and then stalls until the `with` block exits."""
        reads = collections.Counter()
        lock = threading.Lock()

        def choose_fault(method, path):
            if method != "GET" or "/objects/" not in path:
                return None

            # The first read of each object belongs to the verification.
            with lock:
                reads[path] += 1
                return 503 if reads.total() - len(reads) > after_objects else None

        with s3.injecting(choose_fault):
            operation = self.json("restore", *words, "--no-wait")["id"]
            self.wait_until_stalled(operation, "restoring shards")
            yield operation

    def backups(self):
        return {backup["id"]: backup for backup in self.json("backup", "list")["backups"]}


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

    def cluster(self, name, count=1, shards=4, *settings):
        return Cluster(self, name, count, shards, *self.settings, *settings).start()

    def files(self, pattern="*/*/*"):
        return sorted(self.target.glob(pattern))

    def expect_error(self, result, code, text):
        self.assertEqual(result.returncode, code, result)
        self.assertIn(text, result.stderr)
