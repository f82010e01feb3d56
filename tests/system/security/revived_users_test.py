"""Tests that a user cannot read the keys of another tenant whose keyspace had the same name in
version 0.12.0, in which keyspaces had no IDs."""

import shutil
import unittest

import grpc

from support import clients, etcd, harness, keys, releases
from support.cluster import Cluster


class ReusedNameTest(unittest.TestCase):
    size = 1

    def setUp(self) -> None:
        """Gives the keyspace "shop" to a second tenant in the last release, while "blog" keeps its
        tenant. Both tenants of "shop" have the same user name."""
        self.keys = keys.Keys()
        self.directory = harness.make_directory(self._testMethodName[5:45])
        (self.directory / "backups").mkdir()
        self.cluster = self.new_cluster(self.size)
        for node in self.cluster.nodes:
            node.command_path = releases.last().server
        self.cluster.start().wait_healthy()
        self.blog, self.first = self.add_tenant("blog", b"blog"), self.add_tenant("shop", b"first")
        self.first_backup = self.cluster.back_up()

    def new_cluster(self, size: int) -> Cluster:
        return Cluster(self, *keys.settings(backup__target=self.directory / "backups"), size=size,
                       shards=1, credentials=self.keys)

    def call(self, token: str, method: str, **fields):
        client = etcd.Client(self, self.cluster.nodes[0].endpoint, [("token", token)],
                             self.keys.channel)
        return clients.retry(lambda: client.call(method, key=b"owner", **fields))

    def add_tenant(self, name: str, value: bytes) -> str:
        token = self.cluster.json("user", "add", name, "--keyspace", name)["token"]
        self.call(token, "Put", value=value)
        return token

    def reuse_name(self) -> str:
        self.cluster.json("user", "remove", "shop")
        self.cluster.json("keyspace", "delete", "shop", "--yes")
        return self.add_tenant("shop", b"second")

    def read(self, token: str) -> bytes:
        return self.call(token, "Range").kvs[0].value

    def expect_unconfirmed(self, token: str) -> None:
        with self.assertRaises(grpc.RpcError) as caught:
            self.read(token)
        self.assertEqual(caught.exception.code(), grpc.StatusCode.PERMISSION_DENIED)

    def is_reported(self) -> bool:
        return "USERS_UNCONFIRMED" in self.cluster.ctl("status", "--json").stdout

    def finalize(self) -> None:
        self.cluster.wait_for_success("cluster-version", "release", "--yes")
        self.cluster.wait_for_success("keyspace", "set", "shop")

    def replace_programs(self) -> None:
        self.cluster.kill()
        for node in self.cluster.nodes:
            node.command_path = releases.current().server
        self.cluster.start()

    def upgrade(self) -> None:
        self.replace_programs()
        self.finalize()


@harness.long_only("revived-users")
class Recovery(ReusedNameTest):
    size = 3

    def test_a_user_that_a_recovery_revives_must_be_confirmed(self) -> None:
        survivor, *lost = self.cluster.nodes
        self.cluster.stop(survivor)
        shutil.copytree(survivor.data_dir, self.directory / "disk",
                        ignore=shutil.ignore_patterns("run"))
        self.cluster.start(survivor).wait_healthy()
        second = self.reuse_name()
        second_backup = self.cluster.back_up()
        self.upgrade()
        self.assertEqual((self.read(second), self.read(self.blog)), (b"second", b"blog"))

        self.cluster.kill()
        shutil.rmtree(survivor.data_dir)
        shutil.copytree(self.directory / "disk", survivor.data_dir)
        survivor.start(wait=False)
        self.cluster.wait_for_success("recover", "--lost", ",".join(node.node_id for node in lost),
                                      "--confirm", via=survivor)
        self.cluster.wait_for_success("restore", second_backup, "--shards", "0", "--replace",
                                      "--yes", via=survivor)
        self.expect_unconfirmed(self.first)
        harness.wait_for(self.is_reported, "the problem")

        # Neither the end of the upgrade nor another change of the user confirms it.
        self.finalize()
        self.assertIn("shop (unconfirmed)",
                      self.cluster.ctl("user", "set", "shop", "--read", "").stdout)
        for token in (self.first, self.blog):
            self.expect_unconfirmed(token)
        self.cluster.json("user", "set", "blog", "--confirm-keyspace")
        self.assertEqual(self.read(self.blog), b"blog")
        self.cluster.json("user", "remove", "shop")
        added = self.cluster.json("user", "add", "shop", "--keyspace", "shop")["token"]
        self.assertEqual(self.read(added), b"second")
        self.assertFalse(self.is_reported())


