"""Tests full disks on the file systems that differ in how they allocate space. The disks are loop
devices, so the tests require root."""

import contextlib
import os
import shutil
import subprocess

from support import backups, harness, namespaces
from support.backups import Values


def fill_disk(path):
    """Writes ever smaller blocks, because a failed write may leave space for a smaller one."""
    for size in (1 << 20, 65536, 4096, 4096, 4096):
        block = os.urandom(size)
        with contextlib.suppress(OSError), open(path, "ab", buffering=0) as file:
            while file.write(block):
                pass
        subprocess.run(["sync", "--file-system", path.parent], check=True)


def leave_free(path, mib):
    subprocess.run(["sync", "--file-system", path.parent], check=True)
    with open(path, "wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(path.parent).free - (mib << 20))
        os.fsync(file.fileno())


class FullDisks(backups.Test):
    def check_restarts(self, kind):
        disk = self.target / "disk"
        namespaces.mount_image(self, disk, kind, 320)
        node = harness.Node(self.target)
        node.data_dir = disk / "data"
        self.addCleanup(node.kill)
        node.start()
        self.assertEqual(node.request("PUT", "k", b"value")[0], 200)
        (disk / "other").touch()
        for stop in (node.stop, node.kill):
            stop()
            fill_disk(disk / "other")
            node.start()
            self.assertEqual(node.value_of("k"), b"value")
        (disk / "other").unlink()
        harness.wait_for(lambda: node.request("PUT", "k", b"other")[0] == 200, "a put")

    def test_a_node_restarts_on_a_full_ext4(self):
        self.check_restarts("ext4")

    def test_a_node_restarts_on_a_full_xfs(self):
        self.check_restarts("xfs")

    def test_a_node_restarts_on_a_full_btrfs(self):
        self.check_restarts("btrfs")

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
        leave_free(pool / "ballast", 44)
        self.expect_error(cluster.ctl("backup", "create"), 1, "with the data_dir of n0")
        cluster.put("k", b"value")


if __name__ == "__main__":
    namespaces.main()
