"""Tests who may see the usage of a keyspace, how rejections are logged, and what a deletion resets.
usage_cluster_test.py checks the counts and the ranking."""

from support import harness
from support.keys import Keys, settings
from support.keyspace_usage import Tenant, UsageTest, counts_of


class OneNode(UsageTest):
    def test_access_rejections_and_deletion(self) -> None:
        token_file = Keys().metrics_token_file
        scraper = token_file.read_text("utf-8").strip()
        self.start(1, *settings(limits__user_requests_per_s=50,
                                auth__metrics_token_file=token_file))
        node = self.cluster.nodes[0]
        operator = self.cluster.json("user", "add", "operator", "--operator")["token"]
        native = self.cluster.json("user", "add", "native", "--read", "")["token"]
        shop = Tenant(self, "shop")
        blog = Tenant(self, "blog", "--read", "a", "--write", "a").wait_until_known()
        shop.call("Put", key=b"k")
        blog.call("Put", key=b"a")
        blog.call("Put", key=b"private-key")

        with self.subTest("access"):
            self.assertLessEqual({"blog", "shop"}, set(self.usage(operator)))
            self.assertEqual(list(self.usage(operator, "?keyspace=blog")), ["blog"])
            self.assertEqual(list(self.usage(shop.token)), ["shop"])
            self.assertNotIn("blog", str(self.series(shop.token)))
            for token, query, status in (
                    (shop.token, "?keyspace=shop", 200), (shop.token, "?keyspace=blog", 403),
                    (shop.token, "?keyspace=none", 403), (native, "", 403), (None, "", 401),
                    (operator, "?keyspace=none", 404), (operator, "?keyspace=", 400),
                    (operator, "?keyspace=shop%00", 400), (operator, "?keyspace=a%22b", 400),
                    (operator, f"?keyspace={'a' * 65}", 400), (operator, "?name=shop", 400)):
                for path in ("/meta/usage", "/metrics/keyspaces"):
                    self.assertEqual(self.get(path + query, token).status, status, path + query)

        with self.subTest("metrics token"):
            self.assertEqual(self.series(scraper)['norikv_keyspace_available{keyspace="shop"}'], 1)
            for path, token in (("/meta/usage", scraper), ("/meta/keyspaces", scraper),
                                ("/kv/k", scraper), ("/metrics/keyspaces", scraper[1:]),
                                ("/metrics", scraper[1:])):
                response = self.get(path, token)
                self.assertEqual(response.status, 401, path)
                self.assertIn(b"only for monitoring" if token == scraper else
                              b"auth.metrics_token_file", response.body, path)

        with self.subTest("rejections"):
            while shop.sent["range", "overloaded"] < 100:
                shop.call("Range", key=b"k")
            harness.wait_for(lambda: counts_of(self.usage()["shop"]) == dict(shop.sent), "counts")
            lines = node.log_fields("rejected requests")
            self.assertEqual({(line["keyspace"], line["kind"], line["status"]) for line in lines},
                             {("blog", "put", "denied"), ("shop", "range", "overloaded")})
            self.assertLess(len(lines), 10)
            self.assertNotIn("private-key", str(lines))

        with self.subTest("watches"):
            stream = blog.clients[0].open("Watch")
            stream.send(create_request={"key": b"a"})
            harness.wait_for(lambda: self.usage()["blog"]["watches"] == 1, "the watch")
            stream.close()
            harness.wait_for(lambda: self.usage()["blog"]["watches"] == 0, "the end of the watch")

        with self.subTest("deletion"):
            self.cluster.json("user", "remove", "shop")
            self.cluster.json("keyspace", "delete", "shop", "--yes")
            self.assertNotIn("shop", str(self.series()))
            successor = Tenant(self, "shop").wait_until_known()
            successor.call("Put", key=b"k")
            successor.wait_until_counted()


class TwoNodes(UsageTest):
    def test_a_successor_does_not_inherit_late_counts(self) -> None:
        self.start(2)
        predecessor = Tenant(self, "shop").wait_until_known()
        predecessor_usage = self.usage()["shop"]
        predecessor.clients[1].call("Put", key=b"k")

        # The second gateway cannot send its counts until the name belongs to another tenant.
        with self.cluster.nodes[1].paused("gateway"):
            self.cluster.json("user", "remove", "shop")
            self.cluster.json("keyspace", "delete", "shop", "--yes")
            successor = Tenant(self, "shop")
        successor.wait_until_known()
        for _ in self.cluster.nodes:
            successor.call("Range", key=b"k")
        harness.wait_for(lambda: counts_of(self.usage()["shop"]).get(("range", "success")) == 2,
                         "the counts of both gateways")

        usage = successor.wait_until_counted()
        self.assertEqual(usage["counters"]["written_bytes"], 0)
        self.assertNotEqual(usage["id"], predecessor_usage["id"])
        self.assertNotIn('kind="put"', str(self.series()))
        ranked, = self.cluster.json("top")["costliest_keyspaces"]
        self.assertEqual(counts_of(ranked), dict(successor.sent))


if __name__ == "__main__":
    harness.main()