@harness.long_only("revived-users")
class RollingUpgrade(ReusedNameTest):
    size = 3

    def upgrade_node(self, node: harness.Node) -> None:
        node.command_path = releases.current().server
        self.cluster.start(node)

    def test_a_restore_is_rejected_while_a_gateway_would_ignore_the_state(self) -> None:
        second = self.reuse_name()
        self.cluster.json("cluster-version", "hold")
        *upgraded, last = self.cluster.nodes
        for node in upgraded:
            self.cluster.stop(node)
            self.upgrade_node(node)
            self.cluster.wait_healthy()

        # The active admin process is then one of this release.
        self.cluster.stop(last)
        self.cluster.wait_for_success("backup", "list")
        restore = ("restore", self.first_backup, "--keyspace", "shop", "--replace", "--yes")
        result = self.cluster.ctl(*restore)
        self.assertIn(f"the gateway of {last.node_id}", result.stdout + result.stderr)
        self.assertEqual(self.read(second), b"second")

        self.upgrade_node(last)
        self.cluster.wait_healthy()
        self.cluster.json(*restore)
        self.expect_unconfirmed(second)


@harness.long_only("revived-users")
class Restore(ReusedNameTest):
    def replace_shop(self, backup: str) -> None:
        self.cluster.json("restore", backup, "--keyspace", "shop", "--replace", "--yes")

    def test_a_restore_pairs_no_user_with_the_keys_of_another_tenant(self) -> None:
        second = self.reuse_name()
        second_backup = self.cluster.back_up()
        self.upgrade()
        result = self.cluster.ctl("restore", self.first_backup, "--shards", "0", "--replace",
                                  "--yes")
        self.assertIn("unconfirmed", result.stdout + result.stderr)
        self.expect_unconfirmed(second)
        self.assertEqual(self.read(self.blog), b"blog")
        self.cluster.kill()

        # The users and the keys of one backup belong together.
        self.cluster = self.new_cluster(1).start()
        self.cluster.json("restore", self.first_backup, "--restore-users", "--yes")
        self.assertEqual((self.read(self.first), self.read(self.blog)), (b"first", b"blog"))
        for name in ("shop", "blog"):
            self.cluster.json("restore", second_backup, "--keyspace", name, "--replace", "--yes")
        self.expect_unconfirmed(self.first)
        self.assertEqual(self.read(self.blog), b"blog")

    def test_a_held_version_does_not_skip_the_check(self) -> None:
        second = self.reuse_name()
        self.cluster.json("cluster-version", "hold")
        self.replace_programs()
        self.cluster.wait_healthy()
        self.replace_shop(self.first_backup)
        self.expect_unconfirmed(second)
        self.cluster.json("user", "set", "shop", "--confirm-keyspace")
        self.assertEqual(self.read(second), b"first")
        self.cluster.json("restore", self.first_backup, "--shards", "0", "--replace", "--yes")
        self.expect_unconfirmed(second)
        self.assertEqual(self.read(self.blog), b"blog")

    def test_keys_that_had_no_user_in_the_backup_belong_to_nobody(self) -> None:
        self.cluster.json("user", "remove", "shop")
        backup = self.cluster.back_up()
        self.cluster.json("keyspace", "delete", "shop", "--yes")
        second = self.add_tenant("shop", b"second")
        self.upgrade()
        self.replace_shop(backup)
        self.expect_unconfirmed(second)

    def test_the_name_of_a_certificate_user_proves_nothing(self) -> None:
        self.cluster.json("user", "add", "plane", "--keyspace", "shop", "--certificate")
        backup = self.cluster.back_up()
        self.cluster.json("user", "remove", "plane")
        second = self.reuse_name()
        self.cluster.json("user", "add", "plane", "--keyspace", "shop", "--certificate")
        self.replace_programs()
        self.cluster.wait_for_success("user", "bind", self.keys.ca)
        self.finalize()
        self.replace_shop(backup)
        self.expect_unconfirmed(second)

    def test_the_default_keyspace_has_no_id_at_any_version(self) -> None:
        self.upgrade()
        self.add_tenant("default", b"first")
        backup = self.cluster.back_up()
        self.cluster.json("user", "remove", "default")
        self.cluster.json("keyspace", "delete", "default", "--yes")
        second = self.add_tenant("default", b"second")
        self.cluster.json("restore", backup, "--keyspace", "default", "--replace", "--yes")
        self.expect_unconfirmed(second)

    def test_two_upgraded_clusters_can_have_the_same_name(self) -> None:
        self.upgrade()
        foreign_backup = self.cluster.back_up()
        self.cluster.kill()
        self.cluster = self.new_cluster(1)
        self.cluster.nodes[0].command_path = releases.last().server
        self.cluster.start().wait_healthy()
        self.add_tenant("shop", b"second")
        self.upgrade()

        # Within one cluster, a name cannot have been reused since the upgrade without an ID.
        own_backup = self.cluster.back_up()
        second = self.cluster.json("user", "rotate", "shop")["token"]
        self.replace_shop(own_backup)
        self.assertEqual(self.read(second), b"second")
        self.replace_shop(foreign_backup)
        self.expect_unconfirmed(second)


if __name__ == "__main__":
    harness.main()
