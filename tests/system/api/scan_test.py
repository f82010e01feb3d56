"""Tests Scan through gRPC. scan_faults_test.py tests it during random faults."""

import concurrent.futures
import hashlib
import random
import time

import grpc

from support import backups, clients, harness, keys, sharding

SHARDS = 16
LEVELS = ("", "lease", "linearizable", "strong", "bounded_staleness", "stale_ok", "eventual")


def pages_of(scan, **fields):
    """Calls scan(**fields) until the last page, and returns the pages."""
    pages = [scan(**fields)]
    while pages[-1].next_page_token:
        pages.append(scan(**fields, page_token=pages[-1].next_page_token))
    return pages


def keys_of(scan, **fields):
    return [item.key for page in pages_of(scan, **fields) for item in page.items]


def forge_token(token, last_key):
    """Replaces the position of a page token, and corrects the token's CRC-32C."""
    body, crc = token[:10] + last_key, 0xFFFFFFFF
    for byte in body:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return body + (crc ^ 0xFFFFFFFF).to_bytes(4, "little")


class OneNode(harness.NodeTest, clients.Assertions):
    # Small memtables spread the keys over memtables and tables.
    flags = ("--total-shards", str(SHARDS), *keys.settings(lsm__memtable_bytes="64KiB"))

    def setUp(self):
        self.client = clients.connect(self, self.node.rpc_address)
        self.scan = self.client.scan

    def fill(self, values, **fields):
        """Puts the values, and returns the version of each key."""
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            return dict(zip(values, pool.map(
                lambda key: self.client.put(key=key, value=values[key], **fields).version, values)))

    def test_random_ranges_match_a_model(self):
        rng = random.Random(1)

        def random_key():
            return b"m" + bytes(rng.choices(b"\0a{}\xff", k=rng.randrange(6)))
        values = {random_key(): rng.randbytes(rng.choice((0, 10, 8000))) for _ in range(600)}
        values[b"m" + b"\xff" * 1023] = b"the longest key"
        versions = self.fill(values)
        for key in rng.sample(sorted(values), 60):
            self.client.delete(key=key, idempotency_key=key.hex()[:99])
            del values[key]
        for _ in range(80):
            prefix = random_key()[:rng.randint(1, 4)]
            start, end = (rng.choice((b"", b"", random_key())) for _ in range(2))
            reverse, keys_only = rng.random() < 0.5, rng.random() < 0.3
            limit = rng.choice((0, 1, 7, 100, 2**32 - 1))
            expected = sorted((key for key in values if key.startswith(prefix) and key >= start and
                               (not end or key < end)), reverse=reverse)
            pages = pages_of(self.scan, range={"prefix": prefix, "start": start, "end": end},
                             reverse=reverse, keys_only=keys_only, limit=limit,
                             consistency=rng.choice(LEVELS))
            self.assertLessEqual(max(len(page.items) for page in pages), limit or 1000)
            self.assertEqual(
                [(item.key, item.value, item.version, item.ttl_ms)
                 for page in pages for item in page.items],
                [(key, b"" if keys_only else values[key], versions[key], 0) for key in expected])

        # Idempotency records share the tree with the keys, but are not keys.
        everything = keys_of(self.scan, keys_only=True)
        self.assertEqual([key for key in everything if not self.client.get(key=key).version.index],
                         [])

    def test_segments_partition_the_keys(self):
        names = [b"segment/%d" % i for i in range(100)] + [b"segment/{x}%d" % i for i in range(5)]
        self.fill(dict.fromkeys(names, b"v"))
        for prefix in (b"segment/", b"segment/{x}"):
            for total in (1, 3, SHARDS + 2):
                found = [keys_of(self.scan, range={"prefix": prefix}, limit=20, segment=segment,
                                 total_segments=total) for segment in range(total)]
                self.assertEqual(sorted(sum(found, [])),
                                 sorted(name for name in names if name.startswith(prefix)))
        self.assertEqual(keys_of(self.scan, range={"prefix": b"segment/", "end": b"segment/{"},
                                 segment=1, total_segments=3),
                         sorted(name for name in names[:100]
                                if sharding.shard_of(name, SHARDS) % 3 == 1))

    def test_pages_of_large_values_fit_in_a_default_grpc_message(self):
        values = {b"large/%d" % i: bytes([i]) * (1 << 20) for i in range(6)}
        self.fill(values)
        pages = pages_of(self.scan, range={"prefix": b"large/"})
        self.assertLess(max(page.ByteSize() for page in pages), 4 << 20)
        self.assertTrue({item.key: item.value for page in pages for item in page.items} == values)

    def test_expired_keys_are_omitted_and_ttls_are_reported(self):
        self.fill({b"ttl/long": b"v"}, ttl_ms=3_600_000)
        for level in LEVELS:
            self.fill({b"ttl/%d" % i: b"v" for i in range(20)}, ttl_ms=20)
            time.sleep(0.025)
            page = self.scan(range={"prefix": b"ttl/"}, consistency=level)
            self.assertEqual([item.key for item in page.items], [b"ttl/long"], level)
            self.assertTrue(0 < page.items[0].ttl_ms <= 3_600_000 - 20, page)
        self.client.delete(key=b"ttl/long")

    def test_invalid_requests_and_tokens_are_rejected(self):
        self.fill({b"token/%d" % i: b"v" for i in range(5)})
        request = {"range": {"prefix": b"token/"}, "limit": 2}
        token = self.scan(**request).next_page_token
        for text, fields in (
                ("prefix has 1025 bytes", {"range": {"prefix": bytes(1025)}}),
                ("consistency", {"consistency": "fresh"}),
                ("less than total_segments", {"segment": 2, "total_segments": 2}),
                ("less than total_segments", {"segment": 1}),
                ("page_token is corrupt", {"page_token": b"x"}),
                ("page_token is corrupt", {"page_token": token[:-1]}),
                ("page_token is corrupt", {"page_token": forge_token(token, b"segment/")}),
                ("another scan", {"page_token": token, "reverse": True}),
                ("another scan", {"page_token": token, "total_segments": 2}),
                ("another scan", {"page_token": token, "range": {"prefix": b"token"}})):
            with self.subTest(fields=fields):
                self.expect_status("INVALID_ARGUMENT", text, self.scan, **request | fields)
        self.expect_status("INVALID_ARGUMENT", "not a valid ScanRequest", self.client.raw,
                           path="/norikv.v1.Kv/Scan", body=b"\x0a\x05")

        # The other options may change between pages.
        page = self.scan(**request | {"limit": 9}, keys_only=True, page_token=token)
        self.assertEqual([item.key for item in page.items], [b"token/2", b"token/3", b"token/4"])
        self.assertEqual(forge_token(token, b"token/1"), token)

    def test_only_a_range_of_one_tag_is_read_from_a_snapshot(self):
        for prefix, reverse in ((b"{forward}/", False), (b"{reverse}/", True), (b"plain/", False)):
            with self.subTest(prefix=prefix):
                old = {prefix + b"%02d" % i: bytes(3000) for i in range(50)}
                self.fill(old)
                fields = {"range": {"prefix": prefix}, "reverse": reverse, "limit": 10,
                          "prefer_snapshot": True}
                pages = [self.scan(**fields)]
                while token := pages[-1].next_page_token:
                    # These writes fill the memtable of a tag.
                    self.fill(dict.fromkeys(old, b"\1" * 3000))
                    pages.append(self.scan(**fields, page_token=token))
                    self.assertEqual(self.scan(**fields, page_token=token), pages[-1])
                found = {item.key: item.value for page in pages for item in page.items}
                self.assertEqual(list(found), sorted(old, reverse=reverse))
                self.assertEqual({page.is_snapshot for page in pages}, {b"{" in prefix})
                self.assertEqual(found == old, b"{" in prefix)

    def test_canceled_scans_release_their_resources(self):
        self.fill({b"cancel/%d" % i: bytes(1000) for i in range(200)})
        request = self.client.request("Kv", "Scan", {"range": {"prefix": b"cancel/"}})
        with self.node.paused("shardhost"):
            calls = [self.client.method("Kv", "Scan").future(request) for _ in range(100)]
            self.expect_status("DEADLINE_EXCEEDED", "", self.scan, timeout=0.05)
            for call in calls[::2]:
                call.cancel()
        self.assertEqual({len(call.result().items) for call in calls[1::2]}, {200})
        harness.wait_for(lambda: self.node.metric("shardhost_scans") == 0, "all scans to end")


