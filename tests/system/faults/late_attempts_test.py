"""Tests requests that a gateway retries during a partition. The kernel delivers their first attempt
on the closed connection after the partition, when a later request has reverted their effect."""

import subprocess
import unittest
from concurrent.futures import ThreadPoolExecutor

from support import harness, network
from support.cluster import Cluster


def has_undelivered_data(source, destination):
    """Returns whether the kernel is still retransmitting on a connection that has been closed."""
    return bool(subprocess.run(
        [*source.machine.wrapper, "ss", "-Htn", "state", "fin-wait-1", "dst", destination.address],
        capture_output=True, check=True).stdout)


class LateAttempts(unittest.TestCase):
    def start_cluster(self, *flags):
        cluster = Cluster(self, *flags, shards=1, network=network.Network(self))
        cluster.bootstrap()
        return cluster

    def deliver_late_attempts(self, gateway, receiver):
        harness.wait_for(lambda: has_undelivered_data(gateway, receiver), "a closed connection")
        network.heal(gateway, receiver)
        harness.wait_for(lambda: not has_undelivered_data(gateway, receiver), "the late attempts")

    def test_a_schedule_that_another_admin_process_has_deleted_does_not_come_back(self):
        target = harness.make_directory("late-attempts-backups")
        cluster = self.start_cluster("--set", f"backup.target={target}")
        admin = harness.wait_for(lambda: next((node for node in cluster.nodes if node.metric(
            "admin_active", "admin") == 1), None), "an active admin process")
        gateway, third = (node for node in cluster.nodes if node is not admin)

        def schedule(*words, via=gateway):
            return cluster.json("--timeout", "30s", "backup", "schedule", *words, via=via)
        schedule("set", "kept", "@weekly")
        network.cut(gateway, admin)
        network.cut(third, admin)
        schedule("set", "deleted", "@weekly")
        schedule("delete", "deleted")
        network.heal(third, admin)
        self.deliver_late_attempts(gateway, admin)
        listed = schedule("list", via=admin)["schedules"]
        self.assertEqual([each["name"] for each in listed], ["kept"])

    def test_concurrent_calls_that_invalidate_each_others_nonces_all_succeed(self):
        target = harness.make_directory("concurrent-calls-backups")
        cluster = self.start_cluster("--set", f"backup.target={target}")

        def call(number):
            via = cluster.nodes[number % 3]
            cluster.json("backup", "schedule", "set", f"s{number % 16}", "@weekly", via=via)
        with ThreadPoolExecutor(48) as pool:
            list(pool.map(call, range(96)))
        self.assertEqual(len(cluster.json("backup", "schedule", "list")["schedules"]), 16)


if __name__ == "__main__":
    network.main()
