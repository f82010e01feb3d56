"""Tests the EXPIRE events of keys that no client reads: after restarts, failovers, snapshots and
restores, and when many keys expire in the same second."""

import concurrent.futures
import itertools
import shutil
import time

import grpc

from support import backups, clients, harness

kv = clients.stub_module("norikv.v1.kv_pb2")

# The number of keys that expire in the same second, and the time available for writing them.
MASS_KEYS = 1_000_000 if harness.LONG else 5000
MASS_LOAD_S = 90 if harness.LONG else 3
MASS_SHARDS = 1024 if harness.LONG else 8
BATCH_OPS = 1000
VALUE = bytes(256)

# Keys with these TTLs normally outlive the next steps of a test, and a backup and its restore.
TTL_MS = 1500
RESTORED_TTL_MS = 8000


class Copy:
    """The keys with a prefix, according to a watch."""

    def __init__(self, case, node, prefix):
        self.keys = set()
        self.expired = set()
        client = clients.connect(case, node.rpc_address)
        request = kv.WatchRequest(range={"prefix": prefix}, send_initial_state=True, keys_only=True)
        self._stream = client.method("Kv", "Watch")(request,
                                                    timeout=MASS_LOAD_S + 2 * harness.TIMEOUT_S)
        while not self._apply_next_response().synced:
            pass

    def _apply_next_response(self):
        response = next(self._stream)
        for event in response.events:
            if event.type == kv.Event.PUT:
                self.keys.add(event.kv.key)
            else:
                self.keys.discard(event.kv.key)
            if event.type == kv.Event.EXPIRE:
                self.expired.add(event.kv.key)
        return response

    def wait_until_expired(self, keys):
        while not self.expired >= set(keys):
            self._apply_next_response()


def put_all(client, keys, ttl_ms):
    request = kv.BatchRequest(ops=[{"put": {"key": key, "value": VALUE, "ttl_ms": ttl_ms}}
                                   for key in keys])
    response = client.method("Kv", "Batch")(request, timeout=harness.TIMEOUT_S)
    assert response.failed_count == 0, next(result for result in response.results if result.code)


def make_keys(prefix, count):
    return [b"%s%d" % (prefix, i) for i in range(count)]


def wait_for_metric(nodes, name, value):
    harness.wait_for(lambda: all(node.metric(name, "gateway") == value for node in nodes),
                     f"{name} to be {value}")


