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
                self.assertIn("an intermediate authority", self.whoami(tenant.issue(name)))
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
        self.assertEqual(self.version(), "0.12.0")

    def test_one_authority_is_bound_automatically(self) -> None:
        own, later = Authority(), Authority()
        pairs = {"a": own.issue("a"), "b": Authority("team", parent=own).issue("b")}
        self.start_last_release((own,))
        self.run_ctl("cluster-version", "hold")
        self.run_ctl("user", "add", "x", "--certificate", "--issuer", own.pem, code=2)
        self.install(releases.current())
        self.run_ctl("user", "add", "c", "--certificate")
        for verb, name in ("add", "x"), ("rotate", "a"):
            self.assertIn("release any hold", self.run_ctl(
                "user", verb, name, "--certificate", "--issuer", own.pem, code=1))
        self.assertEqual(self.run_ctl("user", "list").count("unbound"), 3)

        def log_in() -> None:
            for name, pair in pairs.items():
                self.assertEqual(self.whoami(pair), name)

        self.wait_for_user(own.issue("c"), "c")
        with harness.repeating(log_in):
            self.run_ctl("cluster-version", "release", "--yes")
            self.wait_for_finalization()
            self.assertNotIn("unbound", self.run_ctl("user", "list"))
            write_bundle(self.files[0], own, later)
            self.wait_for_user(later.issue("a"), "no user has the certificate")

    def test_a_tenant_gets_no_intermediate_while_other_users_would_accept_it(self) -> None:
        own = Authority()
        teams = {name: Authority(name, parent=own) for name in "ab"}
        tenant = Authority("tenant", parent=own)
        self.start_last_release((own,))
        self.install(releases.current())
        self.wait_for_finalization()
        add_tenant = ("user", "add", "t", "--certificate", "--issuer", tenant.pem)
        self.assertIn("accepts every intermediate", self.run_ctl(*add_tenant, code=1))
        other = Authority("other")
        self.run_ctl("user", "add", "u", "--certificate", "--issuer", other.pem)
        self.assertIn("accepts every intermediate", self.run_ctl(
            "user", "add-issuer", other.pem, "--issuer", tenant.pem, code=1))

        listed = re.search(r"file:\w+\+", self.run_ctl("user", "list"))[0]
        for team in teams.values():
            self.run_ctl("user", "add-issuer", listed, "--issuer", team.pem)
        self.assertIn("accepts every intermediate",
                      self.run_ctl("user", "remove-issuer", teams["a"].pem, code=1))
        self.run_ctl("user", "add-issuer", own.pem, "--issuer", own.pem)
        self.run_ctl(*add_tenant)
        self.wait_for_user(tenant.issue("t"), "t")
        self.run_ctl("user", "remove", "t")
        self.wait_for_user(tenant.issue("t"), "no user has the certificate")
        for name, team in teams.items():
            self.assertIn("no user has the certificate", self.whoami(tenant.issue(name)))
            self.assertEqual(self.whoami(team.issue(name)), name)

    def test_several_authorities_are_named_or_confirmed_before_the_finalization(self) -> None:
        own, other = Authority("own"), Authority("other")
        self.start_last_release((own, other))
        self.install(releases.current())
        self.expect_to_wait_for_issuers()
        self.assertIn("release any hold", self.run_ctl(
            "user", "add", "x", "--certificate", "--issuer", other.pem, code=1))
        self.run_ctl("user", "rotate", "a", "--certificate", "--issuer", other.pem)
        self.run_ctl("user", "rotate", "a", "--certificate")
        self.run_ctl("user", "set", "a", "--read", "a/")
        self.wait_for_user(own.issue("a"), "no user has the certificate")
        self.assertEqual(self.whoami(own.issue("b")), "b")

        # The upgrade can still be rolled back.
        self.install(releases.last())
        for name in "ab":
            self.wait_for_user(other.issue(name), name)
        self.run_ctl("user", "add", "c", "--certificate")
        self.install(releases.current())
        self.expect_to_wait_for_issuers()

        self.run_ctl("user", "rotate", "a", "--certificate", "--issuer", other.pem)
        self.run_ctl("user", "confirm-issuers", own.pem, code=1)
        self.run_ctl("user", "confirm-issuers", self.files[0])
        self.wait_for_finalization()
        self.assertFalse(self.is_reported())
        self.assertIn("no user has the certificate", self.whoami(own.issue("a")))
        for authority, name in ((other, "a"), (own, "b"), (other, "b"),
                                (Authority("team", parent=other), "b")):
            self.assertEqual(self.whoami(authority.issue(name)), name)

    def test_gateways_with_different_authorities_delay_a_rolling_upgrade(self) -> None:
        own, other = Authority("own"), Authority("other")
        team = Authority("team", parent=own)
        self.start_last_release((own,), (own,), (other,))
        self.install(releases.current())
        self.expect_to_wait_for_issuers()

        # Naming an intermediate for one user does not lock out the others.
        self.run_ctl("user", "rotate", "a", "--certificate", "--issuer", team.pem)
        self.wait_for_user(own.issue("a"), "no user has the certificate")
        self.assertEqual(self.whoami(team.issue("b")), "b")
        self.assertEqual(self.version(), "0.12.0")

        self.run_ctl("user", "rotate", "b", "--certificate", "--issuer", own.pem)
        self.wait_for_finalization()
        self.node = self.cluster.nodes[2]
        self.assertEqual(self.whoami(team.issue("a")), "a")
        for name in "ab":
            self.assertIn("no user has the certificate", self.whoami(other.issue(name)))

    def test_a_restore_adds_no_user_that_another_authority_can_impersonate(self) -> None:
        own, other = Authority("own"), Authority("other")
        tenant = Authority("tenant", parent=own)

        def create_backup() -> str:
            return self.cluster.json("backup", "create", *self.ctl_flags)["backup_id"]

        def restore_users(backup: str) -> None:
            for name in "ab":
                self.run_ctl("user", "remove", name)
            self.run_ctl("user", "add", "t", "--certificate", "--issuer", tenant.pem)
            self.run_ctl("restore", backup, "--restore-users", "--yes")

        self.start_last_release((own,))
        unbound = create_backup()
        self.install(releases.current())
        self.wait_for_finalization()
        restore_users(create_backup())
        harness.wait_for(lambda: "+" not in self.run_ctl("user", "list"), "the restriction")
        self.run_ctl("user", "remove", "t")
        self.wait_for_user(own.issue("a"), "a")
        self.wait_for_user(tenant.issue("t"), "no user has the certificate")
        self.assertIn("no user has the certificate", self.whoami(tenant.issue("a")))

        write_bundle(self.files[0], own, other)
        harness.wait_for(lambda: "several authorities" in self.keys.ctl(
            self.node, "user", "add", "a", "--certificate", *self.ctl_flags).stderr,
            "the admin process to learn of the second authority")
        restore_users(unbound)
        harness.wait_for(self.is_reported, "the problem")
        for authority in own, other:
            self.assertIn("no user has the certificate", self.whoami(authority.issue("a")))
        self.run_ctl("user", "rotate", "a", "--certificate", "--issuer", own.pem)
        self.wait_for_user(own.issue("a"), "a")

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
