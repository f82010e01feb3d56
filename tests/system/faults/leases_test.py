"""Tests that an abandoned etcd lease ends, and that a renewed lease survives, while the leader of
their keyspace keeps changing. The long version uses a TTL of 30 seconds."""

import contextlib
import itertools
import time

import grpc

from support import clients, etcd, harness
from support.cluster import Cluster
from support.commands import report

TTL_S, PERIOD_S, LIMIT_S = (30, 20, 90) if harness.LONG else (8, 5, 60)


class Leases(clients.Assertions):
    def setUp(self):
        self.cluster = Cluster(self, shards=6)
        self.nodes = self.cluster.bootstrap()
        self.cluster.wait_leaders_balanced()
        self.clients = {node: etcd.Client(self, node.endpoint) for node in self.nodes}
        self.call("Put", key=b"k")
        self.shard = self.cluster.wait_for_success("keyspace", "list")["keyspaces"][0]["shard"]

    def call(self, method, **fields):
        def attempt():
            for node in self.cluster.running():
                with contextlib.suppress(grpc.RpcError):
                    return self.clients[node].call(method, **fields)
            return None
        return harness.wait_for(attempt, f"{method} to succeed")

    def leader(self):
        node_id = harness.wait_for(lambda: self.cluster.leaders().get(self.shard), "a leader")
        return next(node for node in self.nodes if node.node_id == node_id)

    def expect_end(self, disturb, period_s):
        """Calls `disturb` once per period until an abandoned lease has ended."""
        live = self.call("LeaseGrant", TTL=TTL_S).ID
        started = time.monotonic()
        abandoned = self.call("LeaseGrant", TTL=TTL_S).ID

        def renew():
            self.assertEqual(self.call("LeaseKeepAlive", ID=live).TTL, TTL_S)
            time.sleep(TTL_S / 10)

        def has_ended():
            return self.call("LeaseTimeToLive", ID=abandoned).TTL < 0

        with harness.repeating(renew):
            for count in itertools.count(1):
                harness.wait_for(lambda due=started + count * period_s:
                                 has_ended() or time.monotonic() >= due, "the next disturbance")
                if has_ended():
                    break
                self.assertLess(time.monotonic() - started, LIMIT_S, "the lease still exists")
                disturb()
        elapsed_s = time.monotonic() - started
        self.assertGreaterEqual(elapsed_s, TTL_S)
        report(f"a lease of {TTL_S} s ended after {elapsed_s:.1f} s and {count - 1} restarts")

    def test_a_node_that_keeps_crashing_does_not_keep_a_lease_alive(self):
        node = self.leader()

        def crash():
            # If the node has received any shard, it might as well have been that of the keyspace.
            if node.node_id in self.cluster.leaders().values():
                self.cluster.wait_for_success("transfer", str(self.shard), node.node_id)
            node.kill()
            node.start()
        self.expect_end(crash, PERIOD_S)

    def test_restarts_of_the_leader_do_not_keep_a_lease_alive(self):
        """Every restart hits the leader, which is the worst order of a rolling restart."""
        def restart():
            node = self.leader()
            self.cluster.stop(node)
            self.cluster.start(node)
        self.expect_end(restart, PERIOD_S / 2)


if __name__ == "__main__":
    harness.main()
