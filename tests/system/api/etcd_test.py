"""Tests the parts of the etcd API in which a comparison with etcd says little: large requests and
responses, flow control, credentials, failures and shutdown."""

import concurrent.futures
import json
import socket

import grpc

from support import clients, etcd, harness, http2
from support.cluster import Cluster
from support.etcd import prefix
from support.keys import settings
from support.users import UsersTest

MIB = 1 << 20


class OneNode(harness.NodeTest, clients.Assertions):
    flags = ("--total-shards", "2", *settings(etcd__progress_interval_ms=100))

    def setUp(self):
        self.client = etcd.Client(self, self.node.rpc_address)

    def watch(self, **fields):
        stream = self.client.open("Watch")
        stream.send(create_request=fields)
        self.assertTrue(stream.receive().created)
        return stream

    def test_responses_and_revisions_may_exceed_a_frame(self):
        keys = [b"large/%02d" % number for number in range(15)]
        value = bytes(1_400_000)
        for key in keys:
            self.client.call("Put", key=key, value=value)
        listing = self.client.call("Range", **prefix(b"large"), sort_order="DESCEND")
        self.assertEqual([(each.key, each.value) for each in listing.kvs],
                         [(key, value) for key in reversed(keys)])
        whole, fragments = (self.watch(**prefix(b"large"), prev_kv=True, fragment=fragment)
                            for fragment in (False, True))
        deletion = self.client.call("DeleteRange", **prefix(b"large"), prev_kv=True)
        self.assertEqual(list(deletion.prev_kvs), list(reversed(listing.kvs)))
        self.assertEqual([event.prev_kv for event in whole.receive().events],
                         list(deletion.prev_kvs))
        self.assertEqual([fragments.receive().fragment for _ in keys], [True] * 14 + [False])

    def test_invalid_requests_change_nothing(self):
        revision = self.client.call("Status").header.revision
        self.expect_status("INVALID_ARGUMENT", "etcdserver: request is too large", self.client.call,
                           method="Put", key=b"k", value=bytes(3 * MIB // 2))
        self.expect_status("INVALID_ARGUMENT", "etcdserver: request is too large", self.client.call,
                           method="Put", key=bytes(4097))
        self.expect_status("INVALID_ARGUMENT", "invalid sort option", self.client.call,
                           method="Range", key=b"k", sort_target=9)
        self.expect_status("INTERNAL", "error unmarshalling", self.client.call, method="Txn",
                           success=[{"request_put": {"key": b"k"}}, {"request_txn": b"\xff"}])
        nested = {"request_put": {"key": b"k", "value": bytes(1_400_000)}}
        for _ in range(20):
            nested = {"request_txn": etcd.rpc.TxnRequest(success=[nested]).SerializeToString()}
        self.expect_status("INVALID_ARGUMENT", "etcdserver: request is too large", self.client.call,
                           method="Txn", success=[nested])
        self.expect_status("FAILED_PRECONDITION", "etcdserver: authentication is not enabled",
                           self.client.call, method="Authenticate")
        self.assertEqual(self.client.call("Status").header.revision, revision)

    def test_a_watch_continues_after_its_client_has_stalled(self):
        stream = self.client.open("Watch")
        stream.send(create_request=prefix(b"slow"))
        stream.half_close()
        harness.wait_for(lambda: self.node.metric("gateway_etcd_watches", "gateway") == 1,
                         "the watch to be the only one")
        paused = self.node.metric("gateway_etcd_watches_paused_total", "gateway")
        revisions = []
        while self.node.metric("gateway_etcd_watches_paused_total", "gateway") == paused:
            response = self.client.call("Put", key=b"slow/", value=bytes(MIB))
            revisions.append(response.header.revision)
        self.assertEqual([event.kv.mod_revision for event in stream.receive_events(len(revisions))],
                         revisions)

    def test_an_idle_watch_reports_the_revisions_of_other_keys(self):
        stream = self.watch(key=b"idle", progress_notify=True)
        revision = self.client.call("Put", key=b"other").header.revision
        harness.wait_for(lambda: stream.receive().header.revision == revision, "a notification")

    def test_a_watch_in_the_past_may_have_a_long_key(self):
        revision = self.client.call("Put", key=b"past").header.revision
        stream = self.watch(key=b"pas" + bytes(1_400_000), range_end=b"pat",
                            start_revision=revision)
        self.assertEqual(stream.receive_events(1)[0].kv.key, b"past")

    def attach_keys(self, lease, batch_count):
        for batch in range(batch_count):
            self.client.call("Txn", success=[
                {"request_put": {"key": b"leased/%d/%d" % (batch, number), "lease": lease}}
                for number in range(128)])

    def test_a_revocation_does_not_delay_the_keep_alives_of_other_leases(self):
        revoked, live = (self.client.call("LeaseGrant", TTL=600).ID for _ in range(2))
        self.attach_keys(revoked, 400)
        stream = self.client.open("LeaseKeepAlive")
        with concurrent.futures.ThreadPoolExecutor() as pool:
            revocation = pool.submit(self.client.call, "LeaseRevoke", ID=revoked)
            while True:
                stream.send(ID=revoked)
                stream.send(ID=live)
                first, second = stream.receive(), stream.receive()
                if 0 in (first.TTL, second.TTL):
                    break
            revocation.result()
        self.assertEqual([(first.ID, first.TTL), (second.ID, second.TTL)],
                         [(live, 600), (revoked, 0)])

    def test_a_revocation_returns_when_all_keys_are_deleted(self):
        lease = self.client.call("LeaseGrant", TTL=600).ID
        self.attach_keys(lease, 80)
        self.client.call("LeaseRevoke", ID=lease)
        self.assertEqual(self.client.call("Range", **prefix(b"leased"), count_only=True).count, 0)

    def test_a_message_of_a_stream_cannot_expand_beyond_its_charge(self):
        renew = self.client.channel.unary_stream("/etcdserverpb.Lease/LeaseKeepAlive")
        self.expect_status("INVALID_ARGUMENT", "etcdserver: request is too large",
                           lambda: next(renew(b"\x78\x00" * 20_000, harness.TIMEOUT_S)))

    def test_long_keys_are_listed_sorted_watched_and_deleted(self):
        keys = [b"long/%04091d" % number for number in range(3000)]
        lease = self.client.call("LeaseGrant", TTL=600).ID
        for first in range(0, len(keys), 100):
            self.client.call("Txn", success=[{"request_put": {"key": key, "lease": lease}}
                                             for key in keys[first:first + 100]])
        for first in range(0, len(keys), 500):
            page = self.client.call("Range", key=keys[first], range_end=b"long0", limit=500)
            self.assertEqual(([each.key for each in page.kvs], page.count),
                             (keys[first:first + 500], len(keys) - first))
        for limit in (1, 2500):
            page = self.client.call("Range", **prefix(b"long"), sort_order="DESCEND", limit=limit)
            self.assertEqual([each.key for each in page.kvs], keys[::-1][:limit])
        self.expect_status("INVALID_ARGUMENT", "etcdserver: too many operations in txn request",
                           self.client.call, method="Txn",
                           success=[{"request_delete_range": prefix(b"long")},
                                    {"request_put": {"key": b"k"}}])
        watch = self.watch(**prefix(b"long"))
        self.client.call("LeaseRevoke", ID=lease)
        self.assertEqual([event.kv.key for event in watch.receive().events], keys)

    def test_a_half_closed_stream_ends_when_it_has_no_watches(self):
        revision = self.client.call("Put", key=b"compacted").header.revision
        self.client.call("Compact", revision=revision)
        empty, compacted = self.client.open("Watch"), self.watch(key=b"k", start_revision=1)
        for stream in (empty, compacted):
            stream.half_close()
        self.assertIsNone(empty.receive())
        self.assertEqual(compacted.receive().compact_revision, revision)
        self.assertIsNone(compacted.receive())

    def test_streams_and_bursts_of_calls_do_not_block_their_connection(self):
        watch = self.client.channel.unary_stream("/etcdserverpb.Watch/Watch",
                                                 etcd.rpc.WatchRequest.SerializeToString,
                                                 etcd.rpc.WatchResponse.FromString)
        request = etcd.rpc.WatchRequest(create_request={"key": b"burst/end"})

        # An earlier burst must not lead to a limit on streams, for which gRPC core would wait.
        for call in [self.client.start("Put", key=b"burst") for _ in range(1000)]:
            call.result()

        # The deadline of a watch includes the whole burst.
        watches = [watch(request, 2 * harness.TIMEOUT_S)
                   for _ in range(5000 if harness.LONG else 1500)]
        self.assertTrue(all(next(each).created for each in watches))
        lease = self.client.call("LeaseGrant", TTL=10).ID
        renewals = self.client.open("LeaseKeepAlive")

        def renew():
            renewals.send(ID=lease)
            self.assertEqual(renewals.receive().TTL, 10)
        renew()
        with harness.repeating(renew):
            for call in [self.client.start("Put", key=b"burst") for _ in range(5000)]:
                call.result()
        self.client.call("Put", key=b"burst/end", lease=lease)
        self.assertTrue(all(next(each).events for each in watches))
        for each in watches:
            each.cancel()

    def test_keep_alives_are_answered_in_order(self):
        lease = self.client.call("LeaseGrant", TTL=600).ID
        expected = [(lease, 600) if number % 2 else (number, 0) for number in range(3000)]
        stream = self.client.open("LeaseKeepAlive")
        for each, _ in expected:
            stream.send(ID=each)
        stream.half_close()
        self.assertEqual([(each.ID, each.TTL) for each in iter(stream.receive, None)], expected)


class SmallBudget(harness.NodeTest, clients.Assertions):
    flags = ("--total-shards", "2", *settings(memory__limit_bytes="512MiB"))

    def test_a_rejected_burst_does_not_end_watches_or_leases(self):
        client = etcd.Client(self, self.node.rpc_address)
        lease = client.call("LeaseGrant", TTL=600).ID
        watch, renewals = client.open("Watch"), client.open("LeaseKeepAlive")
        watch.send(create_request={"key": b"end"})
        renewals.send(ID=lease)
        self.assertEqual((watch.receive().created, renewals.receive().TTL), (True, 600))

        # The calls accumulate in the client, which then sends them faster than they complete.
        with self.node.paused("gateway"):
            calls = [client.start("Put", key=b"burst")
                     for _ in range(100_000 if harness.LONG else 20_000)]
        self.assertEqual({call.details() for call in calls}, {"", "etcdserver: too many requests"})
        renewals.send(ID=lease)
        self.assertEqual(renewals.receive().TTL, 600)
        client.call("Put", key=b"end", lease=lease)
        self.assertTrue(watch.receive().events)

    def test_size_limits_do_not_invite_a_retry(self):
        client = etcd.Client(self, self.node.rpc_address)
        too_large = ("RESOURCE_EXHAUSTED", "larger than max")
        for method, fields in (("Put", {"key": bytes(60 * MIB)}),
                               ("Watch", {"create_request": {"key": bytes(60 * MIB)}})):
            self.expect_status(*too_large, client.call, method=method, **fields)
        self.expect_status("INVALID_ARGUMENT", "etcdserver: request is too large", client.call,
                           method="Txn", compare=[{}] * 200_000)

        client.call("Put", key=b"big", value=bytes(MIB))
        reads = [{"request_range": {"key": b"big"}}] * 100
        self.expect_status("RESOURCE_EXHAUSTED", "request was executed", client.call, method="Txn",
                           success=[{"request_put": {"key": b"applied"}}, *reads])
        self.assertEqual(client.call("Range", key=b"applied").count, 1)
        status, error = etcd.JsonClient(self, self.node.http_address()).call(
            "/v3/kv/txn", {"success": [{"request_range": {"key": "Ymln"}}] * 100})
        self.assertEqual((status, error["code"]), (413, 8))

        # These keys need more memory than the gateway has, although their encoding would fit.
        for batch in range(96):
            client.call("Txn", success=[{"request_put": {"key": b"s/%d/%d" % (batch, number)}}
                                        for number in range(128)])
        self.expect_status(*too_large, client.call, method="Txn",
                           success=[{"request_range": prefix(b"s")}] * 128)

    def test_a_client_may_send_a_whole_burst_before_it_reads(self):
        connection = http2.Connection(self.node.rpc_address)
        self.addCleanup(connection.close, reset=True)
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        renewal, put = http2.message(b"\x08\x01"), http2.message(b"\x0a\x01k")
        connection.send(http2.call(1, "/etcdserverpb.Lease/LeaseKeepAlive", renewal, end=False))
        connection.read_messages(1, 1)
        connection.socket.settimeout(harness.TIMEOUT_S)

        # The gateway disconnects a client that has not read for 30 seconds, and with a sanitizer,
        # it needs longer for the full burst.
        count = 30_000 if harness.SANITIZED else 100_000
        connection.socket.sendall(http2.for_streams(
            count, lambda stream: http2.call(stream + 2, "/etcdserverpb.KV/Put", put)))
        connection.socket.setblocking(False)
        connection.send(http2.frame(http2.DATA, 0, 1, renewal))
        connection.read_messages(1, 2)


class Credentials(UsersTest, clients.Assertions):
    def test_tokens_are_passwords(self):
        node = self.start(*self.keys.secret, *settings(auth__required="true"))
        admin = self.keys.user(node, "add", "admin", "--admin")
        writer = self.keys.user(node, "add", "writer", "--write", "")
        self.wait_for_status(node, writer, 200, "/time")
        anonymous = etcd.Client(self, node.rpc_address)
        self.expect_status("INVALID_ARGUMENT", "etcdserver: user name is empty", anonymous.call,
                           method="Range", key=b"k")
        for password in ("", "x" * 32):
            self.expect_status("INVALID_ARGUMENT", "etcdserver: authentication failed",
                               anonymous.call, method="Authenticate", password=password)
        self.expect_status("PERMISSION_DENIED", "etcdserver: permission denied",
                           etcd.Client(self, node.rpc_address, [("token", writer)]).call,
                           method="Put", key=b"k")

        token = anonymous.call("Authenticate", name="admin", password=admin).token
        client = etcd.Client(self, node.rpc_address, [("token", token)])
        watch, renewals = client.open("Watch"), client.open("LeaseKeepAlive")
        watch.send(create_request={"key": b"k"})
        renewals.send(ID=1)
        self.assertEqual((watch.receive().created, renewals.receive().ID), (True, 1))

        # The Go client omits its token when it authenticates again on the same connection.
        client.metadata = ()
        self.assertEqual(client.call("Authenticate", password=admin).token, token)
        self.keys.user(node, "remove", "admin")
        for stream in (watch, renewals):
            self.expect_status("UNAUTHENTICATED", "etcdserver: invalid auth token", stream.receive)


class Failures(clients.Assertions):
    def put(self, client, value):
        """Returns once the key has the value. A failed attempt may also have written it."""
        clients.retry(lambda: client.call("Put", key=b"k", value=value))

    def expect_value(self, stream, value):
        while not any(event.kv.value == value for event in stream.receive().events):
            pass

    def test_watches_survive_outages_unless_they_require_a_leader(self):
        cluster = Cluster(self, shards=1)
        nodes = cluster.bootstrap()
        (leader,) = (node for node in nodes if node.node_id in cluster.leaders().values())
        survivor, other = (node for node in nodes if node is not leader)
        client = etcd.Client(self, survivor.rpc_address)
        patient = client.open("Watch")
        strict = etcd.Client(self, survivor.rpc_address, [("hasleader", "true")]).open("Watch")
        for stream in (patient, strict):
            stream.send(create_request={"key": b"k"})
            self.assertTrue(stream.receive().created)
        self.assertEqual(len(client.call("MemberList").members), 3)
        json_client = etcd.JsonClient(self, survivor.http_address(),
                                      {"Grpc-Metadata-hasleader": "true"})
        members = json_client.call("/v3/cluster/member/list")[1]["members"]
        self.assertEqual({member["name"]: member["clientURLs"] for member in members},
                         {node.node_id: [f"http://{node.http_address()}"] for node in nodes})
        strict_json = json_client.open("/v3/watch", {"create_request": {}})

        leader.kill()
        self.put(client, b"1")
        for stream in (patient, strict):
            self.expect_value(stream, b"1")

        other.kill()
        with self.assertRaises(grpc.RpcError) as raised:
            self.expect_value(strict, b"never")
        self.assertEqual(raised.exception.details(), "etcdserver: no leader")
        self.assertEqual(json.loads(strict_json.readlines()[-1])["error"]["message"],
                         "etcdserver: no leader")
        for method, fields in (("Range", {"key": b"k", "serializable": True}), ("Status", {}),
                               ("Put", {"key": b"k"})):
            self.expect_status("UNAVAILABLE", "etcdserver: no leader", client.call, method=method,
                               **fields)
        for path in ("/livez", "/health?serializable=true"):
            self.assertEqual(survivor.http("gateway", "GET", path).status, 200)

        other.start()
        self.put(client, b"2")
        self.expect_value(patient, b"2")

    def test_a_restore_keeps_keys_and_leases_and_compacts_all_revisions(self):
        target = settings(backup__target=harness.make_directory("backups"))
        source, restored = (Cluster(self, *target, size=1, shards=shards).start()
                            for shards in (2, 3))
        old, new = (etcd.Client(self, each.nodes[0].rpc_address) for each in (source, restored))
        lease = old.call("LeaseGrant", TTL=600).ID
        for key in (b"k/1", b"k/2", b"k/1"):
            old.call("Put", key=key, value=key, lease=lease)
        before = old.call("Range", **prefix(b"k"))
        watch = new.open("Watch")
        watch.send(create_request=prefix(b"k"))
        self.assertTrue(watch.receive().created)

        restored.json("restore", source.back_up())
        after = new.call("Range", **prefix(b"k"))
        self.assertEqual(after.kvs, before.kvs)
        self.assertGreaterEqual(after.header.revision, before.header.revision + 10**9)
        self.assertEqual(new.call("LeaseTimeToLive", ID=lease, keys=True).keys, [b"k/1", b"k/2"])
        self.assertEqual(watch.receive().compact_revision, after.header.revision)
        self.expect_status("OUT_OF_RANGE", "has been compacted", new.call, method="Range",
                           key=b"k/1", revision=before.header.revision)

    def test_the_totals_of_the_cluster_include_keyspaces(self):
        node = harness.Node(harness.make_directory("totals"), "--total-shards", "2")
        self.addCleanup(node.kill)
        client = etcd.Client(self, node.start().rpc_address)

        def expect_keys(count):
            harness.wait_for(lambda: f"keys    about {count}\n" in node.ctl("status").stdout,
                             f"{count} keys")
        for number in range(30):
            client.call("Put", key=b"%d/%d" % (number % 3, number))
        expect_keys(30)
        client.call("DeleteRange", **prefix(b"0"))
        expect_keys(20)
        self.assertEqual(node.stop(), 0)
        node.start()
        expect_keys(20)

    def test_a_shutdown_ends_streams_so_that_clients_reconnect(self):
        node = harness.Node(harness.make_directory("shutdown"), "--total-shards", "1")
        self.addCleanup(node.kill)
        client = etcd.Client(self, node.start().rpc_address)
        watch, renewals = client.open("Watch"), client.open("LeaseKeepAlive")
        watch.send(create_request={"key": b"k"})
        renewals.send(ID=1)
        self.assertEqual((watch.receive().created, renewals.receive().ID), (True, 1))
        self.assertEqual(node.stop(), 0)
        for stream in (watch, renewals):
            self.expect_status("UNAVAILABLE", "etcdserver: server stopped", stream.receive)


if __name__ == "__main__":
    harness.main()
