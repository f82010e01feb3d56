"""Tests that membership is determined by the cluster registry rather than by a single node's
observations or configuration.

The tests add nodes, wipe their disks and replace them, including during network partitions."""

import contextlib
import shutil
import unittest

import grpc

from support import clients, harness, keys, network
from support.cluster import Cluster

SHORT_REQUEST_TIMEOUT = keys.settings(limits__request_timeout_ms=500)


class PartialConnectivity(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(self, *SHORT_REQUEST_TIMEOUT, network=network.Network(self))
        self.nodes = self.cluster.bootstrap()

    def test_writes_through_a_node_that_reaches_one_peer_are_fully_replicated(self):
        cluster = self.cluster
        reachable, *unreachable = self.nodes
        joining = cluster.add_node()
        network.cut(joining, *unreachable)
        joining.start(wait=False)

        # These are the first writes to each shard. The new node can reach only the shards led by
        # one peer, and must not accept writes to the other shards on its own.
        def first_writes():
            for shard in range(cluster.shards):
                cluster.try_create(joining, cluster.new_key(shard), b"acknowledged")
            return cluster.acknowledged
        harness.wait_for(first_writes, "a write through the new node")
        cluster.wait_replicas_on(*self.nodes)

        # The system shard may already need the new node's vote for a quorum, but the data shards
        # must not.
        harness.wait_for(lambda: cluster.shards_at_risk(reachable) <= {cluster.shards},
                         "every data shard to have a quorum without the reachable node")
        network.heal(joining, *unreachable)
        cluster.wipe(reachable)
        cluster.expect_acknowledged_writes(via=unreachable)
        cluster.start(reachable)
        cluster.wait_healthy()

        # The cluster view can lag behind the health status, and also lists replicas being moved.
        harness.wait_for(
            lambda: list(map(len, cluster.replicas().values())) == [3] * cluster.shards,
            "three replicas of every shard")
        cluster.expect_acknowledged_writes()

    def test_a_leader_keeps_a_voter_that_it_has_never_reached(self):
        cluster = self.cluster
        middle, unreachable, replaced = self.nodes
        cluster.write_every_shard()
        cluster.wipe(replaced)
        network.cut(replaced, unreachable)
        replaced.start(wait=False)

        # The replacement node temporarily leads each shard while one of the voters is unreachable
        # from it.
        for shard in range(cluster.shards):
            for leader in (middle, replaced):
                cluster.wait_for_success("transfer", str(shard), leader.node_id, via=middle)
            cluster.create(shard, via=[middle])
        cluster.wait_replicas_on(*self.nodes)

        # The other two nodes cannot reach each other, so they have no quorum without the middle
        # node.
        self.assertEqual(cluster.shards_at_risk(middle), set(range(cluster.shards + 1)))
        cluster.expect_not_healthy(via=middle)

        network.heal(replaced, unreachable)
        cluster.stop(middle)
        cluster.write_every_shard()
        cluster.expect_acknowledged_writes()
        cluster.wait_replicas_on(*self.nodes)


def backup_target(case):
    """Returns the flags for a backup target that all nodes share."""
    return "--set", f"backup.target={harness.make_directory(case.id().rsplit('.', 1)[-1][:40])}"


class Replacement(unittest.TestCase):
    def test_shards_whose_first_request_was_abandoned_survive_two_disk_replacements(self):
        cluster = Cluster(self, *backup_target(self), shards=16, network=network.Network(self))
        nodes = cluster.bootstrap()

        # Every group exists before its first request.
        cluster.wait_replicas_on(*nodes)
        with clients.channel(nodes[0].rpc_address) as channel:
            client = clients.StubClient(channel)
            client.put(key=cluster.new_key(0).encode(), value=b"opens the connection")
            for shard in range(1, cluster.shards // 2):
                with contextlib.suppress(grpc.RpcError):
                    client.put(key=cluster.new_key(shard).encode(), value=b"abandoned",
                               timeout=0.001 * (1 + shard % 4))

        for node in nodes[1:]:
            cluster.wipe(node)
            cluster.start(node)
        cluster.stop(nodes[0])
        cluster.write_every_shard()
        cluster.start(nodes[0])
        cluster.wait_healthy()
        cluster.wait_replicas_on(*nodes)
        cluster.expect_acknowledged_writes()
        cluster.json("backup", "create")

    def test_a_disk_that_returns_after_its_store_was_removed_leaves_the_node_failed(self):
        cluster = Cluster(self, network=network.Network(self))
        node = cluster.bootstrap()[2]
        cluster.write_every_shard()
        cluster.stop(node)
        node.data_dir.rename(node.directory / "unmounted")
        cluster.start(node)
        harness.wait_for(lambda: cluster.nodes[0].log_fields("store was removed from the cluster"),
                         "the previous store to be removed")
        cluster.wipe(node)
        (node.directory / "unmounted").rename(node.data_dir)
        self.assertEqual(node.start(wait=False).wait_for_exit(), 78)
        deletions = node.log_fields("deleting replicas that were removed from their groups")
        self.assertEqual(sum(fields["shards"] for fields in deletions), cluster.shards + 1)
        harness.wait_for(lambda: {each["id"]: each["role"] for each in
                                  cluster.json("nodes", code=None)["nodes"]}.get(node.node_id)
                         == "failed", "norikvctl nodes to list the node as failed")
        self.assertEqual(cluster.ctl("nodes").returncode, 1)
        cluster.remove(node)
        harness.wait_for(lambda: cluster.ctl("ok-to-stop", node.node_id).returncode == 2,
                         "ok-to-stop to reject the removed node")
        cluster.expect_acknowledged_writes()

    def test_an_outdated_replica_does_not_allow_a_node_to_be_removed(self):
        cluster = Cluster(self, size=5, shards=1, network=network.Network(self))
        nodes = cluster.bootstrap()
        harness.wait_for(lambda: len(cluster.replicas().get(0, ())) == 3, "the shard's replicas")
        *sources, outdated = (node for node in nodes if node.node_id in cluster.replicas()[0])
        targets = [node for node in nodes if node not in (*sources, outdated)]
        cluster.stop(outdated)
        for source, target in zip(sources, targets):
            cluster.wait_for_success("move", "0", source.node_id, target.node_id)
        cluster.create(0)
        for node in targets:
            node.kill()
        outdated.start(wait=False)
        harness.wait_for(lambda: outdated.readyz_state() == "catching-up", "the outdated replica")

        def rejected():
            command = sources[0].ctl("remove", targets[0].node_id)
            self.assertNotEqual(command.returncode, 0, command)
            return "no majority" in command.stdout + command.stderr
        harness.wait_for(rejected, "the removal to be rejected")
        cluster.start(*targets)
        cluster.expect_acknowledged_writes()

    def test_nodes_find_each_other_after_all_their_seeds_were_replaced(self):
        cluster = Cluster(self, *backup_target(self), network=network.Network(self))
        seeds = cluster.bootstrap()
        cluster.write_every_shard()
        for seed in seeds:
            cluster.start(cluster.add_node())
            cluster.stop(seed)
            cluster.remove(seed)
        cluster.wait_healthy()

        cluster.kill()
        cluster.start()
        cluster.wait_healthy()
        for node in cluster.nodes:
            def known_nodes(node=node):
                return {peer["id"] for peer in node.page("gossip", "/meta/cluster")["nodes"]
                        if peer["role"] in ("leader", "follower")}
            harness.wait_for(lambda known=known_nodes: known() == {"n3", "n4", "n5"},
                             f"the gossip process of {node.node_id} to find its peers")
        cluster.wait_replicas_on(*cluster.nodes)
        cluster.write_every_shard()
        cluster.expect_acknowledged_writes()
        cluster.json("backup", "create")

    def test_two_of_five_nodes_start_without_their_disks_and_get_them_back(self):
        cluster = Cluster(self, *SHORT_REQUEST_TIMEOUT, size=5, shards=32,
                          network=network.Network(self))
        nodes = cluster.bootstrap()
        cluster.write_every_shard()
        replicas = cluster.replicas()
        unmounted = [node for node in nodes if node.node_id in replicas[0][1:]]
        others = [node for node in nodes if node not in unmounted]
        without_quorum = {shard for shard, node_ids in replicas.items()
                          if all(node.node_id in node_ids for node in unmounted)}

        # The test simulates an accident, so it does not run ok-to-stop. Only the original disks can
        # restore the quorum of the shards that have replicas on both nodes.
        for node in unmounted:
            node.kill()
        for node in unmounted:
            node.data_dir.rename(node.directory / "unmounted")
            node.start(wait=False)

        # The other shards are repaired, and then accept writes that are missing from the original
        # disks.
        with_quorum = replicas.keys() - without_quorum
        for node in unmounted:
            harness.wait_for(lambda node=node: node.page("shardhost", "/health").get("shards"),
                             f"the empty store of {node.node_id} to receive replicas")
        for shard in with_quorum:
            cluster.create(shard)
        status, body = cluster.try_create(unmounted[0], cluster.new_key(0), b"no quorum")
        self.assertIn(status, (503, 504), body)
        cluster.expect_not_healthy(via=others[0])
        self.assertLessEqual(without_quorum, cluster.shards_at_risk(others[0]))
        listed = cluster.json("status", via=others[0], code=None)["nodes"]
        self.assertEqual({node["id"] for node in listed if node["previous_store_needed"]},
                         {node.node_id for node in unmounted})

        for node in unmounted:
            node.kill()
            shutil.rmtree(node.data_dir)
            (node.directory / "unmounted").rename(node.data_dir)
        cluster.start(*unmounted)
        cluster.wait_healthy()
        cluster.write_every_shard()
        cluster.expect_acknowledged_writes()

        # The stores on the original disks are full members again, so the cluster can tolerate the
        # loss of another node.
        cluster.wipe(others[0])
        cluster.write_every_shard()
        cluster.expect_acknowledged_writes()


class ClusterWideSettings(unittest.TestCase):
    def test_initial_nodes_with_different_settings_do_not_bootstrap(self):
        cluster = Cluster(self, network=network.Network(self))
        nodes = cluster.nodes
        nodes[2].flags += ("--replication-factor", "1")
        for node in nodes:
            node.start(wait=False)
        for node, values in zip(nodes, ("3 here, 1 on n2", "3 here, 1 on n2", "1 here, 3 on n")):
            def explains(node=node, values=values):
                with contextlib.suppress(OSError):
                    response = node.http("shardhost", "GET", "/readyz")
                    self.assertEqual(response.status, 503)
                    return f"cluster.replication_factor differs: {values}" in response.body.decode()
                return False
            harness.wait_for(explains, f"{node.node_id} to report the difference")

        nodes[2].kill()
        nodes[2].flags = nodes[0].flags
        cluster.start(nodes[2])
        cluster.wait_healthy()
        cluster.wait_replicas_on(*nodes)

    def test_a_joining_node_uses_the_replication_factor_of_the_cluster(self):
        cluster = Cluster(self, size=1, network=network.Network(self))
        first, = cluster.bootstrap()
        cluster.write_every_shard()
        misconfigured = cluster.add_node("--replication-factor", "1")
        last = cluster.add_node()
        cluster.start(misconfigured, last)
        self.assertEqual(
            misconfigured.log_fields(
                "configured value differs from the cluster's value and is ignored"),
            [{"setting": "cluster.replication_factor", "configured": 1, "cluster": 3}])
        self.assertEqual([node.metric("shardhost_mismatched_settings") for node in cluster.nodes],
                         [0, 1, 0])

        # Despite its configuration, the node restores the shards that it leads to three replicas.
        cluster.wait_healthy()
        cluster.wait_leaders_balanced()
        cluster.wipe(last)
        cluster.start(last)
        cluster.wait_healthy()
        cluster.wait_replicas_on(first, misconfigured, last)
        cluster.wipe(misconfigured)
        cluster.write_every_shard()
        cluster.expect_acknowledged_writes()


if __name__ == "__main__":
    network.main()
