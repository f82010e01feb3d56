"""Three nodes with networks of their own.  The leader's node loses its network without a word: no
FIN, no RST.  The others go on; when the network is back, there is one view, and no acknowledged
write is lost.  Clients reach every node all the time, and are told what it can do.

    NK_CUTS          so often a node is cut off that leads some of 1,024 shards, and it is printed
                     how long the first writes to them took (default 0; the acceptance run is 50)"""

import os
import re
import subprocess
import sys
import time
import unittest

import grpc

import clients
import harness
import sharding

ADDRESS = "10.99.0.{}"
ROUNDS = 2
CUTS = int(os.environ.get("NK_CUTS", "0"))


def ip(*words):
    subprocess.run(["ip", *words], check=True)


class PrivateNode(harness.Node):
    """A node in a network namespace, with a cable to the bridge of the test."""

    def __init__(self, number, directory, *flags):
        super().__init__(directory, *flags)
        self.node_id = f"n{number}"
        self.address = ADDRESS.format(number + 1)
        self.cable = f"cable{number}"
        # pylint: disable-next=consider-using-with
        self.keeper = subprocess.Popen(harness.dying_with_us("unshare", "--net", "sleep", "inf"))
        own = os.readlink("/proc/self/ns/net")
        harness.wait_for(lambda: os.readlink(f"/proc/{self.keeper.pid}/ns/net") != own,
                         "a network namespace")
        ip("link", "add", self.cable, "type", "veth", "peer", "name", "eth0", "netns",
           str(self.keeper.pid))
        ip("link", "set", self.cable, "master", "bridge", "up")
        self.wrapper = ("nsenter", f"--net=/proc/{self.keeper.pid}/ns/net")
        self.ip("addr", "add", f"{self.address}/24", "dev", "eth0")
        self.ip("link", "set", "eth0", "up")
        self.ip("link", "set", "lo", "up")

    def ip(self, *words):
        subprocess.run([*self.wrapper, "ip", *words], check=True)

    def address_flags(self):
        return ("--rpc-addr", f"{self.address}:7447", "--http-addr", f"{self.address}:8080")

    def plug(self, is_in):
        ip("link", "set", self.cable, "up" if is_in else "down")

    def lose(self, other):
        """The two send each other packets that no interface takes."""
        for here, there in ((self, other), (other, self)):
            here.ip("neighbour", "replace", there.address, "lladdr", "02:00:00:00:00:01",
                    "nud", "permanent", "dev", "eth0")

    def find(self, other):
        for here, there in ((self, other), (other, self)):
            here.ip("neighbour", "delete", there.address, "dev", "eth0")


def start_private_cluster(case, *flags, prepare=lambda node: None):
    """Three nodes for the test `case`; they and their networks end with it.  `prepare` gets each
    before it starts."""
    ip("link", "set", "lo", "up")
    ip("link", "add", "bridge", "type", "bridge")
    ip("addr", "add", ADDRESS.format(254) + "/24", "dev", "bridge")
    ip("link", "set", "bridge", "up")
    seeds = ",".join(ADDRESS.format(i + 1) + ":7447" for i in range(3))
    nodes = [PrivateNode(i, harness.make_directory(f"{case._testMethodName}-n{i}"),
                         "--seed-nodes", seeds, *flags)
             for i in range(3)]

    def end():
        for node in nodes:
            node.kill()
            ip("link", "delete", node.cable)
            node.keeper.kill()
            node.keeper.wait()
        ip("link", "delete", "bridge")
    case.addCleanup(end)
    for node in nodes:
        prepare(node)
        node.start(wait=False)
    for node in nodes:
        node.wait_ready()
    return nodes


def main_in_own_network():
    """The program once more, in a network namespace in which it may do what it likes."""
    if "--inside" not in sys.argv:
        os.execvp("unshare", ["unshare", *([] if os.geteuid() == 0 else ["--map-root-user"]),
                              "--net", sys.executable, "-B", *sys.argv, "--inside"])
    sys.argv.remove("--inside")
    harness.main()


class Partition(unittest.TestCase):
    def setUp(self):
        self.nodes = start_private_cluster(self, "--total-shards", "1",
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
            leader.plug(False)
            began = time.monotonic()
            self.assertEqual(self.put(others[0]), 200)
            print(f"first write after {time.monotonic() - began:.3f} s", file=sys.stderr)
            written = str(self.number)
            for node in others:
                self.assertEqual(node.http("gateway", "GET", "/kv/key").body.decode(), written)
            leader.plug(True)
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
        for node in others:
            leader.lose(node)
        for node in others:
            harness.wait_for(lambda node=node: self.put(node) == 200, "the majority to go on")
        after = str(self.number)
        harness.wait_for(lambda: self.refusal(leader) == ("QUORUM_UNAVAILABLE", None), "a refusal")
        for level in ("lease", "linearizable", "bounded_staleness"):
            self.assertEqual(self.get(leader, level)[0], 503, level)
        self.assertEqual(self.get(leader, "stale_ok"), (200, before))
        for node in others:
            leader.find(node)
        harness.wait_for(lambda: self.get(leader, "linearizable") == (200, after),
                         "the node to be back")
        harness.wait_for(lambda: self.get(leader, "stale_ok") == (200, after),
                         "its replica to catch up")

    def test_a_gateway_that_cannot_reach_the_leader_names_it(self):
        """The third node hears both, so the leader stays, unless the leaderships are being
        spread."""
        def names_leader():
            leader, others = self.leader_and_others()
            others[0].lose(leader)
            told = self.refusal(others[0]) or self.refusal(others[0])
            others[0].find(leader)
            return told == ("NOT_LEADER", f"{leader.address}:7447")
        harness.wait_for(names_leader, "the leader to be named")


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
        nodes = start_private_cluster(self)
        links = [clients.StubClient(clients.channel(f"{node.address}:7447")) for node in nodes]
        keys = sharding.one_key_each(1024)
        times = []
        for number in range(CUTS):
            for link in links:
                self.put_all(link, keys.values(), f"before {number}")
            time.sleep(2)  # the cluster is idle
            victim = max(nodes, key=lambda node: len(self.led(node)))
            led = [keys[shard] for shard in self.led(victim) & keys.keys()]
            victim.plug(False)
            began = time.monotonic()
            self.put_all(links[nodes.index(victim) - 1], led, f"after {number}")
            times.append(time.monotonic() - began)
            print(f"{len(led)} shards written after {times[-1]:.3f} s", flush=True)
            victim.plug(True)
        print(f"{sum(took <= 0.7 for took in times)} of {CUTS} within 700 ms")


if __name__ == "__main__":
    main_in_own_network()
