"""Tests that a certificate user is a common name and an issuer, and that a gRPC connection serves
one keyspace. tests/unit/tls/trust_test.c covers the search for an issuer and the forms of files."""

import contextlib
import json
import pathlib
import re
import ssl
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
        def has_changed() -> bool:
            # The awaited change closes the open connections of an authority that it removes.
            try:
                return self.whoami(pair).startswith(text)
            except (ConnectionError, ssl.SSLEOFError):
                return False
        harness.wait_for(has_changed, text)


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

    def test_an_intermediate_never_issues_certificates_for_the_users_of_its_root(self) -> None:
        in_file, stored = Authority("in file"), Authority("stored")
        self.start_with_file(in_file)
        self.run_ctl("user", "add", "alice", "--certificate", "--admin")
        self.run_ctl("user", "add", "bob", "--certificate", "--admin", "--issuer", stored.pem)
        for name, root in ("alice", in_file), ("bob", stored):
            with self.subTest(name):
                tenant = Authority("tenant", parent=root)
                member = tenant.issue("t")
                self.run_ctl("user", "add", "t", "--certificate", "--issuer", tenant.pem)
                self.wait_for_user(member, "t")
                self.run_ctl("user", "remove", "t")
                self.wait_for_user(member, "no user has the certificate")
                self.assertIn("the intermediate authority", self.whoami(tenant.issue(name)))
                self.assertEqual(status_of(self.connect(tenant.issue(name)).call, "Range",
                                           key=b"k"), "UNAUTHENTICATED")
                self.assertEqual(self.whoami(root.issue(name)), name)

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
    def start_last_release(self, *files: tuple[Authority, ...]) -> None:
        """Starts one node for each tls.client_ca_file, and adds the users a and b."""
        self.keys = Keys()
        directory = harness.make_directory(self._testMethodName[:30])
        self.files = [write_bundle(directory / f"ca{i}.pem", *authorities)
                      for i, authorities in enumerate(files)]
        pair = files[0][0].issue("operator")
        self.ctl_flags = ("--cert-file", pair[0], "--key-file", pair[1])
        target = harness.make_directory(f"{directory.name}-target")
        self.cluster = Cluster(self, *settings(backup__target=target), size=len(files), shards=1,
                               credentials=self.keys)
        for node, file in zip(self.cluster.nodes, self.files):
            node.flags += tuple(settings(tls__client_ca_file=file))
            node.command_path = releases.last().server
        self.node = self.cluster.start().nodes[0]
        for name in "ab":
            self.run_ctl("user", "add", name, "--certificate")

    def install(self, release: releases.Release) -> None:
        for node in self.cluster.nodes:
            node.stop()
            node.command_path = release.server
            node.start()

    def version(self) -> str:
        return self.node.page("gateway", "/health")["cluster_version"]

    def wait_for_finalization(self) -> None:
        harness.wait_for(lambda: self.version() == releases.current().version, "the finalization")

    def is_reported(self) -> bool:
        return "ISSUERS_UNNAMED" in self.keys.ctl(self.node, "status", "--json",
                                                  *self.ctl_flags).stdout

    def expect_to_wait_for_issuers(self) -> None:
        harness.wait_for(lambda: self.is_reported() or self.version() != "0.12.0", "the problem")

        # The response to a release shows whether the version could advance.
        self.run_ctl("cluster-version", "hold")
        self.assertEqual(json.loads(self.run_ctl("cluster-version", "release", "--yes",
                                                 "--json"))["version"], "0.12.0")

    def bind(self, *authorities: Authority) -> None:
        self.run_ctl("user", "bind", write_bundle(self.files[0].with_name("own.pem"), *authorities))

    def test_a_tenant_with_an_intermediate_cannot_impersonate_an_upgraded_user(self) -> None:
        own = Authority()
        team, tenant = Authority("team", parent=own), Authority("tenant", parent=own)
        pairs = {"a": own.issue("a"), "b": team.issue("b")}
        self.start_last_release((own,))
        self.run_ctl("user", "add", "x", "--certificate", "--issuer", own.pem, code=2)
        self.install(releases.current())
        self.expect_to_wait_for_issuers()
        self.assertIn("c has no issuer", self.run_ctl("user", "add", "c", "--certificate"))
        self.assertIn("not available yet", self.run_ctl(
            "user", "add", "x", "--certificate", "--issuer", own.pem, code=1))
        self.assertEqual(self.run_ctl("user", "list").count("unbound"), 3)
        self.assertIn("not an authority", self.run_ctl("user", "bind", pairs["b"][0], code=2))
        lasting = self.connect(pairs["b"])

        def log_in() -> None:
            # The user is recognized, but has no keyspace.
            self.assertEqual(status_of(lasting.call, "Status"), "PERMISSION_DENIED")
            for name, pair in pairs.items():
                self.assertEqual(self.whoami(pair), name)

        with harness.repeating(log_in):
            self.bind(own, team)
            self.wait_for_finalization()
            self.run_ctl("user", "add", "t", "--certificate", "--issuer", tenant.pem)
            self.wait_for_user(tenant.issue("t"), "t")
        self.assertFalse(self.is_reported())
        for name in "abc":
            self.assertIn("no user has the certificate", self.whoami(tenant.issue(name)))

        # As in the last release, the file decides whether an authority is still valid.
        write_bundle(self.files[0], Authority())
        for pair in pairs.values():
            self.wait_for_user(pair, "the client certificate is signed by an unknown authority")

    def test_users_are_bound_and_corrected_while_the_version_is_held(self) -> None:
        own, other = Authority("own"), Authority("other")
        team = Authority("team", parent=own)
        self.start_last_release((own, other))
        self.run_ctl("cluster-version", "hold")
        self.install(releases.current())
        harness.wait_for(self.is_reported, "the problem")
        self.run_ctl("user", "rotate", "a", "--certificate", "--issuer", other.pem)
        self.run_ctl("user", "rotate", "a", "--certificate")
        self.run_ctl("user", "set", "a", "--read", "a/")
        self.wait_for_user(own.issue("a"), "no user has the certificate")
        self.assertEqual(self.whoami(team.issue("b")), "b")
        self.bind(own)
        self.assertIn("user add-issuer", self.run_ctl("user", "bind", team.pem))
        self.assertIn("the intermediate authority", self.whoami(team.issue("b")))
        self.run_ctl("user", "add-issuer", own.pem, "--issuer", team.pem)
        self.wait_for_user(team.issue("b"), "b")

        # The upgrade can still be rolled back.
        self.install(releases.last())
        for name in "ab":
            self.wait_for_user(other.issue(name), name)
        self.run_ctl("user", "add", "c", "--certificate")
        self.install(releases.current())
        self.expect_to_wait_for_issuers()
        self.bind(other)
        self.wait_for_finalization()
        for authority, name in (other, "a"), (team, "b"), (other, "c"):
            self.wait_for_user(authority.issue(name), name)
        self.assertIn("no user has the certificate", self.whoami(other.issue("b")))

    def test_the_version_waits_for_the_users_of_a_gateway_that_is_down(self) -> None:
        own = Authority()
        self.keys = Keys()
        self.cluster = Cluster(self, size=1, shards=1, credentials=self.keys)
        self.node, = self.cluster.nodes
        self.node.command_path = releases.last().server
        self.cluster.start()
        self.run_ctl("user", "add", "a", "--certificate")

        # Only the separate gateway has tls.client_ca_file, and it starts after the upgrade.
        self.install(releases.current())
        self.expect_to_wait_for_issuers()
        gateway = harness.Role(harness.make_directory("separate-gateway"), "gateway",
                               *self.cluster.seed_flags(), *self.cluster.flags,
                               *settings(tls__client_ca_file=own.pem), node_id="gateway")
        self.addCleanup(gateway.kill)
        gateway.start()
        self.run_ctl("user", "bind", own.pem)
        self.wait_for_finalization()
        self.node = gateway
        self.wait_for_user(own.issue("a"), "a")

    def test_a_rolling_upgrade_binds_no_user_while_a_node_runs_the_last_release(self) -> None:
        own, other = Authority("own"), Authority("other")
        self.start_last_release((own,), (own,), (other,))
        self.node.stop()
        self.node.command_path = releases.current().server
        self.node.start()
        harness.wait_for(self.is_reported, "the problem")
        self.assertIn("upgrade all nodes", self.run_ctl("user", "bind", own.pem, code=1))
        self.install(releases.current())
        self.run_ctl("user", "rotate", "a", "--certificate", "--issuer", own.pem)
        self.expect_to_wait_for_issuers()
        self.bind(own, other)
        self.wait_for_finalization()
        self.node = self.cluster.nodes[2]
        self.assertEqual(self.whoami(other.issue("b")), "b")
        self.assertIn("no user has the certificate", self.whoami(other.issue("a")))

    def test_the_users_of_an_earlier_backup_wait_to_be_bound(self) -> None:
        own = Authority("own")
        team = Authority("team", parent=own)
        self.start_last_release((own,))
        backup = self.cluster.json("backup", "create", *self.ctl_flags)["backup_id"]
        for name in "ab":
            self.run_ctl("user", "remove", name)
        self.install(releases.current())
        self.wait_for_finalization()
        self.assertIn("norikvctl user bind",
                      self.run_ctl("restore", backup, "--restore-users", "--yes"))
        harness.wait_for(self.is_reported, "the problem")
        for authority in own, team:
            self.assertIn("no user has the certificate", self.whoami(authority.issue("a")))
        self.bind(team)
        self.wait_for_user(team.issue("a"), "a")

    def test_user_set_keeps_the_grants_of_anonymous_in_the_last_release(self) -> None:
        self.keys = Keys()
        self.node, = Cluster(self, *self.keys.secret, size=1, shards=1).nodes
        self.node.command_path = releases.last().server
        self.node.start()
        self.run_ctl("user", "set", "anonymous", "--read", "public/")
        self.run_ctl("user", "set", "anonymous", "--write", "inbox/")
        row, = [line for line in self.run_ctl("user", "list").splitlines()
                if line.startswith("anonymous")]
        self.assertRegex(row, "public/.*inbox/")


if __name__ == "__main__":
    harness.main()
