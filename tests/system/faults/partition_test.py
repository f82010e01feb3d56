"""Tests network partitions among three nodes in separate network namespaces.

The leader is disconnected silently, without a FIN or RST. The other nodes must keep serving
requests. After the partition heals, all nodes must converge without losing an acknowledged write. A
node in the minority must reject the requests that it cannot serve.

The long run repeatedly disconnects a node in a cluster with 1,024 shards, and prints the latency of
the first writes to the shards that the node led."""

import re
import sys
import time
import unittest

import grpc

from support import clients, harness, network, sharding
from support.cluster import Cluster

ROUNDS = 2
CUTS = 50


class Partition(unittest.TestCase):
    def setUp(self):
        self.nodes = Cluster(self, "--set", "limits.request_timeout_ms=3000", shards=1,
                             network=network.Network(self)).start().nodes
        self.number = 0

    def put(self, node):
        self.number += 1
        return node.http("gateway", "PUT", "/kv/key", str(self.number),
                         {"Idempotency-Key": f"write-{self.number}"}).status

    def leader(self):
        """Returns the node that reports itself as the leader of shard 0, or None."""
        return next((node for node in self.nodes if node.metric("raft_leader", shard_id=0)), None)

    def leader_and_others(self):
        harness.wait_for(lambda: all(self.put(node) == 200 for node in self.nodes),
                         "all nodes to accept writes")
        leader = harness.wait_for(self.leader, "a leader")
        return leader, [node for node in self.nodes if node is not leader]

    def test_fails_over_when_the_leader_is_silently_disconnected(self):
        for _ in range(ROUNDS):
            leader, others = self.leader_and_others()
            leader.machine.set_connected(False)
            started = time.monotonic()
            self.assertEqual(self.put(others[0]), 200)
            print(f"first write after {time.monotonic() - started:.3f} s", file=sys.stderr)
            written = str(self.number)
            for node in others:
                self.assertEqual(node.http("gateway", "GET", "/kv/key").body.decode(), written)
            leader.machine.set_connected(True)
            harness.wait_for(
                lambda node=leader: node.http(
                    "gateway", "GET", "/kv/key?consistency=stale_ok").body.decode() == written,
                f"{leader.node_id} to catch up")

    @staticmethod
    def get(node, level):
        response = node.http("gateway", "GET", f"/kv/key?consistency={level}")
        return response.status, response.body.decode()

    @staticmethod
    def rejection(node):
        """Sends a write and returns the error code and leader hint if the node rejects it. Returns
        None if the write succeeded, or if its outcome is unknown because the node has not yet
        detected the partition."""
        with clients.channel(node.endpoint) as channel:
            try:
                clients.StubClient(channel).put(key=b"other", value=b"", timeout=None)
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.UNAVAILABLE:
                    return (error.details().split(":")[0],
                            dict(error.trailing_metadata()).get("leader-hint"))
        return None

    def test_minority_rejects_writes_and_consistent_reads(self):
        leader, others = self.leader_and_others()
        before = str(self.number)
        network.cut(leader, *others)
        for node in others:
            harness.wait_for(lambda node=node: self.put(node) == 200,
                             "the majority to accept writes")
        after = str(self.number)
        harness.wait_for(lambda: self.rejection(leader) == ("QUORUM_UNAVAILABLE", None),
                         "the minority to reject writes")
        for level in ("lease", "linearizable", "bounded_staleness"):
            self.assertEqual(self.get(leader, level)[0], 503, level)
        self.assertEqual(self.get(leader, "stale_ok"), (200, before))
        network.heal(leader, *others)
        harness.wait_for(lambda: self.get(leader, "linearizable") == (200, after),
                         "the node to rejoin")
        harness.wait_for(lambda: self.get(leader, "stale_ok") == (200, after),
                         "its replica to catch up")

    def test_a_gateway_that_cannot_reach_the_leader_is_served_through_the_third_node(self):
        leader, others = self.leader_and_others()
        network.cut(others[0], leader)
        harness.wait_for(lambda: self.put(others[0]) == 200, "a write through the relay")
        self.assertEqual(self.get(others[0], "linearizable"), (200, str(self.number)))


@harness.long_only("partition")
class AllShards(unittest.TestCase):
    @staticmethod
    def shards_led_by(node):
        text = node.http("shardhost", "GET", "/metrics").body.decode()
        return {int(shard) for shard in re.findall(r'(?m)^raft_leader{shard_id="(\d+)"} 1', text)}

    @staticmethod
    def put_all(client, keys, idempotency_key):
        """Writes all keys concurrently."""
        put = client.method("Kv", "Put")
        calls = [put.future(client.request("Kv", "Put",
                                           {"key": key, "idempotency_key": idempotency_key}),
                            timeout=30) for key in keys]
        for call in calls:
            call.result()

    def test_first_write_latency_after_a_node_is_disconnected(self):
        nodes = Cluster(self, shards=1024, network=network.Network(self)).start().nodes
        gateways = [clients.StubClient(clients.channel(node.endpoint)) for node in nodes]
        keys = sharding.one_key_per_shard(1024)
        times = []
        for number in range(CUTS):
            for gateway in gateways:
                self.put_all(gateway, keys.values(), f"before {number}")
            # Let the cluster become idle.
            time.sleep(2)
            victim = max(nodes, key=lambda node: len(self.shards_led_by(node)))
            shards_led_by = [keys[shard] for shard in self.shards_led_by(victim) & keys.keys()]
            victim.machine.set_connected(False)
            started = time.monotonic()
            self.put_all(gateways[nodes.index(victim) - 1], shards_led_by, f"after {number}")
            times.append(time.monotonic() - started)
            print(f"{len(shards_led_by)} shards written after {times[-1]:.3f} s", flush=True)
            victim.machine.set_connected(True)
        print(f"{sum(duration <= 0.7 for duration in times)} of {CUTS} within 700 ms")


if __name__ == "__main__":
    network.main()
