"""Checks and faults that the placement tests share with the rebalancing benchmark."""

import contextlib
import http.client
import random
import time
import unittest

from support import harness


def is_idle(plan):
    return plan["step_count"] + plan["blocked_count"] == 0


def is_balanced(plan):
    counts = [node["replica_count"] for node in plan["nodes"]]
    return is_idle(plan) and max(counts) - min(counts) <= max(2, min(counts) // 20)


def _is_active_admin(node):
    with contextlib.suppress(OSError, http.client.HTTPException, ValueError):
        return node.metric("admin_active", "admin") == 1
    return False


class Test(unittest.TestCase):
    """A test case whose subclass sets `cluster` to a Cluster."""

    cluster = None
    rng = random.Random(harness.SEED)

    def wait_for_plan(self, condition, description):
        def matching_plan():
            plan = self.cluster.json("placement", "plan", "--all")
            return condition(plan) and plan
        return harness.wait_for(matching_plan, description)

    def wait_settled(self, factor=3):
        """Waits until the plan is empty, and the running nodes hold `factor` copies of each shard
        and no orphaned replica. Returns the plan."""
        running = self.cluster.running()

        def is_settled(plan):
            planned = {node["node_id"]: node["replica_count"] for node in plan["nodes"]
                       if node["replica_count"] or not node["down"]}
            if not is_idle(plan):
                return False
            stored = {node.node_id: node.metric("shardhost_replicas") for node in running}
            copies = list(map(len, self.cluster.replicas().values()))
            return stored == planned and copies == [factor] * self.cluster.shards
        return self.wait_for_plan(is_settled, "the placement to settle")

    def wait_balanced(self, factor=3):
        harness.wait_for(lambda: is_balanced(self.wait_settled(factor)),
                         "the replica counts to be balanced")

    def decommission(self, node, via=None):
        self.assertEqual(self.cluster.json("decommission", node.node_id, via=via)["state"],
                         "removed")
        self.cluster.nodes.remove(node)
        node.wait_for_exit()

    def _choose_victim(self, step):
        """Returns the part that a process plays in a move, and the ID of its node. The leader
        sends the data, and the source is the node that loses its replica."""
        admins = (node.node_id for node in self.cluster.running() if _is_active_admin(node))
        parts = {"admin": next(admins, None), "source": step["from_node"],
                 "target": step["to_node"], "leader": self.cluster.leaders().get(step["shard"])}
        return self.rng.choice([item for item in parts.items() if item[1]])

    def kill_during_moves(self, is_finished, limit):
        """Sends SIGKILL to processes that take part in a running move, at random intervals. Stops
        after `limit` kills, or when is_finished(plan) is true. Returns the victims' parts.

        A kill does not wait for the previous victim to restart, so outages may overlap."""
        def running_steps(plan):
            return [step for step in plan["steps"] if not step["queued"]]

        kills = []
        while len(kills) < limit:
            plan = self.wait_for_plan(lambda plan: is_finished(plan) or running_steps(plan),
                                      "a running move")
            if is_finished(plan):
                break
            part, node_id = self._choose_victim(self.rng.choice(running_steps(plan)))
            role = "admin" if part == "admin" else "shardhost"
            if any(node.kill_role(role) for node in self.cluster.nodes if node.node_id == node_id):
                kills.append(part)
                time.sleep(self.rng.uniform(0, 2))
        return kills

    def expect_converged(self, factor=3):
        """Checks that the replicas become balanced, that no node keeps an orphaned replica in
        memory or on disk, and that every shard has a quorum."""
        self.cluster.wait_healthy()
        self.wait_balanced(factor)

        def has_orphaned_files():
            return any((node.data_dir / f"lsm/shard-{shard}").exists()
                       for shard, node_ids in self.cluster.replicas().items()
                       for node in self.cluster.running() if node.node_id not in node_ids)
        harness.wait_for(lambda: not has_orphaned_files(), "removed replicas to be deleted")
        self.cluster.write_every_shard()

        # These commands write to the system shard.
        self.cluster.json("placement", "pause")
        self.cluster.json("placement", "resume")
