"""Tests Increment and Txn over gRPC: their results, retries, validation, limits and permissions."""

from support import clients, harness, members, sharding
from support.keys import Keys, bearer, settings

SHARDS = ("--total-shards", "4")
INT64_MAX = 2**63 - 1
MIB = 1 << 20
FAILED_PRECONDITION, ALREADY_EXISTS = 9, 6


def op(kind, key, **fields):
    """Returns an Op message as a dictionary. `if_match` is a (term, index) pair."""
    if "if_match" in fields:
        fields["if_match"] = dict(zip(("term", "index"), fields["if_match"]))
    return {kind: {"key": key, **fields}}


def pair(version):
    return version.term, version.index


class Case(clients.Assertions):
    def start(self, *flags):
        node = harness.Node(harness.make_directory(self._testMethodName[5:25]), *SHARDS, *flags)
        self.addCleanup(node.kill)
        return node.start()


class SharedNode(Case, harness.NodeTest):
    flags = (*SHARDS, *settings(lsm__block_cache_bytes="1MiB"))

    def setUp(self):
        self.client = clients.connect(self, self.node.rpc_address)

    def values(self, *keys):
        """Reads the keys in one transaction. The value of a missing key is None."""
        response = self.client.txn(ops=[op("get", key) for key in keys])
        self.assertTrue(response.succeeded)
        self.assertFalse(response.HasField("version"))
        return [each.get.value if each.get.HasField("version") else None
                for each in response.results]

    def test_increment_counts_from_zero_and_stores_decimal_text(self):
        self.assertEqual(self.client.increment(key=b"counter", delta=5).value, 5)
        response = self.client.increment(key=b"counter", delta=-12)
        stored = self.client.get(key=b"counter")
        self.assertEqual((response.value, response.ttl_ms, stored.value), (-7, 0, b"-7"))
        self.assertEqual(stored.version, response.version)

    def test_increment_applies_its_ttl_only_to_a_new_key(self):
        self.assertEqual(self.client.increment(key=b"window", delta=1, ttl_ms=600_000).ttl_ms,
                         600_000)
        self.assertIn(self.client.increment(key=b"window", delta=1, ttl_ms=10**9).ttl_ms,
                      range(1, 600_001))
        self.client.put(key=b"permanent", value=b"1")
        self.assertEqual(self.client.increment(key=b"permanent", delta=1, ttl_ms=1).ttl_ms, 0)
        self.client.increment(key=b"brief", delta=7, ttl_ms=50)
        harness.wait_for(lambda: self.client.increment(key=b"brief", delta=0).value == 0,
                         "the counter to expire")

    def test_a_failed_increment_changes_nothing(self):
        for value, message in ((b"ten", "not a signed 64-bit"), (b"%d" % INT64_MAX, "overflow")):
            version = self.client.put(key=b"bad", value=value).version
            self.expect_status("FAILED_PRECONDITION", message, self.client.increment, key=b"bad",
                               delta=1)
            self.assertEqual(self.client.get(key=b"bad").version, version)

    def test_writes_share_one_version_and_conditions_see_the_earlier_state(self):
        version = pair(self.client.put(key=b"{w}old", value=b"1").version)
        response = self.client.txn(ops=[
            op("put", b"{w}new", value=b"v", if_match=(0, 0)), op("delete", b"{w}old"),
            op("check", b"{w}old", if_match=version), op("check", b"{w}old"),
            op("check", b"{w}new", if_match=(0, 0)), op("increment", b"{w}n", delta=3),
            op("delete", b"{w}missing")])
        results = response.results
        self.assertTrue(response.succeeded)
        self.assertEqual([each.WhichOneof("result") for each in results],
                         ["put", "delete", "check", "check", "check", "increment", "delete"])
        self.assertEqual((results[1].delete.tombstoned, results[6].delete.tombstoned,
                          results[5].increment.value), (True, False, 3))
        for written in (results[0].put, results[1].delete, results[5].increment,
                        self.client.get(key=b"{w}new"), self.client.get(key=b"{w}n")):
            self.assertEqual(written.version, response.version)
        self.assertEqual(self.values(b"{w}new", b"{w}old", b"{w}n"), [b"v", None, b"3"])

    def test_a_failed_transaction_writes_nothing_and_reports_every_key(self):
        version = pair(self.client.txn(ops=[op("put", b"{f}" + name, value=b"text")
                                            for name in (b"a", b"b", b"c", b"d")]).version)
        response = self.client.txn(ops=[
            op("put", b"{f}a", value=b"changed"), op("put", b"{f}b", if_match=(0, 0)),
            op("delete", b"{f}c", if_match=(1, 10**6)), op("increment", b"{f}d", delta=1),
            op("check", b"{f}e"), op("increment", b"{f}f", delta=1)])
        self.assertFalse(response.succeeded or response.HasField("version"))
        self.assertEqual([(each.code, pair(each.current_version)) for each in response.results],
                         [(0, version), (ALREADY_EXISTS, version), (FAILED_PRECONDITION, version),
                          (FAILED_PRECONDITION, version), (FAILED_PRECONDITION, (0, 0)),
                          (0, (0, 0))])
        self.assertIn("expected 1.1000000, found", response.results[2].message)
        self.assertFalse(any(each.WhichOneof("result") for each in response.results))
        self.assertEqual(self.values(b"{f}a", b"{f}c", b"{f}f"), [b"text", b"text", None])

    def test_a_read_only_transaction_reports_expiry_like_a_get(self):
        self.client.txn(ops=[op("put", b"{e}brief", value=b"1", ttl_ms=50),
                             op("put", b"{e}long", value=b"2", ttl_ms=600_000)])
        harness.wait_for(lambda: self.values(b"{e}brief", b"{e}long") == [None, b"2"],
                         "the key to expire")
        for level in ("lease", "linearizable", "bounded_staleness", "stale_ok"):
            brief, long = self.client.txn(ops=[op("get", key, consistency=level)
                                               for key in (b"{e}brief", b"{e}long")]).results
            self.assertFalse(brief.get.HasField("version"))
            self.assertIn(int(long.get.meta["ttl_ms"]), range(1, 600_000))

    def test_rejects_invalid_transactions(self):
        put = op("put", b"{i}a")
        shard = sharding.shard_of(b"a", 4)
        neighbor = next(key for key in (b"b%d" % i for i in range(99))
                        if sharding.shard_of(key, 4) == shard)
        for ops, message in (
                ([], "has 0 operations"),
                ([op("check", b"{i}a")] * 129, "it must have 1 to 128"),
                ([put, {}], "ops[1] must contain exactly one"),
                ([put, op("get", b"{i}b")], "ops[1]: a transaction cannot combine gets"),
                ([put, op("delete", b"{i}a")], "ops[1]: ops[0] writes the same key"),
                ([op("put", b"{i}a", idempotency_key="x")], "must be set on the transaction"),
                ([put, op("put", b"{j}a")], "cart/{42}/items"),
                ([op("get", b"a"), op("get", neighbor)], "same hash tag"),
                ([put, op("put", b"{i}b", value=bytes(MIB + 1))], "ops[1]: value has")):
            self.expect_status("INVALID_ARGUMENT", message, self.client.txn, ops=ops)
        self.assertEqual(self.values(b"{i}a"), [None])

    def test_serves_transactions_that_do_not_fit_in_the_block_cache(self):
        keys = [b"{big}%03d" % i for i in range(128)]
        value = bytes(range(256)) * 125
        versions = [pair(self.client.put(key=key, value=value).version) for key in keys]
        self.client.method("Admin", "CompactShards")(self.client.request(
            "Admin", "CompactShards",
            {"shards": [sharding.shard_of(b"big", 4)], "flush_only": True}), timeout=60)
        self.assertEqual(self.node.stop(), 0)
        self.client = clients.connect(self, self.node.start().rpc_address)
        self.assertEqual(self.values(*keys), [value] * 128)
        failed = self.client.txn(ops=[op("increment", keys[0]),
                                      *(op("put", key) for key in keys[1:])])
        self.assertEqual([pair(each.current_version) for each in failed.results], versions)
        self.assertTrue(self.client.txn(ops=[op("delete", key, if_match=version)
                                             for key, version in zip(keys, versions)]).succeeded)

    def test_limits_the_response_to_what_a_default_client_accepts(self):
        self.client.put(key=b"{l}large", value=bytes(MIB))
        self.client.put(key=b"{l}smaller", value=bytes(MIB - 200))
        three = [op("get", b"{l}large")] * 3
        self.assertLessEqual(self.client.txn(ops=[*three, op("get", b"{l}smaller")]).ByteSize(),
                             4 * MIB)
        for count in (4, 128):
            self.expect_status("RESOURCE_EXHAUSTED", "read fewer keys", self.client.txn,
                               ops=[op("get", b"{l}large")] * count)