class Expiration(backups.Test):
    def test_only_keys_that_are_not_rewritten_expire(self):
        cluster = self.start_cluster()
        copy = Copy(self, cluster.nodes[0], b"")
        cluster.call("put", key=b"renewed", ttl_ms=TTL_MS)
        cluster.call("put", key=b"renewed", ttl_ms=3_600_000)
        cluster.call("put", key=b"permanent", ttl_ms=TTL_MS)
        cluster.call("put", key=b"permanent")
        cluster.call("increment", key=b"counter", delta=1, ttl_ms=TTL_MS)
        cluster.call("increment", key=b"counter", delta=1, ttl_ms=TTL_MS)
        cluster.call("txn", ops=[{"put": {"key": b"transaction", "ttl_ms": TTL_MS}}])
        for value in (b"created", b"rewritten"):
            cluster.call("put", key=b"kept", value=value, ttl_ms=TTL_MS, keep_ttl=True)
        cluster.call("put", key=b"permanent", ttl_ms=1, keep_ttl=True)
        copy.wait_until_expired([b"counter", b"transaction", b"kept"])
        wait_for_metric(cluster.nodes, "kv_expiration_index_records", 1)
        cluster.call("put", key=b"last", ttl_ms=1)
        copy.wait_until_expired([b"last"])
        self.assertEqual(copy.keys, {b"renewed", b"permanent"})

    def test_replicas_that_were_rebuilt_or_elected_later_sweep_the_same_keys(self):
        cluster = self.start_cluster(3, 4, "raft.retained_log_bytes=0",
                                     "raft.entry_cache_entries_per_shard=1")
        first, second, rebuilt = cluster.nodes
        lasting = make_keys(b"lasting/", 50)
        put_all(cluster.client(), lasting, 3_600_000)
        cluster.wait_ok_to_stop(rebuilt)
        rebuilt.kill()
        shutil.rmtree(rebuilt.data_dir)
        rebuilt.start()
        wait_for_metric([rebuilt], "kv_expiration_index_records", len(lasting))
        snapshots = rebuilt.metric("shardhost_snapshots_installed_total", "gateway")
        self.assertGreater(snapshots, 0)
        cluster.wait_ok_to_stop(first)

        copy = Copy(self, second, b"")
        expiring = make_keys(b"expiring/", 50)
        put_all(cluster.client(), expiring, TTL_MS)
        first.kill()
        copy.wait_until_expired(expiring)
        self.assertEqual(copy.keys, set(lasting))
        first.start()
        wait_for_metric(cluster.nodes, "kv_expiration_index_records", len(lasting))

    def test_restored_keys_expire(self):
        old = self.start_cluster()
        new = self.start_cluster(1, 3)
        keys = make_keys(b"key/", 20)
        copy = Copy(self, old.nodes[0], b"copy/")
        expires = time.monotonic() + RESTORED_TTL_MS / 1000
        put_all(old.client(), keys, RESTORED_TTL_MS)
        backup = old.back_up()
        new.json("restore", backup)
        old.json("restore", backup, "--prefix", "key/", "--to-prefix", "copy/")
        if time.monotonic() > expires - 1:
            self.skipTest("the machine is too slow to restore the keys before they expire")
        copy.wait_until_expired(make_keys(b"copy/", len(keys)))
        wait_for_metric(new.nodes, "kv_expired_keys_total", len(keys))
        wait_for_metric(new.nodes, "kv_expiration_index_records", 0)

    def test_mass_expiration_does_not_disturb_clients(self):
        cluster = self.start_cluster(3, MASS_SHARDS)
        cluster.wait_ok_to_stop(cluster.nodes[0])
        client = cluster.client()
        deadline = time.monotonic() + MASS_LOAD_S

        def load(prefix):
            keys = make_keys(prefix, BATCH_OPS)
            put_all(client, keys, max(1, int((deadline - time.monotonic()) * 1000)))
            return keys

        copy = Copy(self, cluster.nodes[0], b"0/")
        watched = load(b"0/")
        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            prefixes = (b"%d/" % i for i in range(1, MASS_KEYS // BATCH_OPS))
            self.assertEqual(sum(map(len, pool.map(load, prefixes))), MASS_KEYS - BATCH_OPS)
        if harness.LONG:
            self.assertLess(time.monotonic(), deadline - 1, "the keys were written too slowly")
        time.sleep(max(0, deadline - 1 - time.monotonic()))

        serials = itertools.count()
        failures, latencies = [], []

        def send_requests():
            key = b"live/%d" % next(serials)
            started = time.monotonic()
            try:
                client.put(key=key, value=key)
                if client.get(key=key).value != key:
                    failures.append(f"wrong value of {key}")
            except grpc.RpcError as error:
                failures.append(f"{error.code()} {error.details()}")
            latencies.append(time.monotonic() - started)

        elections = harness.elections(cluster.nodes)
        with harness.repeating(send_requests), harness.repeating(send_requests):
            copy.wait_until_expired(watched)
            wait_for_metric(cluster.nodes, "kv_expired_keys_total", MASS_KEYS)
            drained_s = time.monotonic() - deadline
            wait_for_metric(cluster.nodes, "kv_expiration_index_records", 0)
        print(f"{MASS_KEYS} keys were swept within {drained_s:.1f} s; the slowest of "
              f"{len(latencies)} puts and gets took {max(latencies, default=0):.3f} s", flush=True)
        self.assertEqual(failures, [])
        self.assertEqual(copy.keys, set())
        if harness.LONG:
            self.assertEqual(harness.elections(cluster.nodes), elections)

    @harness.long_only("expiration")
    def test_events_arrive_within_a_second(self):
        cluster = self.start_cluster(3, 4)
        copy = Copy(self, cluster.nodes[0], b"")
        for key in make_keys(b"key/", 40):
            cluster.call("put", key=key, ttl_ms=100)
            expires = time.monotonic() + 0.1
            copy.wait_until_expired([key])
            self.assertLess(time.monotonic() - expires, 1)


if __name__ == "__main__":
    harness.main()
