"""Tests that a certificate user is a common name and an issuer, and that a gRPC connection serves
one keyspace. tests/unit/tls/trust_test.c covers the search for an issuer and the forms of files."""

import contextlib
import json
import pathlib
import re
import unittest

import grpc

from support import clients, etcd, harness, releases
from support.authorities import KUBEADM_CLIENT, Authority, Pair, write_bundle
from support.cluster import Cluster
from support.keys import Keys, audit, bearer, settings, status_of

Word = str | pathlib.Path


class IssuersTest(unittest.TestCase):
    keys: Keys
    node: harness.Node

    # The options with which norikvctl passes tls.client_ca_file.
    ctl_flags: tuple[Word, ...] = ()

    def start(self, *flags: str) -> None:
        self.keys = Keys()
        self.node = Cluster(self, *flags, size=1, shards=1, credentials=self.keys).start().nodes[0]

    def run_ctl(self, *words: Word, code: int = 0) -> str:
        result = self.keys.ctl(self.node, *words, *self.ctl_flags)
        self.assertEqual(result.returncode, code, result)
        return result.stdout + result.stderr

    def add_tenant(self, name: str, *flags: Word) -> str:
        self.run_ctl("keyspace", "create", name)
        return self.run_ctl("user", "add", name, "--keyspace", name, *flags).split()[0]

    def connect(self, pair: Pair | tuple[()] = (), token: str | None = None) -> etcd.Client:
        return etcd.Client(self, self.node.endpoint, [("token", token)] if token else (),
                           lambda address: self.keys.channel(address, None, pair))

    def whoami(self, pair: Pair | tuple[()], token: str | None = None) -> str:
        """Returns the name of the user of a new HTTP connection, or the error message."""
        response = self.node.http("gateway", "GET", "/meta/user", headers=bearer(token),
                                  tls=self.keys.context(pair))
        page = json.loads(response.body)
        return page.get("name") or page["error"]

    def wait_for_user(self, pair: Pair, text: str) -> None:
        harness.wait_for(lambda: self.whoami(pair).startswith(text), text)


class StoredIssuers(IssuersTest):
    def test_tenants_keep_their_kubeadm_certificates_without_a_client_ca_file(self) -> None:
        self.start()
        authorities = {name: Authority() for name in "abc"}
        pairs = {name: authority.issue(KUBEADM_CLIENT) for name, authority in authorities.items()}

        # The clients connect before their users exist, and keep their connections.
        planes = {name: self.connect(pair) for name, pair in pairs.items()}
        for plane in planes.values():
            self.assertNotEqual(status_of(plane.call, "Status"), "OK")
        harness.concurrently(
            lambda name: self.add_tenant(name, "--certificate", "--issuer", authorities[name].pem,
                                         "--common-name", KUBEADM_CLIENT), "ab")
        for name in "ab":
            self.wait_for_user(pairs[name], name)
            planes[name].call("Put", key=b"secret", value=name.encode())
        for name in "ab":
            self.assertEqual(planes[name].call("Range", key=b"secret").kvs[0].value, name.encode())
        self.assertEqual(status_of(planes["c"].call, "Range", key=b"secret"), "UNAUTHENTICATED")
        self.assertIn("unknown authority", self.whoami(pairs["c"]))
        self.assertIn("no user has the certificate of b",
                      self.whoami(authorities["a"].issue("b")))
        self.assertIn("more than one common name",
                      self.whoami(authorities["a"].issue(KUBEADM_CLIENT, "x")))

        # A token needs no certificate, and an invalid one does no harm.
        for pair in (), pairs["c"]:
            self.assertEqual(self.whoami(pair, self.keys.root), "root")
            self.connect(pair, self.keys.root).call("Status")

        self.assertIn("the user a already has this issuer", self.run_ctl(
            "user", "add", "twin", "--certificate", "--issuer", authorities["a"].pem,
            "--common-name", KUBEADM_CLIENT, code=1))
        self.assertIn("the user b already has this issuer", self.run_ctl(
            "user", "add-issuer", authorities["a"].pem, "--issuer", authorities["b"].pem, code=1))
        for file, cause in zip(pairs["a"], ("not an authority", "a private key")):
            self.assertIn(cause, self.run_ctl("user", "add", "x", "--certificate", "--issuer", file,
                                              code=2))
        listed = {user["name"]: user
                  for user in json.loads(self.run_ctl("user", "list", "--json"))["users"]}
        issuer, = listed["a"]["issuers"]
        self.assertEqual((listed["a"]["common_name"], issuer["subject"]),
                         (KUBEADM_CLIENT, "CN=etcd-ca"))
        self.assertTrue([line for line in audit(self.node)
                         if f"issuer={issuer['fingerprint']}" in line.get("action", "")])

        # A client that arrives before the gateway has loaded the users is not denied.
        self.node.kill_role("gateway")
        self.assertEqual(clients.retry(lambda: planes["a"].call("Range", key=b"secret")).count, 1)

        self.assertIn("--token", self.run_ctl("user", "rotate", "a", code=1))
        self.assertEqual(self.whoami(pairs["a"]), "a")
        token = self.run_ctl("user", "rotate", "a", "--token").strip()
        self.wait_for_user(pairs["a"], "the client certificate is signed by an unknown authority")
        self.assertEqual(self.whoami((), token), "a")


