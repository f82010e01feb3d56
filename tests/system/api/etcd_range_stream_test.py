"""Tests what happens between the pages of a RangeStream: writes, compactions, stalls, changes of
the user, and failures. etcd_differential_test.py compares its results and errors with etcd's."""

import concurrent.futures
import functools
import itertools
from collections.abc import Iterator

import grpc

from support import clients, etcd, harness
from support.cluster import Cluster
from support.etcd import ALL_KEYS, prefix
from support.keys import settings
from support.keyspace_usage import Tenant, UsageTest, counts_of

MIB = 1 << 20

# Three values fill a page, so the keys have 12 pages.
KEYS = [b"k/%02d" % number for number in range(36)]
VALUE = b"v" * 300_000

# Without this option, the client's library would receive several pages before they are read.
FIXED_WINDOW = ("grpc.http2.bdp_probe", 0)


def fill(client: etcd.Client) -> None:
    for key in KEYS:
        client.call("Put", key=key, value=VALUE)


def pause_stream(client: etcd.Client, **fields: object) -> Iterator:
    """Reads the first page of a stream, and returns an iterator over all of its pages."""
    stream = client.stream_range(**prefix(b"k"), **fields)
    return itertools.chain([next(stream)], stream)


def connect_slowly(address: str) -> grpc.Channel:
    return clients.channel(address, FIXED_WINDOW)


