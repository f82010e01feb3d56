"""Tests restoring selected shards into a cluster that keeps serving its other shards."""

import time

import grpc

from support import backups, harness
from support.faulty_s3 import FaultyS3
from support.sharding import shard_of

SHARDS = 8
VALUES = {b"key%d" % i: b"value%d" % i for i in range(64)}


def values_in(*shards):
    return {key: value for key, value in VALUES.items() if shard_of(key, SHARDS) in shards}


def key_in(shard):
    return min(values_in(shard))


def version_of(response):
    return response.version.term, response.version.index


def contents(cluster):
    return {item.key: item.value for item in cluster.call("scan", range={"prefix": b"key"}).items}


def delete_keys(cluster, keys):
    for key in keys:
        cluster.call("delete", key=key)


class RestoreShards(backups.Test):
    def filled_cluster(self, count=1):
        """Returns a cluster that contains VALUES, and the ID of its backup."""
        cluster = self.start_cluster(count, SHARDS)
        cluster.fill(VALUES)
        return cluster, cluster.back_up()

    def test_keys_are_selected_from_a_backup_with_another_shard_count(self):
        secret = harness.make_directory("secret") / "secret"
        secret.write_text("5a" * 32 + "\n")
        setting, credentials = f"cluster.secret_file={secret}", ("--secret-file", secret)
        old = self.start_cluster(1, 3, setting)
        old.fill(VALUES)
        old.json("backup", "schedule", "set", "daily", "@every 24h", *credentials)
        old.json("user", "set", "anonymous", "--admin", *credentials)
        old.json("user", "add", "reader", *credentials)
        backup = old.json("backup", "create", *credentials)["backup_id"]
        old.destroy()

        new = self.start_cluster(1, SHARDS, setting)
        operation = new.json("restore", backup, "--shards", "5-7,1,6", *credentials)
        self.assertEqual(contents(new), values_in(1, 5, 6, 7))
        self.assertEqual(operation["keys"], len(values_in(1, 5, 6, 7)))
        users = new.json("user", "list", *credentials)["users"]
        self.assertEqual([user["name"] for user in users], ["anonymous"])
        self.assertEqual(new.json("backup", "schedule", *credentials)["schedules"], [])

    def test_existing_keys_are_rejected_or_kept(self):
        cluster, backup = self.filled_cluster()
        delete_keys(cluster, VALUES)
        written = {key_in(2): b"new"}
        cluster.fill(written)
        self.expect_error(cluster.ctl("restore", backup, "--shards", "1-2"), 1,
                          "shard 2 is not empty")
        self.assertEqual(contents(cluster), written)
        cluster.json("restore", backup, "--shards", "1-2", "--keep-existing")
        self.assertEqual(contents(cluster), values_in(1, 2) | written)

        # A snapshot can refill only its own shard.
        snapshot = cluster.admin("SnapshotShard", id=1).backup_id
        delete_keys(cluster, values_in(1))
        for shards in ("0", "0-1"):
            self.expect_error(cluster.ctl("restore", snapshot, "--shards", shards), 1,
                              "contains only one shard")
        cluster.json("restore", snapshot, "--shards", "1")
        self.assertEqual(contents(cluster), values_in(1, 2) | written)

    def test_replace_deletes_newer_keys_and_resets_watches(self):
        cluster, backup = self.filled_cluster()
        extra = next(key for key in (b"key-%d" % i for i in range(99))
                     if shard_of(key, SHARDS) == 2)
        cluster.fill({key_in(1): b"new", extra: b"new"})
        before = version_of(cluster.call("put", key=key_in(2), value=b"new"))
        watch = cluster.client().watch(range={"prefix": b"key"})
        next(watch)
        cluster.json("restore", backup, "--shards", "2", "--replace", "--yes")
        self.assertEqual(contents(cluster), VALUES | {key_in(1): b"new"})
        self.assertGreater(version_of(cluster.call("get", key=key_in(2))), before)
        with self.assertRaises(grpc.RpcError) as caught:
            list(watch)
        self.assertEqual(caught.exception.code(), grpc.StatusCode.OUT_OF_RANGE)

    def test_interrupted_restore_of_a_deleted_backup_is_replaced_or_accepted(self):
        s3 = FaultyS3(self)
        self.settings = s3.settings
        cluster, other = self.filled_cluster()
        cluster.fill({key_in(2): b"new"})
        backup, newest = cluster.back_up(), cluster.back_up()
        with backups.stalled_restore(cluster, s3, backup, "--shards", "2,5",
                                     "--replace", "--yes") as operation:
            cluster.admin("CancelOperation", id=operation)
            cluster.json("operations", operation, code=1)
        cluster.json("backup", "delete", backup)
        self.expect_error(cluster.ctl("backup", "delete", newest), 1, "is closed or diverged")
        cluster.nodes[0].kill()
        cluster.start()
        self.expect_error(cluster.ctl("get", key_in(5).decode()), 2, "RESTORING")
        self.expect_error(cluster.ctl("restore", other, "--shards", "2"), 1, "use --replace")
        cluster.json("restore", other, "--shards", "2", "--replace", "--yes")
        self.assertEqual(cluster.json("accept", "--yes", "--shards", "4-5"), {"accepted": [4, 5]})
        self.assertEqual(contents(cluster), values_in(0, 1, 2, 3, 4, 6, 7))
        cluster.wait_healthy()

    def test_newest_backup_of_an_unavailable_shard_is_not_deleted(self):
        cluster, backup = self.filled_cluster()
        node, = cluster.nodes
        self.assertEqual(node.stop(), 0)
        for table in node.data_dir.glob("lsm/shard-2/*.sst"):
            table.write_bytes(bytes(16) + table.read_bytes()[16:])
        node.start(wait=False)
        harness.wait_for(lambda: "QUARANTINED" in cluster.ctl("get", key_in(2).decode()).stderr,
                         "the shard to be quarantined")
        cluster.wait_for_success("operations")
        self.expect_error(cluster.ctl("backup", "delete", backup), 1,
                          "newest backup of shard 2 while that shard is unavailable")
        self.assertIn(backup, cluster.backups())

    def test_invalid_requests_are_rejected(self):
        cluster, backup = self.filled_cluster()
        for words, text in ((("--shards", ""), "requires a list"),
                            (("--shards", "0-65535"), "highest shard ID is 7"),
                            (("--shards", "1", "--prefix", ""), "cannot be combined"),
                            (("--shards", "1", "--replace", "--skip-corrupt"), "be combined"),
                            (("--keep-existing",), "requires --shards")):
            self.expect_error(cluster.ctl("restore", backup, *words), 2, text)
        self.expect_error(cluster.ctl("accept", "--yes", "--shards", "0-8"), 2,
                          "highest shard ID is 7")

        request = {"backup_id": backup, "shards": [1], "idempotency_key": "once"}
        self.assertEqual(cluster.admin("Restore", **request).id,
                         cluster.admin("Restore", **request).id)
        for fields in ({"replace": True}, {"keep_existing": True}, {"shards": [1], "range": {}},
                       {"shards": [2, 1]}, {"shards": [1, 1]}, {"shards": [SHARDS]},
                       {"shards": [2], "idempotency_key": "once"}):
            with self.assertRaises(grpc.RpcError) as caught:
                cluster.admin("Restore", backup_id=backup, **fields)
            self.assertEqual(caught.exception.code(), grpc.StatusCode.INVALID_ARGUMENT, fields)

    def test_versions_increase_if_the_term_is_above_the_unix_time(self):
        cluster, backup = self.filled_cluster()
        node, = cluster.nodes
        key = key_in(3)

        # The first restore runs with a clock that is ahead, and raises the term accordingly.
        for shift_s in (1 << 21, 0):
            node.kill()
            node.shift_clock(shift_s)
            node.start()
            before = version_of(cluster.call("put", key=key, value=b"before"))
            delete_keys(cluster, values_in(3))
            cluster.json("restore", backup, "--shards", "3")
            restored = version_of(cluster.call("get", key=key))
            self.assertGreater(restored[0], time.time() + (1 << 20))
            self.assertGreater(restored, before)
            self.assertGreater(version_of(cluster.call("put", key=key, value=b"after")), restored)

    def test_other_shards_are_served_across_a_cancellation_and_a_failover(self):
        s3 = FaultyS3(self)
        self.settings = s3.settings
        cluster, backup = self.filled_cluster(3)
        delete_keys(cluster, VALUES)
        written = {key_in(shard): b"new" for shard in (0, 1, 3, 4, 7)}
        words = (backup, "--shards", "2,5-6")

        with backups.stalled_restore(cluster, s3, *words) as operation:
            cluster.admin("CancelOperation", id=operation)
            self.assertIn("selected shards reject clients",
                          cluster.json("operations", operation, code=1)["warning"])
        self.expect_error(cluster.ctl("get", key_in(5).decode()), 2, "RESTORING")

        with backups.stalled_restore(cluster, s3, *words) as operation:
            cluster.fill(written)
            self.assertEqual(cluster.mismatched_keys(written), [])
            for node in cluster.nodes:
                node.wait_ready()

            # The first node runs the active admin process.
            cluster.nodes[0].kill()
        self.assertEqual(cluster.json("operations", operation)["keys"], len(values_in(2, 5, 6)))
        self.assertEqual(contents(cluster), values_in(2, 5, 6) | written)


if __name__ == "__main__":
    harness.main()
