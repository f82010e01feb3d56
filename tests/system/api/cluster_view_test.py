"""Tests that Meta.WatchCluster sends the current view immediately and then streams changes, and
that epochs increase across restarts."""

import json
import queue
import threading
import time

import grpc

from support import clients, harness


class Watch:
    """A WatchCluster stream that is read by a background thread."""

    def __init__(self, client, epoch=0):
        self.views = queue.SimpleQueue()
        self.seen = []
        self.call = client.method("Meta", "WatchCluster")(
            client.request("Meta", "WatchCluster", {"epoch": epoch}))
        self.status = None
        self.thread = threading.Thread(target=self._read, daemon=True)
        self.thread.start()

    def _read(self):
        try:
            for view in self.call:
                self.views.put(view)
        except grpc.RpcError as error:
            self.status = error.code()
        self.views.put(None)

    def next(self):
        """Returns the next view, or None if the stream has ended."""
        view = self.views.get(timeout=harness.TIMEOUT_S)
        if view is not None:
            self.seen.append(view)
        return view

    def until(self, condition):
        """Returns the next view that satisfies the condition."""
        while True:
            view = self.next()
            if view is None:
                raise AssertionError(f"the stream ended: {self.status}")
            if condition(view):
                return view

    def close(self):
        self.call.cancel()
        self.thread.join()

    def epochs(self):
        return [view.epoch for view in self.seen]


