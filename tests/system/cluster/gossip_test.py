"""Tests that three nodes discover each other through their seeds and converge on the same cluster
view after failures. Each node runs standalone gossip, shardhost and gateway processes."""

import json
import shutil
import unittest

from support import harness

NAMES = ("n1", "n2", "n3")


class ClusterNode:
    """The processes of one node. Clients and peers both connect to `port`."""

    def __init__(self, directory, name, seeds):
        self.name = name
        self.seeds = seeds
        self.directory = directory
        self.processes = []

    def start(self, port):
        """Starts the processes without waiting, because readiness requires a majority of nodes."""
        self.port = port
        self.processes = [
            harness.Role(self.directory, role, "--seed-nodes", ",".join(self.seeds),
                         "--set", "server.stop_delay_ms=600000",
                         node_id=self.name, rpc_port=port)
            for role in ("gossip", "shardhost", "gateway")]
        for process in self.processes:
            process.start(wait=False)

    def wait_ready(self):
        for process in self.processes:
            process.wait_ready()

    def kill(self):
        for process in self.processes:
            process.kill()

    @property
    def gossip(self):
        return self.processes[0]

    @property
    def gateway(self):
        return self.processes[2]

    def view(self, process=None):
        process = process or self.gateway
        return json.loads(process.http(process.program, "GET", "/meta/cluster").body)

    def nodes(self):
        """Returns a map from node ID to (address, role), as reported to clients of this node."""
        return {node["id"]: (node["addr"], node["role"]) for node in self.view()["nodes"]}


class Cluster(unittest.TestCase):
    def setUp(self):
        self.ports = [harness.free_port() for _ in NAMES]
        seeds = [f"127.0.0.1:{port}" for port in self.ports]
        self.nodes = [ClusterNode(harness.make_directory(f"{self._testMethodName}-{name}"), name,
                                  seeds) for name in NAMES]
        self.addCleanup(self.kill_all)
        self.start_all(self.ports)

    def start_all(self, ports):
        for node, port in zip(self.nodes, ports):
            node.start(port)
        for node in self.nodes:
            node.wait_ready()

    def kill_all(self):
        for node in self.nodes:
            node.kill()

    def wait_for_node(self, node, ports, roles, seen_by):
        """Waits until every node in `seen_by` reports `node` with one of `roles` and `ports`."""
        addresses = [f"127.0.0.1:{port}" for port in ports]
        for watcher in seen_by:
            def seen(watcher=watcher):
                address, role = watcher.nodes().get(node.name, ("", ""))
                return address in addresses and role in roles
            harness.wait_for(seen, f"{watcher.name} to see {node.name} as {roles} at {addresses}: "
                             f"{watcher.nodes()}")

    def wait_for_all(self, seen_by=None):
        """Waits until every node is reported as live and at its own address."""
        for node in self.nodes:
            self.wait_for_node(node, [node.port], ("leader", "follower"),
                               seen_by or self.nodes)

    def test_all_nodes_share_the_same_view(self):
        """All nodes report the same members, leaders and epoch, and can read every key."""
        self.wait_for_all()
        for i, node in enumerate(self.nodes):
            response = node.gateway.http("gateway", "PUT", f"/kv/key{i}", b"value")
            self.assertEqual(response.status, 200, response.body)
        for node in self.nodes:
            for i in range(len(self.nodes)):
                harness.wait_for(
                    lambda n=node, k=i: n.gateway.http("gateway", "GET", f"/kv/key{k}").body
                    == b"value", f"key{i} to be found from {node.name}")
        views = harness.wait_for(self.equal_views, "the views to be equal")
        self.assertGreaterEqual(len(views["shards"]), 1)

    def equal_views(self):
        """Returns the view if all gossip processes and gateways agree on it, or None otherwise."""
        views = [node.view(process) for node in self.nodes
                 for process in (node.gossip, node.gateway)]
        return views[0] if all(view == views[0] for view in views) else None

    def test_killed_node_rejoins_at_a_new_address(self):
        """The peers mark a killed node as failed and take over its clients. The node then rejoins
        at a different address."""
        self.wait_for_all()
        epochs = [node.view()["epoch"] for node in self.nodes]
        *others, killed = self.nodes
        killed.kill()
        self.wait_for_node(killed, [node.port for node in others], ("failed",), others)
        killed.start(harness.free_port())
        killed.wait_ready()
        self.wait_for_all()
        harness.wait_for(self.equal_views, "the views to be equal")
        for node, epoch in zip(self.nodes, epochs):
            self.assertGreater(node.view()["epoch"], epoch)

    def test_stopping_gateway_redirects_clients(self):
        """Clients that follow the view are redirected to other nodes before the gateway exits."""
        self.wait_for_all()
        stopping, *others = self.nodes
        stopping.gateway.process.terminate()
        self.wait_for_node(stopping, [node.port for node in others], ("leader", "follower"),
                           self.nodes)
        self.assertEqual(stopping.gateway.http("gateway", "GET", "/readyz").body, b"stopping\n")
        response = stopping.gateway.http("gateway", "PUT", "/kv/key", b"value")
        self.assertEqual(response.status, 200, response.body)

    def test_all_nodes_restart_at_new_addresses(self):
        """All nodes are killed and restarted at new addresses with an updated seed list."""
        self.wait_for_all()
        self.kill_all()
        ports = [harness.free_port() for _ in NAMES]
        for node in self.nodes:
            node.seeds = [f"127.0.0.1:{port}" for port in ports]
        self.start_all(ports)
        self.wait_for_all()

    def test_paused_gossip_process_fails_and_rejoins(self):
        """A paused gossip process is marked as failed and rejoins when it resumes. In the meantime,
        the other processes of its node register with the gossip processes of other nodes."""
        self.wait_for_all()
        others = (self.nodes[0], self.nodes[2])
        with self.nodes[1].gossip.paused("gossip"):
            for node in others:
                harness.wait_for(lambda n=node: any("gossip peer failed" in line["message"]
                                                    for line in n.gossip.log()),
                                 f"{node.name} to mark n2 as failed")
            self.wait_for_all(seen_by=others)
        self.wait_for_all()
        for line in self.nodes[1].gossip.log():
            self.assertNotIn("has failed", line["message"],
                             "the paused node marked a peer as failed")

    def test_duplicate_node_id_is_rejected(self):
        """A node that reuses the node_id of a live node is rejected and logs the reason."""
        self.wait_for_all()
        first = self.nodes[0]
        duplicate = ClusterNode(harness.make_directory("duplicate"), first.name, first.seeds)
        self.addCleanup(duplicate.kill)
        duplicate.start(harness.free_port())
        for process in duplicate.processes:
            self.assertEqual(process.wait_for_exit(), 78, process.program)
        self.assertIn("node_id is already in use", duplicate.gossip.log_path.read_text("utf-8"))
        self.wait_for_all()
        for node in self.nodes:
            response = node.gateway.http("gateway", "PUT", f"/kv/{node.name}", b"value")
            self.assertEqual(response.status, 200, response.body)
        for process in first.processes:
            process.assert_running()
        self.assertFalse(any("node_id is already in use" in line["message"]
                             for line in first.gossip.log()))


