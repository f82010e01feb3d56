"""Three nodes with networks of their own.  The leader's node loses its network without a word: no
FIN, no RST.  The others go on; when the network is back, there is one view, and no acknowledged
write is lost.  Clients reach every node all the time, and are told what it can do.

    NK_CUTS          so often a node is cut off that leads some of 1,024 shards, and it is printed
                     how long the first writes to them took (default 0; the acceptance run is 50)"""

import os
import re
import sys
import time
import unittest

import grpc

import clients
import harness
import network
import sharding

ROUNDS = 2
CUTS = int(os.environ.get("NK_CUTS", "0"))


class Partition(unittest.TestCase):
    def setUp(self):
        self.nodes = network.start_three_nodes(self, "--total-shards", "1",
                                               "--set", "limits.request_timeout_ms=3000")
        self.number = 0

    def put(self, node):
        self.number += 1
        return node.http("gateway", "PUT", "/kv/key", str(self.number),
                         {"Idempotency-Key": f"write-{self.number}"}).status

    def leader(self):
        """The node whose shardhost leads the shard, as it says itself."""
        for node in self.nodes:
            for line in node.http("shardhost", "GET", "/metrics").body.decode().splitlines():
                if line.startswith('raft_leader{shard_id="0"}') and line.endswith(" 1"):
                    return node
        return None

    def leader_and_others(self):
        harness.wait_for(lambda: all(self.put(node) == 200 for node in self.nodes), "all to serve")
        leader = harness.wait_for(self.leader, "a leader")
        return leader, [node for node in self.nodes if node is not leader]

    def test_a_silent_network(self):
        for _ in range(ROUNDS):
            leader, others = self.leader_and_others()
            leader.machine.plug(False)
            began = time.monotonic()
            self.assertEqual(self.put(others[0]), 200)
            print(f"first write after {time.monotonic() - began:.3f} s", file=sys.stderr)
            written = str(self.number)
            for node in others:
                self.assertEqual(node.http("gateway", "GET", "/kv/key").body.decode(), written)
            leader.machine.plug(True)
            harness.wait_for(
                lambda node=leader: node.http(
                    "gateway", "GET", "/kv/key?consistency=stale_ok").body.decode() == written,
                f"{leader.node_id} to catch up")

    @staticmethod
    def get(node, level):
        answer = node.http("gateway", "GET", f"/kv/key?consistency={level}")
        return answer.status, answer.body.decode()

    @staticmethod
    def refusal(node):
        """What a client of the node is told about a write that was not done.  None: it was done, or
        it is not known, since the node has not noticed yet whom it has lost."""
        with clients.channel(f"{node.address}:7447") as channel:
            try:
                clients.StubClient(channel).put(key=b"other", value=b"", timeout=None)
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.UNAVAILABLE:
                    return (error.details().split(":")[0],
                            dict(error.trailing_metadata()).get("leader-hint"))
        return None

    def test_a_minority_refuses(self):
        leader, others = self.leader_and_others()
        before = str(self.number)
        network.cut(leader, *others)
        for node in others:
            harness.wait_for(lambda node=node: self.put(node) == 200, "the majority to go on")
        after = str(self.number)
        harness.wait_for(lambda: self.refusal(leader) == ("QUORUM_UNAVAILABLE", None), "a refusal")
        for level in ("lease", "linearizable", "bounded_staleness"):
            self.assertEqual(self.get(leader, level)[0], 503, level)
        self.assertEqual(self.get(leader, "stale_ok"), (200, before))
        network.heal(leader, *others)
        harness.wait_for(lambda: self.get(leader, "linearizable") == (200, after),
                         "the node to be back")
        harness.wait_for(lambda: self.get(leader, "stale_ok") == (200, after),
                         "its replica to catch up")

    def test_a_gateway_that_cannot_reach_the_leader_is_served_through_the_third_node(self):
        leader, others = self.leader_and_others()
        network.cut(others[0], leader)
        harness.wait_for(lambda: self.put(others[0]) == 200, "a write through the relay")
        self.assertEqual(self.get(others[0], "linearizable"), (200, str(self.number)))


@unittest.skipIf(CUTS == 0, "by hand: NK_CUTS=50")
class AllShards(unittest.TestCase):
    @staticmethod
    def led(node):
        text = node.http("shardhost", "GET", "/metrics").body.decode()
        return {int(shard) for shard in re.findall(r'(?m)^raft_leader{shard_id="(\d+)"} 1', text)}

    @staticmethod
    def put_all(client, keys, tag):
        """At once."""
        put = client.method("Kv", "Put")
        calls = [put.future(client.request("Kv", "Put", {"key": key, "idempotency_key": tag}),
                            timeout=30) for key in keys]
        for call in calls:
            call.result()

    def test_the_first_write_to_each_shard_of_a_node_that_is_cut_off(self):
        nodes = network.start_three_nodes(self)
        links = [clients.StubClient(clients.channel(f"{node.address}:7447")) for node in nodes]
        keys = sharding.one_key_each(1024)
        times = []
        for number in range(CUTS):
            for link in links:
                self.put_all(link, keys.values(), f"before {number}")
            time.sleep(2)  # the cluster is idle
            victim = max(nodes, key=lambda node: len(self.led(node)))
            led = [keys[shard] for shard in self.led(victim) & keys.keys()]
            victim.machine.plug(False)
            began = time.monotonic()
            self.put_all(links[nodes.index(victim) - 1], led, f"after {number}")
            times.append(time.monotonic() - began)
            print(f"{len(led)} shards written after {times[-1]:.3f} s", flush=True)
            victim.machine.plug(True)
        print(f"{sum(took <= 0.7 for took in times)} of {CUTS} within 700 ms")


if __name__ == "__main__":
    network.main()