class Retries(Case):
    def test_a_retry_returns_the_original_response_after_a_crash(self):
        node = self.start()
        client = clients.connect(self, node.rpc_address)
        requests = (
            ("increment", {"key": b"{r}n", "delta": 2, "ttl_ms": 10**7}),
            ("txn", {"ops": [op("check", b"{r}a", if_match=(9, 9)), op("put", b"{r}n")]}),
            ("txn", {"ops": [op("increment", b"{r}n", delta=3), op("put", b"{r}a")]}),
            ("txn", {"ops": [op("delete", b"{r}a")]}))

        def send_all(client):
            return [getattr(client, method)(idempotency_key=f"request {i}", **fields)
                    for i, (method, fields) in enumerate(requests)]
        responses = send_all(client)
        self.assertEqual([each.succeeded for each in responses[1:]], [False, True, True])
        self.assertEqual(send_all(client), responses)
        node.kill()
        client = clients.connect(self, node.start().rpc_address)
        self.assertEqual(send_all(client), responses)
        self.assertEqual(client.get(key=b"{r}n").value, b"5")
        self.expect_status("INVALID_ARGUMENT", "a different request", client.increment,
                           **{**requests[0][1], "delta": 3}, idempotency_key="request 0")


class Settings(Case):
    def test_authorizes_every_operation_and_scopes_idempotency_keys(self):
        keys = Keys()
        node = self.start(*keys.secret)
        client = clients.connect(self, node.rpc_address)
        grants = ("--read", "{t}r", "--write", "{t}w", "--read", "{t}both", "--write", "{t}both")
        tokens = {name: keys.user(node, "add", name, *grants) for name in ("alice", "bob")}
        harness.wait_for(lambda: node.http("gateway", "GET", "/kv/%7Bt%7Dr",
                                           headers=bearer(tokens["bob"])).status == 404,
                         "the gateway to load the users")

        def call(method, user="alice", **fields):
            return client.method("Kv", method)(client.request("Kv", method, fields), timeout=30,
                                               metadata=bearer(tokens[user]).items())
        for kind, allowed in (("get", b"rb"), ("check", b"rb"), ("put", b"wb"), ("delete", b"wb"),
                              ("increment", b"b")):
            first = op("get" if kind == "get" else "check", b"{t}both")
            for key in (b"{t}r", b"{t}w", b"{t}both", b"{t}other"):
                if key[3] in allowed:
                    call("Txn", ops=[first, op(kind, key)])
                else:
                    self.expect_status("PERMISSION_DENIED", "ops[1]", call, method="Txn",
                                       ops=[first, op(kind, key)])
        for key in (b"{t}r", b"{t}w"):
            self.expect_status("PERMISSION_DENIED", "both read and write", call, method="Increment",
                               key=key)
        self.expect_status("PERMISSION_DENIED", 'may not write this key: "{t}r" (ops[1])', call,
                           method="Txn", ops=[op("put", b"{t}both"), op("put", b"{t}r")])
        self.assertFalse(call("Get", key=b"{t}both").HasField("version"))
        add = op("increment", b"{t}both", delta=1)
        responses = [call("Txn", user, ops=[add], idempotency_key="a")
                     for user in ("alice", "bob", "alice")]
        self.assertEqual([each.results[0].increment.value for each in responses], [1, 2, 1])
        self.assertEqual([call("Increment", user, **add["increment"], idempotency_key="b").value
                          for user in ("alice", "bob", "alice")], [3, 4, 3])

    def test_only_the_outcomes_of_writers_are_stored(self):
        keys = Keys()
        node = self.start(*keys.secret)
        client = clients.connect(self, node.rpc_address)
        writer = keys.user(node, "add", "writer", "--read", "{t}", "--write", "{t}")
        reader = keys.user(node, "add", "reader", "--read", "{t}")
        harness.wait_for(lambda: node.http("gateway", "GET", "/kv/%7Bt%7D",
                                           headers=bearer(reader)).status == 404,
                         "the gateway to load the users")

        def txn(token, idempotency_key, operation):
            fields = {"ops": [operation], "idempotency_key": idempotency_key}
            return client.method("Kv", "Txn")(client.request("Kv", "Txn", fields), timeout=30,
                                              metadata=bearer(token).items())
        check, add = op("check", b"{t}n"), op("increment", b"{t}n", delta=1)
        self.assertFalse(txn(writer, "check", check).succeeded)
        self.assertFalse(txn(reader, "check", check).succeeded)
        txn(writer, "add", add)
        self.assertTrue(txn(reader, "check", check).succeeded)
        self.assertFalse(txn(writer, "check", check).succeeded)

    def test_the_checks_of_a_reader_create_no_log_entry(self):
        keys = Keys()
        node = self.start(*keys.secret)
        client = clients.connect(self, node.rpc_address)
        keys.user(node, "set", "anonymous", "--admin")
        reader = keys.user(node, "add", "reader", "--read", "{t}")
        harness.wait_for(lambda: node.http("gateway", "GET", "/kv/%7Bt%7D",
                                           headers=bearer(reader)).status == 404,
                         "the gateway to load the user")
        version = pair(client.put(key=b"{t}a", value=bytes(MIB)).version)
        client.put(key=b"{t}deleted")
        client.delete(key=b"{t}deleted")
        checks = [op("check", key, **condition) for key in (b"{t}a", b"{t}missing", b"{t}deleted")
                  for condition in ({}, {"if_match": version}, {"if_match": (0, 0)})]
        cases = [[check] for check in checks] + [checks, checks[:2] * 4]

        # A writer's checks with an idempotency key go through the log and serve as the reference.
        expected = [client.txn(ops=ops, idempotency_key=str(i)) for i, ops in enumerate(cases)]
        before = client.put(key=b"{t}marker").version.index
        for ops, logged in zip(cases, expected):
            for idempotency_key in ("", "id"):
                fields = {"ops": ops, "idempotency_key": idempotency_key}
                response = client.method("Kv", "Txn")(client.request("Kv", "Txn", fields),
                                                      timeout=30, metadata=bearer(reader).items())
                self.assertEqual((response.succeeded, response.results),
                                 (logged.succeeded, logged.results))

        # The leader may append a few entries of its own.
        self.assertLess(client.put(key=b"{t}marker").version.index - before, len(cases))


class ThreeNodes(members.Test):
    def test_replicates_a_transaction_of_the_maximum_size(self):
        value = bytes(range(256)) * 63 + bytes(230)
        keys = [b"{max}%03d" % i for i in range(128)]
        for node in self.nodes:
            with clients.channel(node.rpc_address) as channel:
                client = clients.StubClient(channel)
                response = client.txn(ops=[op("put", key, value=value) for key in keys],
                                      idempotency_key="largest")
                reads = [op("get", key, consistency="stale_ok") for key in keys]
                harness.wait_for(
                    lambda client=client, reads=reads, version=response.version:
                    [(each.get.value, each.get.version) for each in client.txn(ops=reads).results]
                    == [(value, version)] * 128, f"{node.node_id} to apply the transaction")


if __name__ == "__main__":
    harness.main()
