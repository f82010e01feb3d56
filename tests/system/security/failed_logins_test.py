"""Tests that a client whose login fails receives an error instead of another keyspace, and the
procedures for replacing a lost secret and for turning security off."""

import json
import os
import re

import grpc

from support import clients, etcd, harness
from support.cluster import Cluster
from support.keys import bearer
from support.users import SHARDS, UsersTest

NO_USER = ("INVALID_ARGUMENT", "etcdserver: user name is empty")
NO_SECRET = "the cluster has users, but this node has no cluster.secret_file"
GRANT = ("set", "anonymous", "--admin", "--keyspace", "default")


class FailedLogins(UsersTest, clients.Assertions):
    def connect(self, node, token=None):
        return etcd.Client(self, node.rpc_address, [("token", token)] if token else [])

    def read(self, node, token=None):
        return [each.value for each in self.connect(node, token).call("Range", key=b"k").kvs]

    def add_tenant(self, node):
        token = self.keys.tenant(node, "shop")
        clients.retry(lambda: self.connect(node, token).call("Put", key=b"k", value=b"shop"),
                      (grpc.StatusCode.UNAUTHENTICATED,))
        return token

    def restart(self, node, *flags):
        self.assertEqual(node.stop(), 0)
        node.flags = (*SHARDS, *flags)
        node.start()

    def wait_until_anonymous_has_no_keyspace(self, node):
        self.wait_for_status(node, None, 404)
        harness.wait_for(
            lambda: b"keyspace" not in node.http("gateway", "GET", "/meta/user").body,
            "anonymous to lose its keyspace")
        client = self.connect(node)
        self.expect_status(*NO_USER, client.call, method="Range", key=b"k")
        self.expect_status(*NO_USER, client.call, method="LeaseGrant", TTL=60)

    def test_anonymous_needs_a_grant_once_there_has_been_a_tenant(self):
        node = self.start(*self.keys.secret)
        self.connect(node).call("Put", key=b"k", value=b"default")
        stream = self.connect(node).open("Watch")
        stream.send(create_request={"key": b"k"})
        stream.receive()
        self.add_tenant(node)
        self.expect_status(*NO_USER, stream.receive)

        # Neither the removal of the tenant nor the role of an administrator is a grant.
        self.keys.user(node, "remove", "shop")
        self.keys.user(node, "set", "anonymous", "--admin")
        self.wait_until_anonymous_has_no_keyspace(node)
        self.restart(node)
        self.wait_until_anonymous_has_no_keyspace(node)

        self.restart(node, *self.keys.secret)
        self.keys.user(node, "set", "anonymous", "--no-admin", "--keyspace", "shop")
        self.wait_for_status(node, None, 401)
        self.assertEqual(self.read(node), [b"shop"])

    def test_missing_secret_stops_all_data_until_it_is_replaced_or_security_is_off(self):
        node = self.start(*self.keys.secret)
        token = self.add_tenant(node)
        self.assertEqual(node.stop(), 0)
        node.flags = SHARDS
        node.start(wait=False)
        harness.wait_for(lambda: self.is_live(node), "the gateway")

        # No request may succeed while the gateway is still reading the users.
        def is_explained():
            response = node.http("gateway", "GET", "/kv/a", headers=bearer(token))
            self.assertEqual(response.status, 503)
            return NO_SECRET.encode() in response.body
        harness.wait_for(is_explained, "the reason")
        with self.assertRaisesRegex(grpc.RpcError, "etcdserver: no leader"):
            self.read(node, token)

        # The Go client gives up its watches after "no leader".
        stream = self.connect(node, token).open("Watch")
        stream.send(create_request={"key": b"k"})
        self.expect_status("UNAVAILABLE", "etcdserver: request timed out", stream.receive)

        # etcd's clients discard their credentials if the server has no authentication.
        with self.assertRaisesRegex(grpc.RpcError, "etcdserver: no leader"):
            self.connect(node).call("Authenticate", name="shop", password=token)
        self.assertIn(NO_SECRET, node.ctl("keyspace", "list").stderr)
        harness.wait_for(lambda: b"no-users" in node.http("gateway", "GET", "/readyz").body,
                         "the gateway to become unready")
        harness.wait_for(lambda: "secret in cluster.secret_file" in node.ctl("status").stdout,
                         "the advice to set the secret")
        self.assertRegex(node.http("gateway", "GET", "/metrics").body,
                         re.compile(rb'reason="users_ignored".*} 1'))
        self.assertIn("the cluster has users, but cluster.secret_file is not set",
                      node.log_path.read_text("utf-8"))

        self.keys.secret_file.write_text(os.urandom(32).hex() + "\n", "ascii")
        self.restart(node, *self.keys.secret)
        self.assertEqual(self.read(node, token), [b"shop"])

        self.keys.user(node, "remove", "shop")
        self.keys.user(node, *GRANT)
        self.restart(node)
        self.connect(node).call("Put", key=b"k", value=b"default")
        self.assertEqual((self.read(node), self.get(node, None)), ([b"default"], 404))

    def test_stale_reads_work_after_a_restart_without_a_quorum_or_users(self):
        cluster = Cluster(self, shards=1)
        survivor, *others = cluster.bootstrap()
        cluster.put("a", "value")

        def is_readable():
            return self.get(survivor, None, "/kv/a?consistency=stale_ok") == 200
        harness.wait_for(is_readable, "the write to be applied")
        for node in others:
            node.kill()
        survivor.kill_role("gateway")
        harness.wait_for(lambda: self.is_live(survivor), "a new gateway")
        harness.wait_for(is_readable, "the gateway to check its replica for users")

    def test_restore_without_a_secret_requires_a_grant_and_omits_the_users(self):
        target = ("--set", f"backup.target={harness.make_directory('failed-logins-target')}",
                  *self.keys.backup_key("ab" * 32))
        old = self.start(*self.keys.secret, *target, name="old")
        self.keys.user(old, "set", "anonymous", "--admin")
        token = self.add_tenant(old)
        backup = json.loads(old.ctl("backup", "create", "--json").stdout)["backup_id"]

        # The tenant would find an empty keyspace in the new cluster.
        new = self.start(*target, name="new")
        result = new.ctl("restore", backup)
        self.assertEqual(result.returncode, 1)
        self.assertIn("has tenants", result.stdout + result.stderr)

        self.keys.user(old, *GRANT)
        self.connect(old).call("Put", key=b"k", value=b"default")
        backup = json.loads(old.ctl("backup", "create", "--json").stdout)["backup_id"]
        result = new.ctl("restore", backup)
        self.assertIn("the users were not restored", result.stdout + result.stderr)
        self.restart(new, *target)
        self.assertEqual(self.read(new), [b"default"])

        secured = self.start(*self.keys.secret, *target, name="secured")
        self.assertEqual(self.keys.ctl(secured, "restore", backup).returncode, 0)
        self.assertEqual((self.read(secured), self.read(secured, token)), ([b"default"], [b"shop"]))

    def test_a_restore_that_omits_the_tenants_does_not_give_anonymous_a_keyspace(self):
        target = ("--set", f"backup.target={harness.make_directory('failed-logins-plain')}")
        old = self.start(*self.keys.secret, *target, name="old")
        self.add_tenant(old)
        backup = json.loads(self.keys.ctl(old, "backup", "create", "--json").stdout)["backup_id"]
        new = self.start(*self.keys.secret, *target, name="new")
        result = self.keys.ctl(new, "restore", backup)
        self.assertIn("the users were not restored", result.stdout + result.stderr)
        self.keys.user(new, "set", "anonymous", "--admin")
        self.wait_for_status(new, None, 404)
        self.expect_status(*NO_USER, self.read, node=new)


if __name__ == "__main__":
    harness.main()
