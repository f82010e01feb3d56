"""Tests Touch through gRPC and HTTP, in batches and transactions, and across restarts, compactions
and restores."""

import json

import grpc

from support import backups, clients, harness

kv = clients.stub_module("norikv.v1.kv_pb2")

HOUR_MS = 3_600_000


def pair(version):
    return version.term, version.index


class Touch(backups.Test):
    def expect_hours(self, cluster, key, hours):
        """Checks the remaining lifetime of a key, and returns the response to a get."""
        response = cluster.call("get", key=key)
        self.assertTrue(response.HasField("version"))
        self.assertEqual(-(-int(response.meta.get("ttl_ms", 0)) // HOUR_MS), hours)
        return response

    def expect_status(self, code, text, call, **fields):
        with self.assertRaises(grpc.RpcError) as raised:
            call(**fields)
        self.assertEqual(raised.exception.code(), code)
        self.assertIn(text, raised.exception.details())

    def test_only_the_expiration_time_changes(self):
        cluster = self.start_cluster()
        client = cluster.client()
        version = cluster.call("put", key=b"k", value=b"v").version
        watch = client.watch(key=b"k")
        self.assertTrue(next(watch).synced)

        touched = client.touch(key=b"k", ttl_ms=HOUR_MS, if_match=pair(version))
        self.assertEqual(touched.version, version)
        self.expect_hours(cluster, b"k", 1)
        for hours, method in enumerate((client.batch, client.txn), 2):
            response = method(ops=[{"touch": {"key": b"k", "ttl_ms": hours * HOUR_MS}}])
            self.assertEqual(response.results[0].touch.version, version)
            self.expect_hours(cluster, b"k", hours)
        self.assertEqual(client.scan().items[0].version, version)
        client.touch(key=b"k")
        response = self.expect_hours(cluster, b"k", 0)
        self.assertEqual((response.value, response.version), (b"v", version))

        client.touch(key=b"k", ttl_ms=1)
        event = next(event for response in watch for event in response.events)
        self.assertEqual(event.type, kv.Event.EXPIRE)
        self.assertFalse(client.touch(key=b"k", ttl_ms=HOUR_MS).HasField("version"))

    def test_conditions_and_retries(self):
        cluster = self.start_cluster()
        client = cluster.client()
        old = cluster.call("put", key=b"k").version
        first = client.touch(key=b"k", ttl_ms=HOUR_MS, idempotency_key="once")
        client.put(key=b"k")
        self.assertEqual(client.touch(key=b"k", ttl_ms=HOUR_MS, idempotency_key="once"), first)
        failed = grpc.StatusCode.FAILED_PRECONDITION
        self.expect_status(failed, "mismatch", client.touch, key=b"k", ttl_ms=1, if_match=pair(old))
        self.expect_status(failed, "found 0.0", client.touch, key=b"none", if_match=pair(old))
        self.expect_status(grpc.StatusCode.INVALID_ARGUMENT, "0.0", client.touch, key=b"k",
                           if_match=(0, 0))
        self.expect_status(failed, "keep_ttl", client.put, key=b"none", keep_ttl=True)
        response = client.txn(ops=[{"touch": {"key": b"k", "ttl_ms": 1}},
                                   {"check": {"key": b"{k}none"}}])
        self.assertFalse(response.succeeded)
        self.expect_hours(cluster, b"k", 0)

    def test_http(self):
        cluster = self.start_cluster()
        etag = '"{}.{}"'.format(*pair(cluster.call("put", key=b"k").version))

        def send(target, headers=None, method="PATCH", body=None):
            return cluster.nodes[0].http("gateway", method, target, body, headers)

        response = send(f"/kv/k?ttl_ms={HOUR_MS}", {"If-Match": etag})
        self.assertEqual((response.status, response.getheader("ETag")), (200, etag))
        for status, *request in ((400, "/kv/k"), (404, "/kv/none?ttl_ms=1"),
                                 (412, "/kv/k?ttl_ms=1", {"If-Match": '"99.1"'}),
                                 (400, "/kv/k?ttl_ms=1", {"If-None-Match": "*"})):
            self.assertEqual(send(*request).status, status, request)
        self.expect_hours(cluster, b"k", 1)
        body = json.dumps({"ops": [{"touch": {"key": "k", "ttl_ms": 2 * HOUR_MS}}]})
        for path in ("/batch", "/txn"):
            self.assertEqual(json.loads(send(path, None, "POST", body).body)["results"][0]["touch"],
                             json.loads(response.body))
        self.assertEqual(send("/kv/k?ttl_ms=0").status, 200)
        self.expect_hours(cluster, b"k", 0)

    def test_the_new_time_is_durable_and_the_same_on_all_replicas(self):
        cluster = self.start_cluster(3, 2)
        values = {b"small": b"v", b"large": bytes(range(256)) * 4096}
        versions = {key: cluster.call("put", key=key, value=value, ttl_ms=HOUR_MS).version
                    for key, value in values.items()}
        self.assertEqual(cluster.ctl("flush", "--all").returncode, 0)
        cluster.kill()
        cluster.start().wait_healthy()
        for key in values:
            cluster.call("touch", key=key, ttl_ms=3 * HOUR_MS)
        self.assertEqual(cluster.ctl("compact", "--all").returncode, 0)
        backup = cluster.back_up()
        cluster.kill()
        cluster.start().wait_healthy()
        self.assertEqual(cluster.ctl("compare", "--all").returncode, 0)
        restored = self.start_cluster(1, 3)
        restored.json("restore", backup)
        for key, value in values.items():
            response = self.expect_hours(cluster, key, 3)
            self.assertEqual((response.value, response.version), (value, versions[key]))
            self.assertEqual(self.expect_hours(restored, key, 3).value, value)


if __name__ == "__main__":
    harness.main()
