"""Tests that no client becomes an administrator or reaches a tenant's keyspace without credentials.
access_matrix_test.py checks each method and route."""

import json
import subprocess

import grpc

from support import clients, etcd, harness
from support.keys import settings
from support.users import UsersTest

ADMIN = ("set", "anonymous", "--admin")
EXPOSED = "anonymous clients could read restored keys"


class AnonymousTest(UsersTest, clients.Assertions):
    def backup_flags(self):
        return (*settings(backup__target=harness.make_directory(f"{self.name}-target")),
                *self.keys.backup_key("ab" * 32))

    def expect_error(self, result, text):
        self.assertNotEqual(result.returncode, 0, result)
        self.assertIn(text, result.stdout + result.stderr)


class Grants(AnonymousTest):
    def add_tenant(self, node, name):
        """Returns a client of a new tenant that has one key."""
        token = self.keys.tenant(node, name)
        client = etcd.Client(self, node.rpc_address, [("token", token)])
        clients.retry(lambda: client.call("Put", key=b"k"), (grpc.StatusCode.UNAUTHENTICATED,))
        return client

    def test_the_first_user_ends_the_default_role_for_good(self):
        node = self.start(*self.keys.secret)
        self.wait_for_status(node, None, 404)
        self.assertEqual(self.get(node, "x" * 32), 401)
        self.assertIn("no longer have access", self.keys.ctl(node, "user", "add", "a").stderr)
        self.wait_for_status(node, None, 401)
        self.expect_error(node.ctl("put", "a", "1"), "--secret-file")

        self.assertEqual(self.keys.ctl(node, "user", "add", "b").stderr, "")
        for name in "ab":
            self.keys.user(node, "remove", name)
        self.assertEqual(node.stop(), 0)
        node.start()
        self.assertEqual(self.get(node, None), 401)
        self.assertEqual(self.keys.ctl(node, "put", "a", "1").returncode, 0)

    def test_an_earlier_grant_remains(self):
        node = self.start(*self.keys.secret)
        self.keys.user(node, *ADMIN)
        added = self.keys.ctl(node, "user", "add", "a", "--read", "")
        self.assertEqual(added.stderr, "")
        self.wait_for_status(node, added.stdout.strip(), 404)
        self.assertEqual((self.get(node, None), self.get(node, "x" * 32)), (404, 401))
        etcd.Client(self, node.rpc_address).call("Put", key=b"k")
        self.assertEqual(node.ctl("keyspace", "delete", "default", "--yes").returncode, 0)

    def test_anonymous_administers_only_its_own_keyspace(self):
        node = self.start(*self.keys.secret)
        self.keys.user(node, *ADMIN, "--keyspace", "default")
        shop = self.add_tenant(node, "shop")
        self.expect_error(self.keys.ctl(node, "user", "add", "app", "--keyspace", "default"),
                          "anonymous has the keyspace default")
        for words in (("create", "other"), ("set", "shop", "--quota", "1"), ("scan", "shop")):
            self.expect_error(node.ctl("keyspace", *words), "--secret-file")

        etcd.Client(self, node.rpc_address).call("Put", key=b"k")
        self.assertEqual(node.ctl("keyspace", "delete", "default", "--yes").returncode, 0)
        self.expect_error(node.ctl("keyspace", "delete", "shop", "--yes"), "--secret-file")

        # The last occurrence of a field applies.
        delete = self.client(node).channel.unary_unary("/norikv.v1.Admin/DeleteKeyspace")
        self.expect_status("UNAUTHENTICATED", "anonymous may not", delete,
                           request=b"\x0a\7default\x0a\4shop", timeout=60)
        self.assertEqual(shop.call("Range", key=b"k").count, 1)

        self.keys.user(node, "remove", "anonymous")
        self.expect_error(self.keys.ctl(node, "user", "set", "anonymous", "--keyspace", "shop"),
                          "cannot share the keyspace shop")
        self.keys.user(node, *ADMIN)

        # The keyspace outlasts its user.
        self.keys.user(node, "remove", "shop")
        self.expect_error(node.ctl("keyspace", "delete", "shop", "--yes"), "--secret-file")

    def test_a_restore_does_not_give_anonymous_the_keyspace_of_a_tenant(self):
        flags = (*self.keys.secret, *self.backup_flags())
        old = self.start(*flags, name="old")
        self.keys.user(old, *ADMIN)
        self.add_tenant(old, "shop")
        backup = json.loads(old.ctl("backup", "create", "--json").stdout)["backup_id"]

        # Anonymous clients of a cluster without users can list the records of every shard.
        new = self.start(*flags, name="new")
        self.expect_error(self.keys.ctl(new, "restore", backup, "--keyspace", "shop"), EXPOSED)
        self.expect_error(new.ctl("restore", backup, "--shards", "0-3"), EXPOSED)

        self.keys.user(old, "remove", "shop")
        backup = json.loads(old.ctl("backup", "create", "--json").stdout)["backup_id"]
        full = self.start(*flags, name="full")
        self.assertEqual(self.keys.ctl(full, "restore", backup).returncode, 0)
        self.assertEqual(self.get(full, None), 404)
        self.expect_error(full.ctl("keyspace", "delete", "shop", "--yes"), "--secret-file")


class Certificates(AnonymousTest):
    def ctl(self, node, pair, *words, use_secret=False):
        return self.keys.ctl(node, *words, "--cert-file", pair[0], "--key-file", pair[1],
                             use_secret=use_secret)

    def issue_without_name(self):
        subprocess.run(
            "openssl req -x509 -newkey ed25519 -noenc -subj /O=norikv -CA ca.pem -CAkey ca.key "
            "-addext basicConstraints=CA:FALSE -keyout nameless.key -out nameless.pem",
            shell=True, cwd=self.keys.directory, capture_output=True, check=True)
        return self.keys.directory / "nameless.pem", self.keys.directory / "nameless.key"

    def test_a_certificate_without_a_user_does_not_get_the_grants_of_anonymous(self):
        flags = (*self.keys.secret, *self.keys.tls, *self.backup_flags(),
                 *settings(tls__client_ca_file=self.keys.ca))
        node = self.start(*flags)
        pairs = [self.keys.issue("client", "billing"), self.issue_without_name()]

        def administer(via, *words):
            result = self.ctl(via, pairs[0], *words, use_secret=True)
            self.assertEqual(result.returncode, 0, result)
            return result.stdout

        def expect_rejections(via):
            for pair in pairs:
                harness.wait_for(lambda pair=pair: "no user has the certificate" in
                                 self.ctl(via, pair, "put", "a", "1").stderr, "the rejection")
        administer(node, "user", *ADMIN)
        for pair in pairs:
            self.assertEqual(self.ctl(node, pair, "put", "a", "1").returncode, 0)
        administer(node, "user", "add", "billing", "--certificate", "--read", "invoices/")
        administer(node, "user", "remove", "billing")
        expect_rejections(node)
        self.expect_error(self.ctl(node, pairs[0], "get", "a"), "--secret-file")

        backup = json.loads(administer(node, "backup", "create", "--json"))["backup_id"]
        restored = self.start(*flags, name="restored")
        administer(restored, "restore", backup)
        self.assertTrue(json.loads(administer(restored, "user", "list", "--json"))
                        ["users"][0]["admin"])
        expect_rejections(restored)


if __name__ == "__main__":
    harness.main()