class SeparateProcesses(unittest.TestCase):
    """Gives each process its own address and data directory, as in a container deployment. Only the
    addresses of the gossip processes are configured."""

    def setUp(self):
        port = harness.free_port()
        network = harness.ROLES.index("gossip")
        seeds = ",".join(f"127.0.{network}.{10 + i}:{port}" for i in range(len(NAMES)))
        self.processes = {
            (role, name): harness.Role(
                harness.make_directory(f"{role}-{name}"), role, "--seed-nodes", seeds,
                "--total-shards", "16", node_id=name, host=f"127.0.{k}.{10 + i}", rpc_port=port)
            for k, role in enumerate(harness.ROLES)
            for i, name in enumerate(NAMES)}
        for process in self.processes.values():
            self.addCleanup(process.kill)
            process.start(wait=False)
        for process in self.processes.values():
            process.wait_ready()

    def expect_service(self, value):
        for name in NAMES:
            response = self.processes["gateway", name].http("gateway", "PUT", f"/kv/{name}", value)
            self.assertEqual(response.status, 200, response.body)
        for reader in NAMES:
            for name in NAMES:
                response = self.processes["gateway", reader].http("gateway", "GET", f"/kv/{name}")
                self.assertEqual(response.body, value)

    def view(self, role, name):
        """Returns the view of a process. It is empty if a new gossip process has no view yet."""
        body = self.processes[role, name].http(role, "GET", "/meta/cluster").body
        return json.loads(body or '{"nodes": [], "shards": []}')

    def has_full_view(self, role, name):
        view = self.view(role, name)
        return (sorted(node["id"] for node in view["nodes"]) == sorted(NAMES) and
                all(node["role"] in ("leader", "follower") for node in view["nodes"]) and
                {len(shard["replicas"]) for shard in view["shards"]} == {len(NAMES)})

    def test_cluster_survives_loss_of_a_gossip_volume(self):
        self.expect_service(b"first")
        name = NAMES[0]
        gossip = self.processes["gossip", name]
        epoch = self.view("gossip", name)["epoch"]
        gossip.kill()
        shutil.rmtree(gossip.data_dir)
        self.expect_service(b"second")
        gossip.start()
        for role in ("gossip", "gateway"):
            harness.wait_for(lambda r=role: self.has_full_view(r, name),
                             f"the {role} to see all nodes")
        self.assertGreater(self.view("gossip", name)["epoch"], epoch)
        bootstraps = [line for (role, _), process in self.processes.items() if role == "shardhost"
                      for line in process.log() if line["message"].startswith("bootstrapped")]
        self.assertEqual(len(bootstraps), 1)


if __name__ == "__main__":
    harness.main()