class ClientCaFile(IssuersTest):
    def start_with_file(self, *authorities: Authority) -> None:
        self.file = write_bundle(harness.make_directory(self._testMethodName[:30]) / "ca.pem",
                                 *authorities)
        self.use_certificate(authorities[0].issue("operator"))
        self.keys = Keys()
        self.node = harness.Node(self.file.parent, "--total-shards", "1",
                                 *self.keys.secure_flags, *settings(tls__client_ca_file=self.file),
                                 keep_ports=True)
        self.addCleanup(self.node.kill)
        self.node.start()

    def use_certificate(self, pair: Pair) -> None:
        self.ctl_flags = ("--cert-file", pair[0], "--key-file", pair[1])

    def test_a_user_is_bound_to_the_authority_in_the_file(self) -> None:
        own, other = Authority(), Authority()
        tenant = Authority("tenant", parent=own)
        self.start_with_file(own)
        self.run_ctl("user", "add", "alice", "--certificate", "--admin")
        self.add_tenant("t", "--certificate", "--issuer", tenant.pem)
        self.wait_for_user(tenant.issue("t"), "t")
        alice = own.issue("alice")
        self.assertEqual(self.whoami(alice), "alice")
        self.assertEqual(self.whoami(Authority("team", parent=own).issue("alice")), "alice")
        for pair in tenant.issue("alice"), own.issue("t"):
            self.assertIn("no user has the certificate", self.whoami(pair))

        write_bundle(self.file, own, other)
        self.wait_for_user(other.issue("alice"), "no user has the certificate")
        harness.wait_for(lambda: "several authorities" in self.keys.ctl(
            self.node, "user", "add", "alice", "--certificate", "--admin", *self.ctl_flags).stderr,
            "the admin process to learn of the second authority")

        # Storing the authority with another user does not keep it valid for alice.
        self.run_ctl("user", "add", "bob", "--certificate", "--issuer", own.pem)
        write_bundle(self.file, other)
        self.wait_for_user(alice, "no user has the certificate")
        self.assertEqual(self.whoami(own.issue("bob")), "bob")

    def test_the_authority_is_rotated_under_load_without_a_failed_request(self) -> None:
        old, new = Authority("old"), Authority("new")
        self.start_with_file(old)
        names = ("a", "b")
        harness.concurrently(lambda name: self.add_tenant(name, "--certificate"), names)
        pairs = {name: old.issue(name) for name in names}
        retired = pairs["a"]
        for name, pair in pairs.items():
            self.wait_for_user(pair, name)
        lasting = {name: self.connect(pair) for name, pair in pairs.items()}

        def send_requests() -> None:
            for name in names:
                lasting[name].call("Put", key=b"k", value=name.encode())
                fresh = self.connect(pairs[name])
                with contextlib.closing(fresh.channel):
                    self.assertEqual(fresh.call("Range", key=b"k").kvs[0].value, name.encode())
                self.assertEqual(self.whoami(pairs[name]), name)

        with harness.repeating(send_requests):
            self.assertIn("only issuer", self.run_ctl("user", "remove-issuer", old.pem, code=1))
            table = self.run_ctl("user", "add-issuer", old.pem, "--issuer", new.pem)
            self.assertIn("more than two issuers", self.run_ctl(
                "user", "add-issuer", old.pem, "--issuer", Authority().pem, code=1))
            for name in names:
                pair = new.issue(name)
                self.wait_for_user(pair, name)
                pairs[name], lasting[name] = pair, self.connect(pair)
            self.use_certificate(new.issue("operator"))
            send_requests()
            self.run_ctl("user", "remove-issuer", re.search(r"file:\w+", table)[0])
            self.wait_for_user(retired, "no user has the certificate")
            write_bundle(self.file, new)
            self.wait_for_user(retired, "the client certificate is signed by an unknown authority")
            send_requests()


