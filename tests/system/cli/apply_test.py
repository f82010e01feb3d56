"""Tests `norikvctl apply`."""

import json
import os
import pathlib
import re
import subprocess
import textwrap

import grpc

from support import clients, etcd, harness
from support.authorities import KUBEADM_CLIENT, Authority
from support.cluster import Cluster
from support.keys import Keys, status_of


class Apply(clients.Assertions):
    maxDiff = None

    @classmethod
    def setUpClass(cls) -> None:
        cls.keys = Keys()
        cls.cluster = Cluster(cls, size=1, shards=2, credentials=cls.keys).start()
        cls.directory = harness.make_directory("tenants")

    def write(self, name: str, content: str | bytes) -> pathlib.Path:
        path = self.directory / name
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    def token(self, name: str) -> str:
        token = os.urandom(16).hex()
        self.write(f"{name}.token", f"\ufeff{token}\r\n")
        return token

    def apply(self, text: str | bytes, *flags: str) -> subprocess.CompletedProcess:
        content = textwrap.dedent(text) if isinstance(text, str) else text
        return self.cluster.ctl("apply", self.write("tenants.yaml", content), *flags)

    def changes(self, text: str | bytes, *flags: str) -> list[str]:
        result = self.apply(text, "--json", *flags)
        self.assertEqual(result.returncode, 0, result)
        return [f"{each['action']} {each['name']}" for each in json.loads(result.stdout)["changes"]]

    def state(self) -> tuple[dict, dict]:
        return self.cluster.json("keyspace", "list"), self.cluster.json("user", "list")

    def connect(self, token: str | None = None, pair: tuple = ()) -> etcd.Client:
        metadata = [("token", token)] if token else ()
        return etcd.Client(self, self.cluster.nodes[0].endpoint, metadata,
                           lambda address: self.keys.channel(address, None, pair))

    def test_a_file_is_applied_repeated_and_changed(self) -> None:
        tokens = {name: self.token(name) for name in ("shop", "viewer")}
        authority = Authority()
        text = f"""
            keyspaces:
              shop: {{quota: 8MiB}}
              kube:
            users:
              shop: {{keyspace: shop, token_file: shop.token}}
              viewer: {{keyspace: shop, read: config/, token_file: viewer.token}}
              kube:
                keyspace: kube
                certificate:
                  common_name: {KUBEADM_CLIENT}
                  issuer: {json.dumps(authority.pem.read_text("ascii"))}
            """
        before = self.state()
        plan = re.sub(r"(?<=issued by )[0-9a-f]+", "FINGERPRINT",
                      self.apply(text, "--dry-run").stdout)
        self.assertEqual(plan.splitlines(), [
            "create keyspace shop (quota: 8.0 MiB)", "create keyspace kube (quota: none)",
            "add user shop to keyspace shop (reads all, writes all)",
            'add user viewer to keyspace shop (reads "config/", writes nothing)',
            "add user kube to keyspace kube (reads all, writes all) with the certificate "
            f"{KUBEADM_CLIENT} issued by FINGERPRINT",
            "changes to make: 5; nothing was changed"])
        self.assertEqual(self.state(), before)
        self.assertEqual(len(self.changes(text)), 5)
        shop, viewer = (self.connect(token) for token in tokens.values())
        clients.retry(lambda: shop.call("Put", key=b"config/a"), (grpc.StatusCode.UNAUTHENTICATED,))
        self.assertEqual(viewer.call("Range", key=b"config/a").count, 1)
        self.assertEqual(status_of(viewer.call, "Put", key=b"config/a"), "PERMISSION_DENIED")
        kube = self.connect(pair=authority.issue(KUBEADM_CLIENT))
        self.assertEqual(kube.call("Range", **etcd.ALL_KEYS).count, 0)

        # The file as other editors save it, and without the quota, which therefore remains.
        plain = textwrap.dedent(text)
        for variant in (plain, "\ufeff" + plain.replace("\n", " \r\n"), f"---{plain}---\n",
                        plain.replace("{quota: 8MiB}", "{}"), plain.encode("utf-16")):
            self.assertEqual(self.changes(variant), [], variant)

        self.assertIn("needs common_name",
                      self.apply(text.replace(f"common_name: {KUBEADM_CLIENT}", "")).stderr)
        rotated = self.token("shop")
        changed = text.replace("8MiB", "0").replace("read: config/", "read: [a/, b/]").replace(
            KUBEADM_CLIENT, "other")
        self.assertRegex(self.apply(changed, "--dry-run").stdout,
                         rf"from \({KUBEADM_CLIENT} issued by (\w+)\) to \(other issued by \1\)")
        self.assertEqual(self.changes(changed, "--overlap", "1h"),
                         ["set-quota shop", "replace-token shop", "set-permissions viewer",
                          "replace-certificate kube"])
        self.assertEqual(self.changes(changed), [])
        harness.wait_for(lambda: status_of(kube.call, "Status") == "UNAUTHENTICATED", "the change")
        for client in (shop, self.connect(rotated)):
            self.assertEqual(client.call("Range", key=b"config/a").count, 1)
        self.assertEqual(shop.call("Status").dbSizeQuota, 0)

        # Nothing is deleted.
        before = self.state()
        self.assertEqual(self.changes("keyspaces:\nusers: {}\n"), [])
        self.assertEqual(self.state(), before)

    def test_a_file_with_an_error_changes_nothing(self) -> None:
        for name in ("a", "b"):
            self.token(name)
        self.write("short.token", "short")
        issuer = Authority().pem
        self.changes("""
            keyspaces: {old: {}}
            users: {old: {keyspace: old, read: [a/], token_file: a.token}}""")
        before = self.state()
        for user, message in (
                ("old: {keyspace: new, token_file: a.token}", "cannot be moved"),
                ("old: {token_file: a.token, admin: true}", "cannot be moved"),
                ("old: {keyspace: old, token_file: a.token}", "is limited to prefixes"),
                (f"old: {{keyspace: old, certificate: {{issuer_file: {issuer}}}}}", "has a token"),
                ("u: {keyspace: nwe, token_file: b.token}", "neither in the file nor"),
                ("u: {token_file: a.token}", "old and u would have the same token"),
                ("u: {token_file: none.token}", "none.token"),
                ("u: {token_file: short.token}", "short.token"),
                ("u: {token_file: ~/b.token}", "path"),
                ("u: {token_file: b.token, reads: a}", '"reads": unknown field; expected keyspace'),
                ("u: {token_file: b.token, read: }", "read has no value"),
                ("u: {token_file: b.token, write: false}", "expected a prefix"),
                ("u: {token_file: b.token, read: [[a]]}", "must be a single value"),
                ("u: {token_file: b.token, read: a, read: b}", "occurs twice"),
                ("u: {token_file: b.token, admin: maybe}", "expected true or false"),
                ("u: {token_file: b.token, keyspace: new, admin: yes}", "cannot be an admin"),
                (f"u: {{token_file: b.token, read: {'a' * 1025}}}", "at most 1024 bytes"),
                ("u: {keyspace: new}", "either token_file or certificate"),
                ("u: {certificate: {common_name: u}}", "one or two issuers"),
                ("u: {certificate: {issuer_file: b.token}}", "b.token"),
                (f"u: {{certificate: &c {{common_name: n, issuer_file: {issuer}}}}}\n"
                 "  v: {certificate: *c}", "same issuer and common name"),
                ("anonymous: {token_file: b.token}", "built in"),
                ('"a\\eb": {token_file: b.token}', r'"a\x1bb": a name must'),
                ("u: {token_file: b.token}\n---\nusers: {}", "only one YAML document"),
                ("u:\n\tadmin: true", "indent with spaces")):
            result = self.apply(f"keyspaces:\n  new: {{}}\nusers:\n  {user}\n".encode())
            self.assertEqual((result.returncode, result.stdout), (2, ""), result)
            self.assertRegex(result.stderr, r"tenants.yaml:[4-6]: .*; nothing was changed\n$")
            self.assertIn(message, result.stderr)
        root = self.apply(f"users: {{u: {{keyspace: old, token_file: {self.keys.root_file}}}}}")
        self.assertEqual((root.returncode, "token of root" in root.stderr), (2, True), root)
        self.assertIn("is empty", self.apply("# Nothing.\n").stderr)
        self.assertIn("KiB, MiB", self.apply("keyspaces: {a: {quota: 8GB}}").stderr)
        self.assertEqual(self.state(), before)

    def test_a_description_is_read_from_standard_input(self) -> None:
        def apply_input(text: str) -> subprocess.CompletedProcess:
            return subprocess.run(
                [harness.CTL, "--addr", self.cluster.nodes[0].endpoint, "--ca-file", self.keys.ca,
                 "--secret-file", self.keys.secret_file, "apply", "--dry-run", "-"], input=text,
                cwd=self.directory, capture_output=True, text=True, check=False)
        self.token("piped")
        result = apply_input("users: {piped: {token_file: piped.token}}")
        self.assertIn("add user piped", result.stdout, result)
        self.assertIn("standard input:2:", apply_input("users:\n  u: {reads: a}").stderr)

    def test_many_tenants(self) -> None:
        names = [f"many{number}" for number in range(40)]
        tokens = {name: self.token(name) for name in names}
        text = json.dumps({"keyspaces": dict.fromkeys(names),
                           "users": {name: {"keyspace": name, "token_file": f"{name}.token"}
                                     for name in names}})
        self.assertEqual(len(self.changes(text)), 80)
        self.assertEqual(self.changes(text), [])
        last = self.connect(tokens[names[-1]])
        clients.retry(lambda: last.call("Put", key=b"k"), (grpc.StatusCode.UNAUTHENTICATED,))
        self.assertEqual(self.cluster.json("keyspace", "get", names[-1], "k")["version"], 1)


if __name__ == "__main__":
    harness.main()
