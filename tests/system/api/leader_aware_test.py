"""Tests a leader-aware client, which follows WatchCluster and sends each request to the leader of
the key's shard.

No call may fail during a rolling restart of three nodes. The test is repeated from a network that
can only reach the nodes through a TCP load balancer."""

import contextlib
import json
import random
import socket
import subprocess
import sys
import threading
import unittest

from support import harness, namespaces
from support.cluster import Cluster
from support.leader_aware import LeaderAwareClient
from support.sharding import shard_of

TOTAL_SHARDS = 16
# The number of rolling restarts.
ROUNDS = 10 if harness.LONG else 1
CALLERS = 32 if harness.LONG else 4


def run_client(seeds):
    """Writes from several threads until stdin is closed, and returns the call counts. Prints
    "ready" once the client knows all leaders."""
    client = LeaderAwareClient(seeds, TOTAL_SHARDS)
    running = True

    def write(thread):
        number = 0
        while running:
            number += 1
            client.put(b"key%d" % (number % 40), b"%d" % number, f"{thread}-{number}")
    threads = [threading.Thread(target=write, args=(i,)) for i in range(CALLERS)]
    for thread in threads:
        thread.start()
    client.has_full_view.wait(harness.TIMEOUT_S)
    print("ready", flush=True)
    sys.stdin.read()
    running = False
    for thread in threads:
        thread.join()
    client.close()
    return client.counts


class LeaderAware(unittest.TestCase):
    def start(self, node_class):
        """Starts the first node alone, and then starts the others with the first as their seed."""
        cluster = Cluster(self, size=1, shards=TOTAL_SHARDS, node_class=node_class).start()
        cluster.start(cluster.add_node(), cluster.add_node())
        self.nodes = cluster.nodes

    def expect_service_during_restarts(self, process):
        self.assertEqual(process.stdout.readline(), "ready\n")
        for node in self.nodes * ROUNDS:
            self.assertEqual(node.stop(), 0)
            node.start()
        counts = json.loads(process.communicate()[0])
        print(counts)
        self.assertEqual(counts["failed"], 0, counts)
        self.assertGreater(counts["calls"], 50)
        self.assertGreater(counts["to_leaders"], counts["attempts"] / 2, counts)
        self.assertGreater(counts["full_views"], 0, counts)

    def test_restarts(self):
        self.assertEqual([shard_of(key, 1024) for key in (b"hello", b"user:123", b"")],
                         [309, 928, 332])
        self.start(harness.Node)
        seeds = [node.endpoint for node in self.nodes]
        with subprocess.Popen([sys.executable, "-B", __file__, "--client", *seeds],
                              stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            self.expect_service_during_restarts(process)

    def test_restarts_behind_a_balancer(self):
        """The client runs in a network namespace that only has a loopback interface. It passes a
        listening socket to the load balancer, which forwards connections to the nodes."""
        self.start(harness.WildcardNode)
        for node in self.nodes:
            warned = [line["fields"]["insecure_listener"] for line in node.log()
                      if "insecure_listener" in line["fields"]]
            self.assertEqual(sorted(warned), ["anonymous", "bus", "plaintext"])
        ours, theirs = socket.socketpair(socket.AF_UNIX)
        with ours, subprocess.Popen(
                [*namespaces.unshare("--net"),
                 sys.executable, "-B", __file__, "--client-behind", str(theirs.fileno())],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
                pass_fds=(theirs.fileno(),)) as process:
            theirs.close()
            descriptors = socket.recv_fds(ours, 1, 1)[1]
            listener = socket.socket(fileno=descriptors[0])
            self.addCleanup(listener.close)
            self.addCleanup(listener.shutdown, socket.SHUT_RDWR)
            threading.Thread(target=self.balance, args=(listener,), daemon=True).start()
            self.expect_service_during_restarts(process)

    def balance(self, listener):
        # accept() raises OSError when the listener is shut down.
        with contextlib.suppress(OSError):
            while True:
                client, _ = listener.accept()
                server = self.connect_to_any()
                if server is None:
                    client.close()
                    continue
                for pair in ((client, server), (server, client)):
                    threading.Thread(target=self.forward, args=pair, daemon=True).start()

    def connect_to_any(self):
        for node in random.sample(self.nodes, len(self.nodes)):
            with contextlib.suppress(OSError):
                return socket.create_connection(("127.0.0.1", node.rpc_port))
        return None

    @staticmethod
    def forward(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
        with contextlib.suppress(OSError):
            # This also stops the thread that forwards the opposite direction.
            target.shutdown(socket.SHUT_RDWR)
        source.close()


def run_client_behind_balancer(descriptor):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with socket.socket(fileno=descriptor) as outside, \
            socket.create_server(("127.0.0.1", 7447)) as listener:
        socket.send_fds(outside, [b"x"], [listener.fileno()])
    return run_client(["127.0.0.1:7447"])


if __name__ == "__main__":
    if sys.argv[1:2] == ["--client"]:
        print(json.dumps(run_client(sys.argv[2:])))
    elif sys.argv[1:2] == ["--client-behind"]:
        print(json.dumps(run_client_behind_balancer(int(sys.argv[2]))))
    else:
        namespaces.main()