class WatchTest(harness.NodeTest):
    keep_ports = True

    def setUp(self):
        self.client = clients.connect(self, self.node.rpc_address)

    def watch(self, epoch=0):
        watch = Watch(self.client, epoch)
        self.addCleanup(watch.close)
        return watch

    def expect_increasing(self, epochs):
        self.assertEqual(epochs, sorted(set(epochs)))

    def expect_change(self, watch, before):
        """Waits for a view newer than `before`, and then until the node is the leader again."""
        watch.until(lambda view: view.epoch > before.epoch)
        self.node.wait_ready()
        harness.wait_for(self.is_serving, "puts to succeed again")
        if not self.leads(watch.seen[-1]):
            watch.until(self.leads)

    def leads(self, view):
        return any(node.id == "node0" and node.role == "leader" for node in view.nodes)

    def test_the_view_is_sent_immediately_and_lists_nodes_and_leaders(self):
        self.client.put(key=b"a", value=b"1")
        view = self.watch().until(lambda view: self.leads(view) and view.shards)
        self.assertGreater(view.epoch, 0)
        self.assertEqual(len(view.nodes), 1)
        self.assertEqual(view.nodes[0].addr, self.node.rpc_address)
        for shard in view.shards:
            self.assertEqual([(replica.node_id, replica.leader) for replica in shard.replicas],
                             [("node0", True)])

    def test_the_node_is_listed_with_the_address_that_the_client_dialed(self):
        """The dialed address can differ from the listen address, for example when a client connects
        through a container's published port."""
        self.client.put(key=b"a", value=b"1")
        for authority, expected in (("127.0.0.1:17447", "127.0.0.1:17447"),
                                    ("db.example:17447", "db.example:17447"),
                                    ("db.example", "db.example"), ("[::1]", "[::1]"),
                                    ("db.example:0", self.node.rpc_address),
                                    ("made up", self.node.rpc_address)):
            with self.subTest(authority):
                channel = clients.channel(self.node.rpc_address,
                                          ("grpc.default_authority", authority))
                self.addCleanup(channel.close)
                watch = Watch(clients.StubClient(channel))
                self.addCleanup(watch.close)
                self.assertEqual(watch.until(self.leads).nodes[0].addr, expected)
        port = self.node.rpc_address.rsplit(":", 1)[1]
        for role in ("gateway", "gossip"):
            response = self.node.http(role, "GET", "/meta/cluster",
                                      headers={"Host": "db.localhost:80"})
            self.assertEqual(json.loads(response.body)["nodes"][0]["addr"], f"db.localhost:{port}")

    def leads_all_shards(self, view):
        return len(view.shards) == 1024 and all(
            any(replica.leader for replica in shard.replicas) for shard in view.shards)

    def test_the_view_lists_shards_that_were_never_written(self):
        view = self.watch().until(self.leads_all_shards)
        self.assertEqual([shard.id for shard in view.shards], list(range(1024)))

    def test_the_elections_of_all_shards_are_coalesced_into_few_views(self):
        """Views are sent at least 100 ms apart, except for views that report a change in a
        process's state."""
        watch = self.watch()
        before = watch.until(self.leads_all_shards)
        watch.seen.clear()
        started = time.monotonic()
        self.node.kill_role("shardhost")
        self.expect_change(watch, before)
        if not self.leads_all_shards(watch.seen[-1]):
            watch.until(self.leads_all_shards)
        self.assertLess(len(watch.seen), (time.monotonic() - started) * 10 + 10)

    def test_watch_from_the_current_epoch_receives_only_changes(self):
        self.client.put(key=b"a", value=b"1")
        first = self.watch()
        current = first.next()
        resumed = self.watch(epoch=current.epoch)
        self.node.kill_role("shardhost")
        self.assertGreater(resumed.next().epoch, current.epoch)
        self.node.wait_ready()

    def test_a_watch_with_a_future_epoch_receives_no_views(self):
        """No view is sent until the cluster's epoch exceeds the requested epoch."""
        watch = self.watch(epoch=2**64 - 1)
        self.client.put(key=b"a", value=b"1")
        watch.close()
        self.assertEqual(watch.next(), None)

    def test_a_shardhost_restart_produces_a_new_view(self):
        self.client.put(key=b"a", value=b"1")
        watch = self.watch()
        before = watch.until(self.leads)
        self.node.kill_role("shardhost")
        self.expect_change(watch, before)
        self.expect_increasing(watch.epochs())

    def test_epochs_increase_across_process_and_node_restarts(self):
        self.client.put(key=b"a", value=b"1")
        last = self.watch().until(self.leads).epoch
        for kill in (lambda: self.node.kill_role("gateway"),
                     lambda: self.node.kill_role("gossip"),
                     lambda: (self.node.kill_role("gossip"), self.node.kill_role("gateway")),
                     self.restart_all):
            kill()
            self.node.wait_ready()
            harness.wait_for(self.is_serving, "puts to succeed again")
            watch = self.watch()
            view = watch.until(self.leads)
            # A restarted gateway must not serve a view older than the one it receives from gossip.
            self.assertGreaterEqual(watch.seen[0].epoch, last)
            last = view.epoch
            self.expect_increasing(watch.epochs())
        self.node.kill_role("shardhost")
        self.expect_change(watch, view)

    def restart_all(self):
        self.node.kill()
        self.node.start()

    def is_serving(self):
        try:
            self.client.put(key=b"probe", value=b"", timeout=10)
            return True
        except grpc.RpcError:
            return False

    def test_a_watch_survives_a_gossip_restart(self):
        self.client.put(key=b"a", value=b"1")
        watch = self.watch()
        before = watch.until(self.leads)
        self.node.kill_role("gossip")
        self.node.wait_ready()
        self.node.kill_role("shardhost")
        self.expect_change(watch, before)
        self.expect_increasing(watch.epochs())

    def test_remaining_watchers_receive_changes_after_others_cancel(self):
        watches = [self.watch() for _ in range(50)]
        first = [watch.next() for watch in watches]
        for watch in watches[::2]:
            watch.close()
        self.node.kill_role("shardhost")
        for watch, before in list(zip(watches, first))[1::2]:
            self.expect_change(watch, before)

    def test_a_watch_is_closed_when_the_server_stops(self):
        watch = self.watch()
        watch.next()
        self.assertEqual(self.node.stop(), 0)
        while watch.next() is not None:
            pass
        self.assertEqual(watch.status, grpc.StatusCode.UNAVAILABLE)
        self.node.start()


if __name__ == "__main__":
    harness.main()
