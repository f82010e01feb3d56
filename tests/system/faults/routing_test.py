"""Tests request routing by gateways during partial partitions and over slow links.

The tests print how long the clients had to wait, but make no assertions about these times."""

import concurrent.futures
import os
import sys
import time
import unittest

import grpc

from support import clients, harness, keys, network, sharding
from support.cluster import Cluster

SHARDS = 15
KEYS = tuple(sharding.one_key_per_shard(SHARDS).values())

# The deadline is shorter than the 30 seconds after which a node with a failed link would transfer
# leadership of its shards.
DEADLINE_S = 20

# Tests that count link failures use longer timeouts, so that a busy machine does not cause spurious
# failures.
LONG_TIMERS = keys.settings(raft__election_timeout_min_ms=2000, raft__election_timeout_max_ms=2200)
SLOW_MBIT_PER_S = 3


def wait_relayed(gateway, count):
    harness.wait_for(lambda: gateway.metric("gateway_shardhosts_relayed", "gateway") == count,
                     f"{gateway.node_id} to reach {count} shardhosts through relays")


class RoutingTest(unittest.TestCase):
    def start_nodes(self, count, *flags):
        """Starts a cluster in which every node leads some shards."""
        self.network = network.Network(self)
        cluster = Cluster(self, *flags, size=count, shards=SHARDS, network=self.network).start()
        self.flags = (*cluster.seed_flags(), *cluster.flags)
        self.versions = {}
        nodes = cluster.nodes
        harness.wait_healthy(nodes[0])
        self.expect_service(self.connect(nodes[0]), "no fault")
        harness.wait_for(lambda: all(node.metric("raft_leader") > 0 for node in nodes),
                         "every node to lead a shard")
        return nodes

    def connect(self, gateway):
        return clients.connect(self, gateway.rpc_address)

    def write_once(self, client, key, value):
        """Sends a conditional put without an idempotency key. If the gateway sent the put twice,
        the second attempt would fail with a version mismatch, which fails the test."""
        put = client.method("Kv", "Put")
        fields = {"key": key, "value": value,
                  "if_match": self.versions.get(key, (0, 0))}
        try:
            version = put(client.request("Kv", "Put", fields), timeout=DEADLINE_S).version
        except grpc.RpcError as error:
            self.assertEqual(error.details().split(":")[0], "COMMIT_TIMEOUT")
            fields = {"key": key, "value": value, "idempotency_key": os.urandom(8).hex()}
            version = put(client.request("Kv", "Put", fields), timeout=DEADLINE_S).version
        self.versions[key] = (version.term, version.index)

    def expect_service(self, client, situation, value_bytes=8):
        """Writes and reads every shard concurrently. A write may fail only if it had no idempotency
        key and was sent just as a partition began. Its retry must succeed."""
        def use(key):
            value = os.urandom(value_bytes)
            self.write_once(client, key, value)
            get = client.request("Kv", "Get", {"key": key})
            self.assertEqual(client.method("Kv", "Get")(get, timeout=DEADLINE_S).value, value)

        started = time.monotonic()
        with concurrent.futures.ThreadPoolExecutor(len(KEYS)) as pool:
            list(pool.map(use, KEYS))
        print(f"{situation}: served after {time.monotonic() - started:.2f} s", file=sys.stderr)