class Permissions(clients.Assertions):
    def test_the_grants_must_cover_the_whole_range(self):
        secrets = keys.Keys()
        node = harness.Node(harness.make_directory("permissions"), "--total-shards", "4",
                            *secrets.secret, *keys.settings(
                                auth__required="true", auth__admin_token_file=secrets.root_file))
        self.addCleanup(node.kill)
        client = clients.connect(self, node.start().rpc_address)

        def call(token, service, method, **fields):
            return client.method(service, method)(client.request(service, method, fields),
                                                  timeout=60, metadata=keys.bearer(token).items())

        def scan(**fields):
            return call("u" * 32, "Kv", "Scan", **fields)
        for key in (b"a", b"b1", b"b2", b"c1", b"d", b"e1"):
            call(secrets.root, "Kv", "Put", key=key)
        call(secrets.root, "Admin", "AddUser", name="reader", read=[b"c", b"b", b"e"], write=[b""],
             token_sha256=hashlib.sha256(b"u" * 32).digest())
        harness.wait_for(lambda: keys.status_of(scan, range={"prefix": b"b"}) == "OK", "the user")

        allowed = {"start": b"b", "end": b"d"}
        self.assertEqual(keys_of(scan, range=allowed, limit=1), [b"b1", b"b2", b"c1"])
        for denied in ({}, {"start": b"b"}, {"start": b"a\xff", "end": b"c"},
                       {"start": b"b", "end": b"d\0"}, {"start": b"c", "end": b"f"}):
            self.expect_status("PERMISSION_DENIED", "reader may not read this entire range", scan,
                               range=denied)
        for start, end, text in ((b"b", b"", ': "b" to the end'), (b"x/", b"x0", ': prefix "x/"'),
                                 (b"x\xff", b"y", r': prefix "x\xff"'),
                                 (b"x" * 1025, b"", '"... to the end'),
                                 (b"x" * 38 + b"\xff\xff", b"y", r'xx\xff"... to "y"'),
                                 (b"a\xff", b"c" * 1000, rf': "a\xff" to "{"c" * 40}"...')):
            self.expect_status("PERMISSION_DENIED", text, scan, range={"start": start, "end": end})
        self.expect_status("UNAUTHENTICATED", "", client.scan, range=allowed)
        harness.wait_for(lambda: any(event.get("user") == "reader" and
                                     event.get("action") == "read this entire range"
                                     for event in keys.audit(node)), "an audit event")

        # Neither another user's token nor a forged position gives access to other keys.
        token = call(secrets.root, "Kv", "Scan", limit=2).next_page_token
        self.expect_status("PERMISSION_DENIED", "", scan, page_token=token)
        for reverse, position in ((False, b"0"), (True, b"z")):
            token = scan(range=allowed, limit=1, reverse=reverse).next_page_token
            self.expect_status("INVALID_ARGUMENT", "page_token", scan, range=allowed,
                               reverse=reverse, page_token=forge_token(token, position))

        # A snapshot belongs to its user, and each of its pages requires the permission.
        for key in (b"a{t}1", b"a{t}2", b"b{t}1", b"b{t}2"):
            call(secrets.root, "Kv", "Put", key=key)
        for prefix, status, text in ((b"a{t}", "PERMISSION_DENIED", ""),
                                     (b"b{t}", "OUT_OF_RANGE", "SNAPSHOT_LOST")):
            fields = {"range": {"prefix": prefix}, "limit": 1, "prefer_snapshot": True}
            token = call(secrets.root, "Kv", "Scan", **fields).next_page_token
            self.expect_status(status, text, scan, **fields, page_token=token)
        self.assertEqual(keys_of(scan, **fields), [b"b{t}1", b"b{t}2"])