class Connections(IssuersTest):
    def share_a_connection(self, *flags: str) -> tuple[etcd.Client, str]:
        """Returns a client that has served one tenant, and now has the token of another."""
        self.start(*flags)
        first, second = harness.concurrently(self.add_tenant, "ab")
        harness.wait_for(lambda: (self.whoami((), first), self.whoami((), second)) == ("a", "b"),
                         "the users")
        client = self.connect()
        client.call("Authenticate", name="a", password=first)
        client.metadata = [("token", first)]
        client.call("Put", key=b"k")
        client.metadata = [("token", second)]
        return client, second

    def test_a_connection_serves_one_keyspace(self) -> None:
        client, token = self.share_a_connection()
        for method, fields in (("Authenticate", {"name": "b", "password": token}),
                               ("Range", {"key": b"k"}), ("Lock", {"name": b"k"}),
                               ("Watch", {"create_request": {"key": b"k"}})):
            with self.subTest(method), self.assertRaises(grpc.RpcError) as caught:
                client.call(method, **fields)
            self.assertEqual(caught.exception.code().name, "FAILED_PRECONDITION")
            self.assertIn("serves another keyspace", caught.exception.details())
        self.assertEqual(self.connect((), token).call("Range", key=b"k").count, 0)

    def test_a_setting_lets_keyspaces_share_a_connection(self) -> None:
        client, _ = self.share_a_connection(*settings(auth__shared_connections="true"))
        self.assertEqual(client.call("Range", key=b"k").count, 0)


@harness.long_only("issuer-upgrade")
class Upgrade(IssuersTest):
    def upgrade(self, *authorities: Authority) -> None:
        """Adds the users a and b with the last release, and upgrades the node."""
        self.keys, old = Keys(), releases.last()
        directory = harness.make_directory(self._testMethodName[:30])
        self.file = write_bundle(directory / "ca.pem", *authorities)
        pair = authorities[0].issue("operator")
        self.ctl_flags = ("--cert-file", pair[0], "--key-file", pair[1])
        self.node = harness.Node(directory, "--total-shards", "1", *self.keys.secure_flags,
                                 *settings(tls__client_ca_file=self.file))
        self.addCleanup(self.node.kill)
        self.node.command_path = old.server
        self.node.start()
        self.run_ctl("cluster-version", "hold")
        self.run_ctl("user", "add", "a", "--certificate")
        self.run_ctl("user", "add", "x", "--certificate", "--issuer", authorities[0].pem, code=2)
        self.node.stop()
        self.node.command_path = releases.current().server
        self.node.start()
        self.run_ctl("user", "add", "b", "--certificate")
        self.assertIn("require cluster version 0.13.0", self.run_ctl(
            "user", "add", "x", "--certificate", "--issuer", authorities[0].pem, code=1))
        for authority in authorities:
            self.wait_for_user(authority.issue("b"), "b")
        self.assertEqual(self.run_ctl("user", "list").count("unbound"), 2)
        self.run_ctl("cluster-version", "release", "--yes")

    def is_reported(self) -> bool:
        return "ISSUERS_UNNAMED" in self.keys.ctl(self.node, "status", "--json",
                                                  *self.ctl_flags).stdout

    def test_one_authority_is_bound_automatically(self) -> None:
        own, later = Authority(), Authority()
        self.upgrade(own)
        harness.wait_for(lambda: "unbound" not in self.run_ctl("user", "list"), "the binding")
        write_bundle(self.file, own, later)
        self.wait_for_user(later.issue("a"), "no user has the certificate")
        self.assertEqual(self.whoami(own.issue("a")), "a")

    def test_several_authorities_are_named_or_confirmed(self) -> None:
        own, other = Authority("own"), Authority("other")
        self.upgrade(own, other)
        harness.wait_for(self.is_reported, "the problem")
        self.assertIn("both users need an issuer", self.run_ctl(
            "user", "add", "x", "--certificate", "--common-name", "a", "--issuer", other.pem,
            code=1))
        self.run_ctl("user", "rotate", "a", "--certificate", "--issuer", other.pem)
        self.run_ctl("user", "confirm-issuers", own.pem, code=1)
        self.run_ctl("user", "confirm-issuers", self.file)
        harness.wait_for(lambda: not self.is_reported(), "the end of the problem")
        self.assertIn("no user has the certificate", self.whoami(own.issue("a")))
        for authority, name in (other, "a"), (own, "b"), (other, "b"):
            self.assertEqual(self.whoami(authority.issue(name)), name)


if __name__ == "__main__":
    harness.main()
