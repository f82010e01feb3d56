"""Tests full disks on the file systems that differ in how they allocate space. The disks are loop
devices, so the tests require root."""

import shutil
import subprocess

from support import backups, disks, harness, namespaces
from support.backups import Values


def count_spare_bytes(node):
    return sum(path.stat().st_size for path in node.data_dir.glob("run/spare.*"))


class FullDisks(backups.Test):
    def start_node(self, kind, *mount_options):
        """Returns a node that stores one key on a new file system."""
        disk = self.target / "disk"
        namespaces.mount_image(self, disk, kind, 320, *mount_options)
        node = harness.Node(self.target)
        node.data_dir = disk / "data"
        self.addCleanup(node.kill)
        node.start()
        self.assertEqual(node.request("PUT", "k", b"value")[0], 200)
        return node

    def check_restarts(self, kind):
        node = self.start_node(kind)
        disk = node.data_dir.parent
        spare_bytes = count_spare_bytes(node)
        (disk / "other").touch()
        for stop in (node.stop, node.kill):
            stop()
            disks.fill(disk / "other")
            node.start()
            self.assertEqual(node.value_of("k"), b"value")
        (disk / "other").unlink()
        harness.wait_for(lambda: node.request("PUT", "k", b"other")[0] == 200, "a put")
        harness.wait_for(lambda: count_spare_bytes(node) == spare_bytes,
                         "the spare files to be replaced")

    def test_a_node_restarts_on_a_full_ext4(self):
        self.check_restarts("ext4")

    def test_a_node_restarts_on_a_full_xfs(self):
        self.check_restarts("xfs")

    def test_a_node_restarts_on_a_full_btrfs(self):
        self.check_restarts("btrfs")

    def test_tables_do_not_keep_the_space_that_xfs_preallocates(self):
        disk = self.target / "disk"
        namespaces.mount_image(self, disk, "xfs", 320)
        cluster = self.create_cluster(1, 1)
        cluster.nodes[0].data_dir = disk / "data"
        cluster.start().fill(Values(10, 500000))
        cluster.json("operations",
                     cluster.admin("CompactShards", shards=[0], flush_only=True).id)
        tables = [path.stat() for path in disk.glob("data/lsm/shard-0/*.sst")]
        self.assertGreater(sum(table.st_size for table in tables), 10 * 500000)
        for table in tables:
            self.assertLess(table.st_blocks * 512 - table.st_size, 65536)

    @harness.long_only("file-systems")
    def test_the_reserve_of_the_log_survives_compression(self):
        node = self.start_node("btrfs", "compress=zstd")
        node.stop()
        disk = node.data_dir.parent
        disks.sync(disk)
        free_bytes = shutil.disk_usage(disk).free
        reserve = node.data_dir / "raft/reserve"
        reserve_bytes = reserve.stat().st_size
        reserve.unlink()
        disks.sync(disk)
        self.assertGreater(shutil.disk_usage(disk).free - free_bytes, reserve_bytes // 2)

    @harness.long_only("file-systems")
    def test_a_node_recovers_after_btrfs_has_run_out_of_metadata_space(self):
        node = self.start_node("btrfs")
        node.stop()
        other = node.data_dir.parent / "other"
        other.mkdir()
        disks.fill(other / "data")
        disks.fill_metadata(other)
        node.start(wait=False)
        self.assertEqual(node.process.wait(harness.TIMEOUT_S), 1)
        self.assertIn("No space left on device", node.log_tail())
        node.kill()
        shutil.rmtree(other)
        disks.sync(other.parent)
        node.start()
        self.assertEqual(node.value_of("k"), b"value")

    def test_a_backup_into_another_subvolume_preserves_the_reserve(self):
        pool = self.target / "pool"
        namespaces.mount_image(self, pool, "btrfs", 320)
        for name in ("data", "backups"):
            subprocess.run(["btrfs", "-q", "subvolume", "create", pool / name], check=True)
        cluster = self.create_cluster(1, 1, f"backup.target={pool}/backups",
                                      "disk.reserve_bytes=16MiB", "raft.segment_bytes=4MiB")
        cluster.nodes[0].data_dir = pool / "data"
        cluster.start().fill(Values(40, 1000000))
        cluster.json("operations",
                     cluster.admin("CompactShards", shards=[0], flush_only=True).id)
        cluster.nodes[0].stop()
        cluster.start()
        disks.leave_free(pool / "ballast", 44)
        self.expect_error(cluster.ctl("backup", "create"), 1, "with the data_dir of n0")
        cluster.put("k", b"value")


if __name__ == "__main__":
    namespaces.main()