class PartialPartitions(RoutingTest):
    def test_a_node_serves_clients_while_one_of_its_links_is_down(self):
        first, second, third = self.start_nodes(3)
        client = self.connect(first)
        for other, situation in ((second, "one link down"), (third, "after a degraded link")):
            network.cut(first, other)
            self.expect_service(client, situation)
            wait_relayed(first, 1)
            self.expect_service(client, "through the relay")
            network.heal(first, other)
            wait_relayed(first, 0)
            harness.wait_healthy(first)

    def test_a_standalone_gateway_reaches_every_shardhost_through_the_others(self):
        secret = keys.Keys()
        nodes = self.start_nodes(5, *secret.secret)
        gateway = self.network.add_gateway(5, *self.flags).start()
        client = self.connect(gateway)
        faults = {
            "requests lost": (lambda node: network.cut_one_way(gateway, node),
                              lambda node: network.heal_one_way(gateway, node)),
            "responses lost": (lambda node: network.cut_one_way(node, gateway),
                               lambda node: network.heal_one_way(node, gateway)),
            "large packets lost": (lambda node: network.drop_large_packets(gateway, node),
                                   lambda node: network.pass_large_packets(gateway, node)),
        }
        harness.wait_healthy(gateway)
        for situation, (inject, heal_fault) in faults.items():
            leader = max(nodes, key=lambda node: node.metric("raft_leader"))
            inject(leader)
            self.expect_service(client, situation, value_bytes=3000)
            wait_relayed(gateway, 1)
            self.expect_service(client, "through the relay", value_bytes=3000)
            heal_fault(leader)
            wait_relayed(gateway, 0)

        network.cut(gateway, *nodes[:4])
        wait_relayed(gateway, 4)
        self.expect_service(client, "four links down")
        network.heal(gateway, *nodes[:4])
        wait_relayed(gateway, 0)

        # The first two relays that the gateway tries cannot reach the shardhost either.
        network.cut(nodes[0], gateway, nodes[1], nodes[2])
        wait_relayed(gateway, 1)
        self.expect_service(client, "two relays cut off")

    def test_a_gateway_that_starts_during_a_partition_serves_clients_and_admin_calls(self):
        secret = keys.Keys()
        nodes = self.start_nodes(3, *secret.secret)
        gateway = self.network.add_gateway(3, *self.flags)

        # In at least one iteration, the gateway must read the user list from a leader that it
        # cannot reach directly. The active admin process is on the first node.
        for reachable in nodes[1:]:
            others = [node for node in nodes if node is not reachable]
            network.cut(gateway, *others)
            gateway.start()
            self.expect_service(self.connect(gateway), "two links down from the start")
            result = secret.ctl(gateway, "user", "list")
            self.assertEqual(result.returncode, 0, result.stderr)
            harness.wait_healthy(gateway)
            gateway.stop()
            network.heal(gateway, *others)


class SlowLinks(RoutingTest):
    def expect_no_disturbance(self, gateway):
        self.assertEqual(gateway.http("gateway", "GET", "/health/quick").status, 200)
        self.assertEqual(gateway.metric("gateway_shardhosts_lost_total", "gateway"), 0)

    def test_a_distant_gateway_connects_with_a_secret_and_stays_connected(self):
        secret = keys.Keys()
        nodes = self.start_nodes(3, *secret.secret)
        gateway = self.network.add_gateway(3, *self.flags)
        network.delay(gateway, *nodes, round_trip_ms=500)
        gateway.start()
        harness.wait_healthy(gateway)
        self.expect_service(self.connect(gateway), "500 ms away")
        result = secret.ctl(gateway, "user", "list")
        self.assertEqual(result.returncode, 0, result.stderr)
        harness.wait_for(lambda: secret.ctl(gateway, "ok-to-stop", "n0").returncode == 0,
                         "ok-to-stop to succeed")
        self.expect_no_disturbance(gateway)

    def test_large_values_on_a_slow_link_do_not_cause_a_link_timeout(self):
        test_network = network.Network(self)
        flags = ("--total-shards", "1", *LONG_TIMERS)
        node = test_network.add_node(0, *flags).start()
        gateway = test_network.add_gateway(1, *network.seed_flags([0]), *flags).start()
        harness.wait_healthy(gateway)
        client = self.connect(gateway)

        # Transferring one value takes longer than the timeout after which a link is considered
        # unresponsive.
        network.limit_bandwidth(node, mbit_per_s=SLOW_MBIT_PER_S)
        network.limit_bandwidth(node, mbit_per_s=SLOW_MBIT_PER_S, incoming=True)
        value = os.urandom(1 << 20)
        client.put(key=b"large", value=value)
        self.assertEqual(client.get(key=b"large").value, value)
        self.assertEqual(gateway.metric("gateway_shardhosts_lost_total", "gateway"), 0)


if __name__ == "__main__":
    network.main()