class Clusters(backups.Test, clients.Assertions):
    VALUES = {b"key%03d" % i: b"%d" % i * 2000 for i in range(100)}

    def test_three_nodes_serve_every_level_and_fail_without_a_quorum(self):
        cluster = self.start_cluster(3, SHARDS, "limits.request_timeout_ms=1000")
        cluster.fill(self.VALUES)

        def scan(**fields):
            return cluster.call("scan", **fields)
        for level in LEVELS[:4]:
            self.assertEqual(keys_of(scan, limit=30, consistency=level), list(self.VALUES))
        for level in LEVELS[4:]:
            harness.wait_for(lambda level=level: keys_of(scan, limit=30, consistency=level) ==
                             list(self.VALUES), f"a complete {level} scan")

        # A token survives the loss of the gateway that issued it.
        token = scan(limit=50).next_page_token
        cluster.nodes[0].kill()
        self.assertEqual([item.key for item in scan(page_token=token).items],
                         list(self.VALUES)[50:])
        harness.wait_for(lambda: keys_of(scan, consistency="stale_ok") == list(self.VALUES),
                         "the remaining followers to catch up")
        cluster.nodes[1].kill()
        status = keys.status_of(cluster.client().scan, consistency="linearizable", timeout=None)
        self.assertIn(status, ("UNAVAILABLE", "DEADLINE_EXCEEDED"))
        harness.wait_for(lambda: keys_of(scan, consistency="stale_ok") == list(self.VALUES),
                         "the last node to serve a stale scan")

    def test_a_snapshot_survives_a_leader_transfer_but_not_its_node(self):
        cluster = self.start_cluster(3, 1)
        cluster.fill({b"{t}a": b"old", b"{t}b": b"old"})
        fields = {"range": {"prefix": b"{t}"}, "limit": 1, "prefer_snapshot": True}
        fields["page_token"] = cluster.call("scan", **fields).next_page_token
        holder = harness.wait_for(
            lambda: [node for node in cluster.nodes if node.metric("shardhost_scan_snapshots")],
            "a node to report the snapshot")[0]
        others = [node for node in cluster.nodes if node is not holder]
        cluster.wait_for_success("transfer", "0", others[0].node_id)
        cluster.fill({b"{t}b": b"new"})

        def scan_via(node):
            client = clients.connect(self, node.rpc_address)
            return clients.retry(lambda: client.scan(**fields))
        for node in cluster.nodes:
            page = scan_via(node)
            self.assertEqual(([item.value for item in page.items], page.is_snapshot),
                             ([b"old"], True))
        holder.kill()
        self.expect_status("OUT_OF_RANGE", "SNAPSHOT_LOST", lambda: scan_via(others[1]))
        holder.start()
        self.expect_status("OUT_OF_RANGE", "SNAPSHOT_LOST", lambda: scan_via(holder))

    def test_a_corrupt_shard_fails_only_the_scans_that_need_it(self):
        cluster = self.start_cluster(1, 4)
        node = cluster.nodes[0]
        cluster.fill(self.VALUES)
        cluster.back_up()
        self.assertEqual(node.stop(), 0)
        for table in node.data_dir.glob("lsm/shard-2/*.sst"):
            table.write_bytes(bytes(16) + table.read_bytes()[16:])
        node.start(wait=False)

        def details():
            try:
                return self.fail(f"a scan returned {len(cluster.client().scan().items)} keys")
            except grpc.RpcError as error:
                return error.details()
        harness.wait_for(lambda: "SHARD_QUARANTINED" in details(), "the shard to be quarantined")
        self.assertIn("(shard 2)", details())
        self.assertEqual(keys_of(cluster.client().scan, segment=1, total_segments=2),
                         [key for key in self.VALUES if sharding.shard_of(key, 4) % 2 == 1])

    def test_scans_fail_until_a_restore_and_do_not_activate_shards(self):
        old = self.start_cluster(1, SHARDS)
        self.assertEqual(keys_of(old.client().scan), [])
        old.fill({b"only": b"v"})
        self.assertEqual(keys_of(old.client().scan, consistency="linearizable"), [b"only"])
        backup = old.back_up()
        self.assertEqual({path.name for path in old.nodes[0].data_dir.glob("lsm/shard-*")} -
                         {f"shard-{SHARDS}"}, {f"shard-{sharding.shard_of(b'only', SHARDS)}"})
        old.destroy()

        new = self.create_cluster(1, SHARDS, *self.settings, "backup.await_restore=true")
        new.start()
        self.expect_status("UNAVAILABLE", "RESTORING", new.client().scan)
        new.json("restore", backup)
        self.assertEqual(keys_of(new.client().scan), [b"only"])


if __name__ == "__main__":
    harness.main()