class OneNode(harness.NodeTest, clients.Assertions):
    flags = ("--total-shards", "1", *settings(memory__limit_bytes="512MiB"))

    def setUp(self) -> None:
        self.client = etcd.Client(self, self.node.rpc_address, connect=connect_slowly)
        self.client.call("DeleteRange", **ALL_KEYS)
        fill(self.client)

    def budget_bytes(self) -> float:
        return self.node.metric("gateway_budget_bytes", "gateway")

    def page_count(self) -> float:
        return self.node.metric("kv_requests_total", "gateway", operation="etcd_range_stream",
                                status="success")

    def test_only_the_last_page_has_the_header_and_the_count(self) -> None:
        for limit, sizes in ((0, [3] * 12), (6, [3, 3]), (7, [3, 3, 1]), (36, [3] * 12)):
            *earlier, last = pages = [each.range_response
                                      for each in pause_stream(self.client, limit=limit)]
            self.assertEqual([len(page.kvs) for page in pages], sizes)
            self.assertEqual({field.name for page in earlier for field, _ in page.ListFields()},
                             {"kvs"})
            self.assertEqual((last.count, last.more), (36, sum(sizes) < 36))
            self.assertTrue(last.header.member_id and last.header.raft_term)

    def test_later_writes_are_invisible(self) -> None:
        for fields in ({}, {"revision": -1}, {"limit": 30},
                       {"revision": self.client.call("Status").header.revision - 1}):
            expected = self.client.call("Range", **prefix(b"k"), **fields)
            stream = pause_stream(self.client, **fields)
            self.client.call("DeleteRange", key=KEYS[20], range_end=KEYS[25])
            self.client.call("Put", key=KEYS[26] + b"/%d" % expected.header.revision)
            self.client.call("Put", key=KEYS[27], value=b"%d" % expected.header.revision)
            self.assertTrue(etcd.merge_pages(stream) == expected, fields)

    def test_a_compaction_ends_only_the_streams_of_earlier_revisions(self) -> None:
        earlier = pause_stream(self.client)
        revision = self.client.call("Put", key=b"other").header.revision
        current = pause_stream(self.client)
        self.client.call("Compact", revision=revision)
        self.expect_status("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted",
                           etcd.merge_pages, pages=earlier)
        self.assertEqual([each.key for each in etcd.merge_pages(current).kvs], KEYS)

    def test_a_sort_target_requires_a_single_page(self) -> None:
        fields = {**prefix(b"k"), "sort_target": "MOD"}
        self.client.call("Put", key=KEYS[0], value=VALUE)
        listing = self.client.call("RangeStream", **fields, keys_only=True)
        self.assertEqual([each.key for each in listing.kvs], KEYS[1:] + KEYS[:1])
        self.expect_status("UNIMPLEMENTED", "custom sort orders",
                           lambda: next(self.client.stream_range(**fields)))

    def test_a_client_that_stops_reading_holds_one_page(self) -> None:
        harness.wait_for(lambda: self.budget_bytes() < MIB, "an idle budget")
        before = self.page_count()
        streams = [self.client.stream_range(**prefix(b"k")) for _ in range(5)]
        harness.wait_for(lambda: self.page_count() >= before + 5, "the first pages")
        self.assertEqual(len(self.client.call("RangeStream", **prefix(b"k")).kvs), len(KEYS))
        self.assertEqual(self.page_count(), before + 5 + 12)
        self.assertIn(self.budget_bytes() // MIB, (4, 5))
        for stream in streams:
            stream.cancel()
        harness.wait_for(lambda: self.budget_bytes() < MIB, "the pages to be freed")

    def test_a_stream_can_be_canceled_while_it_waits_for_a_page(self) -> None:
        harness.wait_for(lambda: self.budget_bytes() < MIB, "an idle budget")
        with self.node.paused("shardhost"):
            client = etcd.Client(self, self.node.rpc_address)
            stream = client.stream_range(**prefix(b"k"))
            harness.wait_for(lambda: self.budget_bytes() > MIB, "the reservation of the page")
            stream.cancel()
            client.channel.close()
            harness.wait_for(lambda: self.budget_bytes() < MIB, "the reservation to be returned")
        self.assertEqual(self.client.call("RangeStream", **prefix(b"k")).count, len(KEYS))

    def test_a_range_and_the_pages_of_all_streams_may_exceed_the_budget(self) -> None:
        limit_bytes = int(self.node.metric("gateway_budget_limit_bytes", "gateway"))
        for number in range(limit_bytes // MIB):
            self.client.call("Put", key=b"large/%03d" % number, value=bytes(MIB))
        self.expect_status("RESOURCE_EXHAUSTED", "larger than max", self.client.call,
                           method="Range", **prefix(b"large"))
        client = etcd.Client(self, self.node.rpc_address)
        self.assertEqual(sum(len(page.range_response.kvs[0].value)
                             for page in client.stream_range(**prefix(b"large"))),
                         limit_bytes // MIB * MIB)

        # The pages of these streams exceed the budget, so some of them wait for memory.
        count = 2 * limit_bytes // MIB
        with concurrent.futures.ThreadPoolExecutor(count) as pool:
            sizes = pool.map(lambda _: sum(1 for _ in client.stream_range(**prefix(b"large"),
                                                                          limit=3)), range(count))
            self.assertEqual(list(sizes), [3] * count)


class Users(UsageTest):
    def connect(self, token: str) -> etcd.Client:
        return etcd.Client(self, self.cluster.nodes[0].endpoint, [("token", token)],
                           functools.partial(self.keys.channel, options=[FIXED_WINDOW]))

    def add_reader(self, name: str) -> etcd.Client:
        client = self.connect(self.cluster.json("user", "add", name, "--keyspace", "shop",
                                                "--read", "k/")["token"])
        clients.retry(lambda: client.call("Status"), (grpc.StatusCode.UNAUTHENTICATED,))
        return client

    def wait_until_rejected(self, client: etcd.Client) -> None:
        harness.wait_for(lambda: client.start("Range", key=KEYS[0]).exception(), "a rejection")

    def test_every_page_requires_the_permission(self) -> None:
        self.start(1)
        fill(Tenant(self, "shop").wait_until_known().clients[0])
        client = self.add_reader("restricted")
        self.assertEqual(client.call("RangeStream", **prefix(b"k")).count, len(KEYS))
        for fields in (ALL_KEYS, {"key": b"k/", "range_end": b"l"}):
            self.expect_status("PERMISSION_DENIED", "etcdserver: permission denied",
                               lambda fields=fields: next(client.stream_range(**fields)))

        stream = pause_stream(client)
        self.cluster.json("user", "set", "restricted", "--keyspace", "shop", "--read", "other/")
        self.wait_until_rejected(client)
        self.expect_status("PERMISSION_DENIED", "etcdserver: permission denied", etcd.merge_pages,
                           pages=stream)

        client = self.add_reader("removed")
        stream = pause_stream(client)
        self.cluster.json("user", "remove", "removed")
        self.wait_until_rejected(client)
        self.expect_status("UNAUTHENTICATED", "", etcd.merge_pages, pages=stream)

    def test_the_usage_counts_pages_and_the_rate_limit_counts_streams(self) -> None:
        self.start(1, *settings(limits__user_requests_per_s=2))
        shop = Tenant(self, "shop").wait_until_known()
        client = shop.clients[0]
        for key in KEYS[:8]:
            clients.retry(functools.partial(client.call, "Put", key=key, value=bytes(MIB)),
                          (grpc.StatusCode.RESOURCE_EXHAUSTED,))
        reader = self.add_reader("reader")
        streams = [reader.stream_range(**prefix(b"k")) for _ in range(20)]
        completed = 0
        for stream in streams:
            try:
                first = next(stream)
            except grpc.RpcError as error:
                self.assertEqual(error.details(), "etcdserver: too many requests")
            else:
                self.assertEqual(etcd.merge_pages([first, *stream]).count, 8)
                completed += 1
        self.assertIn(completed, range(1, 20))
        harness.wait_for(lambda: counts_of(self.usage()["shop"]).get(("range", "success")) ==
                         8 * completed, "the pages to be counted")
        usage = self.usage()["shop"]
        self.assertEqual(counts_of(usage)["range", "overloaded"], 20 - completed)
        self.assertEqual(usage["counters"]["read_bytes"] // MIB, 8 * completed)


class Failures(clients.Assertions):
    def test_a_stream_survives_the_leader_but_not_its_gateway(self) -> None:
        cluster = Cluster(self, shards=1)
        nodes = cluster.bootstrap()
        (leader,) = (node for node in nodes if node.node_id in cluster.leaders().values())
        survivor = next(node for node in nodes if node is not leader)
        client = etcd.Client(self, survivor.rpc_address, connect=connect_slowly)
        fill(client)
        expected = client.call("Range", **prefix(b"k"))
        stream = pause_stream(client)
        leader.kill()
        listing = etcd.merge_pages(stream)
        self.assertGreater(listing.header.raft_term, expected.header.raft_term)
        expected.header.raft_term = listing.header.raft_term
        self.assertTrue(listing == expected)

        stream = pause_stream(client)
        self.assertEqual(survivor.stop(), 0)
        self.expect_status("UNAVAILABLE", "", etcd.merge_pages, pages=stream)


if __name__ == "__main__":
    harness.main()
