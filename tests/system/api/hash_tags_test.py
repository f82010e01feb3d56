"""Tests where hash tags place keys, also when they are restored from a backup that was made
without hash tags."""

import tarfile

from support import backups, harness, sharding

SHARDS = 8
TAGGED = {b"cart/{42}/item%d" % i: b"value %d" % i for i in range(40)}
UNTAGGED = {key: b"value of " + key for key in (b"plain", b"open{", b"}reversed{", b"empty{}{a}")}
VALUES = {**TAGGED, **UNTAGGED}

# A backup of VALUES in SHARDS shards, made by version 0.9.0 with cluster.hash_tags disabled.
BACKUP_WITHOUT_TAGS = harness.SOURCE / "tests/golden/backup/0.9.0-without-hash-tags.tar.xz"


def written_shards(cluster):
    return {shard["id"] for shard in cluster.nodes[0].page("gateway", "/health")["shards"]}


class HashTags(backups.Test):
    def expect_placement(self, cluster, keys):
        """Checks that exactly the shards to which a client maps the keys have been written."""
        expected = {sharding.shard_of(key, SHARDS) for key in keys}
        harness.wait_for(lambda: written_shards(cluster) >= expected, f"data in {expected}")
        self.assertEqual(written_shards(cluster), expected)

    def test_keys_with_one_tag_share_a_shard_which_is_listed_first_by_size(self):
        cluster = self.start_cluster(1, SHARDS)
        cluster.fill(TAGGED)
        self.expect_placement(cluster, TAGGED)
        self.assertEqual(len(written_shards(cluster)), 1)
        cluster.fill(UNTAGGED)
        self.expect_placement(cluster, VALUES)

        cluster.call("put", key=b"cart/{42}/large", value=bytes(500_000))

        def sorted_shards():
            shards = cluster.json("shards", "--sort", "size")["shards"]
            return shards[0]["bytes"] >= 500_000 and shards
        shards = harness.wait_for(sorted_shards, "the size of the shard to be reported")
        self.assertEqual(shards[0]["id"], sharding.shard_of(b"42", SHARDS))
        self.assertEqual(shards, sorted(shards, key=lambda shard: (-shard["bytes"], shard["id"])))
        self.assertEqual(len(shards), SHARDS)

    def test_a_restore_into_other_shards_keeps_the_outcomes_of_tagged_keys(self):
        source = self.start_cluster(1, SHARDS)
        source.fill(VALUES)
        retried = [{"key": key, "value": VALUES[key], "idempotency_key": key.decode()}
                   for key in (b"plain", b"cart/{42}/item0", b"cart/{42}/item1")]
        versions = [source.call("put", **fields).version for fields in retried]
        backup_id = source.back_up()
        self.assertTrue(source.backups()[backup_id]["hash_tags"])
        source.destroy()

        target = self.start_cluster(1, 5)
        self.assertNotIn("hash tags", target.json("restore", backup_id).get("warning", ""))
        self.assertEqual(target.mismatched_keys(VALUES), [])
        self.assertEqual([target.call("put", **fields).version for fields in retried], versions)

    def test_a_restore_moves_the_keys_of_a_backup_without_tags(self):
        directory = harness.make_directory("recorded")
        with tarfile.open(BACKUP_WITHOUT_TAGS) as archive:
            archive.extractall(directory)
        self.settings = (f"backup.target={directory / 'backups'}",)
        shard = sharding.shard_of(b"42", SHARDS)
        for options, values in (((), VALUES), (("--shards", str(shard)), TAGGED)):
            cluster = self.start_cluster(1, SHARDS)
            backup_id, = cluster.backups()
            self.assertIn("without hash tags",
                          cluster.json("restore", backup_id, "--assume-anonymous-access",
                                       *options)["warning"])
            self.assertEqual(cluster.mismatched_keys(values), [])
            cluster.destroy()


if __name__ == "__main__":
    harness.main()
