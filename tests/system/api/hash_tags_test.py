"""Tests where hash tags place keys, that the setting is fixed at bootstrap, and that a restore
converts the data between clusters with different settings."""

import json

from support import backups, harness, sharding

SHARDS = 8
DISABLED = "cluster.hash_tags=false"
TAGGED = {b"cart/{42}/item%d" % i: b"value %d" % i for i in range(40)}
UNTAGGED = {key: b"value of " + key for key in (b"plain", b"open{", b"}reversed{", b"empty{}{a}")}


def written_shards(cluster):
    return {shard["id"] for shard in cluster.nodes[0].page("gateway", "/health")["shards"]}


def mismatched_settings(cluster):
    return cluster.nodes[0].metric("shardhost_mismatched_settings")


class HashTags(backups.Test):
    def expect_placement(self, cluster, keys, hash_tags, shards=SHARDS):
        """Checks that exactly the shards to which a client maps the keys have been written."""
        expected = {sharding.shard_of(key, shards, hash_tags) for key in keys}
        harness.wait_for(lambda: written_shards(cluster) >= expected, f"data in {expected}")
        self.assertEqual(written_shards(cluster), expected)
        self.assertEqual(json.loads(cluster.ctl("status", "--json").stdout)["hash_tags"], hash_tags)
        self.assertIn(f"hash tags {'enabled' if hash_tags else 'disabled'}\n",
                      cluster.ctl("status").stdout)

    @staticmethod
    def restart(cluster, setting):
        """Restarts the node with `setting` in place of its last setting."""
        node = cluster.nodes[0]
        node.stop()
        node.flags = (*node.flags[:-1], setting)
        node.start()

    def test_keys_with_one_tag_share_a_shard_which_is_listed_first_by_size(self):
        cluster = self.start_cluster(1, SHARDS)
        cluster.fill(TAGGED)
        self.expect_placement(cluster, TAGGED, True)
        self.assertEqual(len(written_shards(cluster)), 1)
        cluster.fill(UNTAGGED)
        self.expect_placement(cluster, {**TAGGED, **UNTAGGED}, True)

        cluster.call("put", key=b"cart/{42}/large", value=bytes(500_000))

        def sorted_shards():
            shards = cluster.json("shards", "--sort", "size")["shards"]
            return shards[0]["bytes"] >= 500_000 and shards
        shards = harness.wait_for(sorted_shards, "the size of the shard to be reported")
        self.assertEqual(shards[0]["id"], sharding.shard_of(b"42", SHARDS))
        self.assertEqual(shards, sorted(shards, key=lambda shard: (-shard["bytes"], shard["id"])))
        self.assertEqual(len(shards), SHARDS)

        self.restart(cluster, DISABLED)
        self.assertEqual(cluster.mismatched_keys(TAGGED), [])
        self.assertEqual(mismatched_settings(cluster), 1)

    def test_a_cluster_without_tags_ignores_the_default(self):
        cluster = self.start_cluster(1, SHARDS, DISABLED)
        cluster.fill(TAGGED)
        self.restart(cluster, "cluster.hash_tags=true")
        self.assertEqual(cluster.mismatched_keys(TAGGED), [])
        self.expect_placement(cluster, TAGGED, False)
        self.assertEqual(mismatched_settings(cluster), 0)

    def test_nodes_that_disagree_do_not_bootstrap(self):
        cluster = self.create_cluster(2, 1)
        first, second = cluster.nodes
        second.flags = (*second.flags, "--set", DISABLED)
        for node in cluster.nodes:
            node.start(wait=False)
        harness.wait_for(lambda: "cluster.hash_tags differs" in first.log_tail(100),
                         "the node to explain why it is waiting")

    def test_a_restore_places_the_keys_for_the_new_cluster(self):
        values = {**TAGGED, **UNTAGGED}
        for source_tags in (False, True):
            source = self.start_cluster(1, SHARDS, f"cluster.hash_tags={json.dumps(source_tags)}")
            source.fill(values)
            retried = [{"key": key, "value": values[key], "idempotency_key": key.decode()}
                       for key in (b"plain", b"cart/{42}/item0", b"cart/{42}/item1")]
            versions = [source.call("put", **fields).version for fields in retried]
            backup_id = source.back_up()
            self.assertEqual(source.backups()[backup_id]["hash_tags"], source_tags)
            source.destroy()

            for tags, shards in ((not source_tags, SHARDS), (source_tags, 5)):
                target = self.start_cluster(1, shards, f"cluster.hash_tags={json.dumps(tags)}")
                warning = target.json("restore", backup_id).get("warning", "")
                self.assertEqual("cluster.hash_tags differs" in warning, tags != source_tags)
                self.assertEqual(target.mismatched_keys(values), [])

                # The stored outcomes of tagged keys survive only if the setting is unchanged.
                count = len(retried) if tags == source_tags else 1
                self.assertEqual([target.call("put", **fields).version
                                  for fields in retried[:count]], versions[:count])
                target.destroy()


if __name__ == "__main__":
    harness.main()
