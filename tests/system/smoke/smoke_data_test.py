"""Uses each feature of the data API once, on a secured three-node cluster, through the Python
client, HTTP and norikvctl."""

import json
import sys
import threading
import unittest

from support import harness, keys
from support.cluster import Cluster

sys.path.insert(0, str(harness.SOURCE / "proto/clients/python"))
import norikv_client as norikv  # noqa: E402 (requires the path above)


class SecuredCluster(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.keys = keys.Keys()
        cls.cluster = Cluster(cls, credentials=cls.keys)
        cls.node = cls.cluster.bootstrap()[0]
        cls.cluster.wait_for_success("user", "list")
        cls.kv = norikv.Client(cls.cluster.addresses(), tls=norikv.TLS(cls.keys.ca),
                               token=cls.keys.root, timeout=harness.TIMEOUT_S)
        cls.addClassCleanup(cls.kv.close)

    def test_compare_and_swap(self):
        version = self.kv.put("state", "new", if_match=norikv.ABSENT)
        self.kv.put("state", "active", if_match=version)
        with self.assertRaises(norikv.ConflictError):
            self.kv.put("state", "stale", if_match=version)
        self.assertEqual(self.kv.get("state").value, b"active")
        self.kv.delete("state")
        self.assertIsNone(self.kv.get("state"))

    def test_batch_and_scan(self):
        names = [b"users/%02d" % number for number in range(30)]
        self.kv.batch(norikv.Put(name, "active") for name in reversed(names))
        self.assertEqual([entry.key for entry in self.kv.scan("users/")], names)

    def test_transaction_and_counter(self):
        purchase = [norikv.Increment("{cart}/total", 25),
                    norikv.Put("{cart}/book", "1", if_match=norikv.ABSENT)]
        self.kv.txn(purchase)
        with self.assertRaises(norikv.ConflictError):
            self.kv.txn(purchase)
        self.assertEqual(self.kv.increment("{cart}/total").value, 26)

    def test_watch_reports_a_write_and_its_expiration(self):
        with self.kv.watch(prefix="sessions/") as updates:
            watchdog = threading.Timer(harness.TIMEOUT_S, updates.close)
            watchdog.start()
            self.addCleanup(watchdog.cancel)
            self.assertTrue(next(updates).reset)
            self.kv.put("sessions/7", "active", ttl=1)
            events = (event.type.name for update in updates for event in update.events)
            self.assertEqual([next(events), next(events)], ["PUT", "EXPIRE"])
        self.assertIsNone(self.kv.get("sessions/7"))

    def test_lock_is_shared_with_norikvctl(self):
        command = ("lock", "--no-wait", "report", "--", "echo", "locked")
        with self.kv.lock("report", ttl=harness.TIMEOUT_S):
            self.assertEqual(self.cluster.ctl(*command).stdout, "")
        self.assertEqual(self.cluster.ctl(*command).stdout, "locked\n")

    def test_export_and_import(self):
        self.cluster.put("exported/key", "value")
        file = harness.make_directory("export") / "keys.jsonl"
        file.write_text(self.cluster.ctl("export", "exported/").stdout, "utf-8")
        self.kv.delete("exported/key")
        self.cluster.json("import", file)
        self.cluster.expect_acknowledged_writes()

    def test_permissions(self):
        self.kv.put("app/mode", "fast")
        reader = keys.bearer(self.keys.user(self.node, "add", "reader", "--read", "app/"))
        self.assertEqual(self.node.value_of("app/mode", reader), b"fast")
        self.assertEqual(self.node.request("PUT", "app/mode", "slow", reader)[0], 403)
        self.assertEqual(self.node.request("GET", "app/mode")[0], 401)

    def test_monitoring_routes(self):
        def get(role, path):
            response = self.node.http(role, "GET", path, headers=keys.bearer(self.keys.root))
            self.assertEqual(response.status, 200, (role, path))
            return response.body.decode()
        for role in harness.ROLES:
            self.assertIn("norikv_build_info", get(role, "/metrics"))
        self.assertIn("<html", get("gateway", "/"))
        self.assertEqual(len(json.loads(get("gateway", "/meta/cluster"))["nodes"]), 3)


if __name__ == "__main__":
    harness.main()
