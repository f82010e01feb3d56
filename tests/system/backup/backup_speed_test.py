"""Tests that backups adapt to client activity and to the bandwidth between nodes.

These tests make no assertions about duration. Use tests/bench/backup to measure throughput."""

from support import backups, harness, network
from support.backups import Values
from support.cluster import Cluster


class Pacing(backups.Test):
    def test_a_backup_is_paced_only_while_clients_are_active(self):
        # The fixed limit keeps the backup running for a minute.
        cluster = self.start_cluster(1, 64, "backup.rate_limit_bytes_per_s=512KiB")
        node = cluster.nodes[0]
        cluster.fill(Values(300, 100))
        operation = cluster.admin("CreateBackup")

        def is_paced():
            return node.metric("backup_pace_bytes_per_second", "admin") > 0

        harness.wait_for(lambda: node.metric("backup_copied_bytes_total", "admin"),
                         "copying to start")
        harness.wait_for(lambda: not is_paced(), "the cluster to be measured as idle")
        with harness.repeating(lambda: cluster.call("put", key=b"busy", value=b"x")):
            harness.wait_for(is_paced, "the backup to be paced")
            copied = node.metric("backup_copied_bytes_total", "admin")
            harness.wait_for(lambda: node.metric("backup_copied_bytes_total", "admin") > copied,
                             "the backup to progress under load")
        harness.wait_for(lambda: not is_paced(), "the pacing to end")
        self.assertEqual(cluster.admin("GetOperation", id=operation.id).step, "copying shards")

    def test_a_failed_node_does_not_keep_a_backup_paced(self):
        cluster = self.start_cluster(3, 64, "backup.rate_limit_bytes_per_s=512KiB")
        cluster.wait_ok_to_stop(cluster.nodes[2])
        cluster.fill(Values(300, 100))
        cluster.admin("CreateBackup")
        active, = harness.wait_for(
            lambda: [node for node in cluster.nodes
                     if node.metric("backup_copied_bytes_total", "admin")], "copying to start")

        def is_paced():
            return active.metric("backup_pace_bytes_per_second", "admin") > 0

        with harness.repeating(lambda: cluster.call("put", key=b"busy", value=b"x")):
            harness.wait_for(is_paced, "the backup to be paced")
        next(node for node in cluster.nodes if node is not active).kill()
        harness.wait_for(lambda: not is_paced(), "the pacing to end")
        copied = active.metric("backup_copied_bytes_total", "admin")
        harness.wait_for(lambda: active.metric("backup_copied_bytes_total", "admin") > copied,
                         "the backup to continue")


class LowBandwidth(backups.Test):
    def test_a_backup_completes_over_a_low_bandwidth_link(self):
        cluster = Cluster(self, "--set", *self.settings, shards=6, network=network.Network(self))
        nodes = cluster.start().nodes
        cluster.wait_ok_to_stop(nodes[0])
        cluster.fill(Values(70, 100_000))

        # The first node runs the active admin process. Its link can queue two seconds of traffic,
        # so requesting one object from each shard at once would delay the heartbeats of its peers.
        network.limit_bandwidth(nodes[0], mbit_per_s=20, queue_ms=2000, incoming=True)

        # A busy machine can cause an election, which restarts the backup of a shard. The test
        # therefore only checks for elections and restarts in the long run.
        def disturbances():
            return (harness.elections(nodes),
                    len(nodes[0].log_fields("retrying shard on another replica")))
        before = disturbances()
        backup = cluster.back_up()
        if harness.LONG:
            self.assertEqual(disturbances(), before)
        cluster.json("backup", "verify", backup)


if __name__ == "__main__":
    network.main()
