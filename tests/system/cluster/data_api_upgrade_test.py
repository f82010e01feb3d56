"""Tests the data API during and after a rolling upgrade from version 0.5.0, and after a backup has
been restored into a new cluster."""

import unittest

import grpc

from support import backups, clients, harness, network, operated_cluster, previous_release

SHARDS = 8
HOUR_S = 60 * 60
BRACED = {b"cart/{42}/item%d" % i: b"value %d" % i for i in range(24)}
TWO_KEYS = [{"put": {"key": key, "value": BRACED[key]}} for key in list(BRACED)[:2]]


def start_watch(client, **fields):
    """Returns a stream that has been read up to its `synced` response, and the resume token."""
    stream = client.watch(**fields)
    return stream, next(response for response in stream if response.synced).resume_token


def next_event(stream):
    """Returns the name of the type and the key of the stream's next event, and closes it."""
    event = next(event for response in stream for event in response.events)
    stream.cancel()
    return event.Type.Name(event.type), event.kv.key


NEW_CALLS = {
    "Batch": lambda client: client.batch(ops=[{"put": {"key": b"batch"}}]),
    "Increment": lambda client: client.increment(key=b"counter", delta=1),
    "Scan": lambda client: client.scan(range={"prefix": b"cart/"}),
    "Txn": lambda client: client.txn(ops=TWO_KEYS[:1]),
    "Watch": lambda client: start_watch(client, key=b"watched")[0].cancel(),
}


class RollingUpgrade(unittest.TestCase):
    def connect(self, node):
        return clients.connect(self, f"{node.address}:{network.RPC_PORT}")

    @staticmethod
    def outcome(call, client):
        """Repeats a call until it has a lasting result, and returns its status and message."""
        def attempt():
            try:
                call(client)
                return "OK", ""
            except grpc.RpcError as error:
                return error.code() not in backups.TRANSIENT_CODES and (error.code().name,
                                                                        error.details())
        return harness.wait_for(attempt, "a call to complete")

    def expect_braced_keys(self, nodes):
        for node in nodes:
            for key, value in BRACED.items():
                self.assertEqual(node.value_of(key.decode()), value, (node.node_id, key))

    def write_with_every_result(self, client, name):
        """Applies commands whose results both versions must add to their digests identically."""
        key = name.encode()
        for call in (lambda c: c.put(key=key, idempotency_key=name),
                     lambda c: c.put(key=key, if_match=(0, 0)),
                     lambda c: c.put(key=key, if_match=(1, 1),
                                     idempotency_key=f"{name}-conflict"),
                     lambda c: c.delete(key=key)):
            self.outcome(call, client)
            self.outcome(call, client)

    def test_keys_with_braces_stay_in_place_and_new_calls_wait_for_the_upgrade(self):
        cluster = operated_cluster.Cluster(self, shards=SHARDS)
        for number in range(3):
            cluster.add_node(number).command_path = previous_release.server()
        nodes = cluster.nodes
        cluster.start(*nodes)
        first = self.connect(nodes[0])
        for key, value in BRACED.items():
            self.assertEqual(self.outcome(lambda c, k=key, v=value: c.put(key=k, value=v), first),
                             ("OK", ""))

        for node in nodes:
            self.assertEqual(node.stop(), 0, node.log_tail())
            node.command_path = None
            node.flags = (*node.flags, "--set", "raft.verify_interval_ms=200")
            node.start()
            self.expect_braced_keys(nodes)
            self.write_with_every_result(self.connect(node), node.node_id)
            for name, call in NEW_CALLS.items() if node is not nodes[-1] else ():
                status, message = self.outcome(call, self.connect(node))
                self.assertEqual(status, "FAILED_PRECONDITION", (name, message))
                self.assertIn("upgraded", message)
            if node is not nodes[-1]:
                cluster.ctl("restore", "20261226-023000-1a2b3c4d-7", "--shards", "1", via=node)
                self.assertRegex(cluster.last_command.stderr, "has been upgraded|does not support")

        for node in nodes:
            harness.wait_for(lambda n=node: operated_cluster.page(n, "gateway", "/health")
                             .get("cluster_version") not in (None, previous_release.VERSION),
                             "the upgrade to finish")
        cluster.wait_healthy()
        self.assertIs(cluster.ctl("status")[1]["hash_tags"], False)
        self.assertEqual([node.metric("shardhost_mismatched_settings") for node in nodes], [0] * 3)
        self.expect_braced_keys(nodes)

        client = self.connect(nodes[0])
        self.assertFalse(client.get(key=b"batch").HasField("version"))
        self.assertFalse(client.get(key=b"counter").HasField("version"))
        for name, call in NEW_CALLS.items():
            self.assertEqual(self.outcome(call, client), ("OK", ""), name)
        self.assertEqual({item.key: item.value
                          for item in client.scan(range={"prefix": b"cart/{42}/"}).items}, BRACED)
        status, message = self.outcome(lambda c: c.txn(ops=TWO_KEYS), client)
        self.assertEqual(status, "INVALID_ARGUMENT")
        self.assertIn("cluster.hash_tags is disabled", message)

        stream, _ = start_watch(client, range={"prefix": b"cart/{42}/"})
        client.delete(key=b"cart/{42}/item7")
        self.assertEqual(next_event(stream), ("DELETE", b"cart/{42}/item7"))

        for node in nodes:
            harness.wait_for(
                lambda n=node: n.metric("shardhost_digest_matches_total") >= 2 * SHARDS,
                "the replicas to compare their digests")
            self.assertEqual(node.metric("shardhost_digest_mismatches_total"), 0)


class Restore(backups.Test):
    def test_tagged_keys_counters_and_expirations_survive(self):
        source = self.cluster("source", 1, SHARDS)
        source.fill(BRACED)
        increment = {"key": b"{42}/counter", "delta": 5, "idempotency_key": "increment"}
        incremented = source.call("increment", **increment)
        txn = {"ops": TWO_KEYS, "idempotency_key": "txn"}
        committed = source.call("txn", **txn)
        source.call("put", key=b"{42}/lease", ttl_ms=HOUR_S * 1000)
        target = self.cluster("target", 1, SHARDS - 3)
        target.json("restore", source.back_up())

        self.assertEqual(target.mismatched_keys(BRACED), [])
        self.assertEqual(target.call("increment", **increment), incremented)
        self.assertEqual(target.call("txn", **txn), committed)
        self.assertEqual(target.call("increment", key=b"{42}/counter", delta=1).value, 6)
        self.assertTrue(target.call("txn", ops=TWO_KEYS).succeeded)

        # The restored key expires during a simulated outage, and the watch resumes afterward.
        stream, token = start_watch(target.client(), key=b"{42}/lease")
        stream.cancel()
        node, = target.nodes
        node.kill()
        node.environment = {"LD_PRELOAD": str(harness.BUILD / "tests/system/libshifted_clock.so"),
                            "NK_CLOCK_SHIFT_SECONDS": str(2 * HOUR_S),
                            "ASAN_OPTIONS": "verify_asan_link_order=0"}
        node.start()
        self.assertEqual(target.mismatched_keys(BRACED), [])
        stream = target.client().watch(key=b"{42}/lease", resume_token=token)
        self.assertEqual(next_event(stream), ("EXPIRE", b"{42}/lease"))


if __name__ == "__main__":
    network.main()
