"""Tests a user list that is too long for one key of the system shard. With NK_LONG, the test adds
2,000 keyspaces with two users each, and reports their cost."""

import hashlib
import json
import os
import pathlib
import ssl
import time

from support import etcd, harness
from support.commands import report
from support.keys import Keys, settings
from support.users import UsersTest

TENANTS = int(os.environ.get("NK_TENANTS", 2000 if harness.LONG else 300))
ROUNDS = 10
MIB = 1 << 20


def token_of(number: int) -> str:
    return f"{number:032}"


def cpu_s(pid: int) -> float:
    return sum(int(path.read_text("ascii").split()[0])
               for path in pathlib.Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


class ManyUsers(UsersTest):
    def add_tenants(self, node: harness.Node, numbers: range, issuer: bytes) -> None:
        """Adds keyspaces, each with a token user and a user that has a stored issuer."""
        client = self.client(node)

        def admin(method: str, **fields: object) -> None:
            self.call(client, self.keys.proof(), "Admin", method, **fields)

        def add_tenant(number: int) -> None:
            name = f"control-plane-{number}"
            access = {"name": name, "read": [b""], "write": [b""]}
            admin("CreateKeyspace", name=name, quota_bytes=MIB + number)
            admin("AddUser", name=f"{name}-token", keyspace=access,
                  token_sha256=hashlib.sha256(token_of(number).encode()).digest())
            admin("AddUser", name=f"{name}-apiserver", keyspace=access,
                  issuers=[{"certificate": issuer}])

        harness.concurrently(add_tenant, numbers, threads=1 if harness.LONG else 8)

    def tenant(self, node: harness.Node, number: int) -> etcd.Client:
        self.wait_for_status(node, token_of(number), 200, "/meta/user")
        return etcd.Client(self, node.rpc_address, [("token", token_of(number))])

    def users(self, node: harness.Node, *words: str) -> list[dict]:
        users = json.loads(self.keys.user(node, "list", "--json", *words))["users"]
        return sorted(users, key=lambda user: user["name"])

    def expect_tenants(self, node: harness.Node, users: list[dict], samples: range) -> None:
        self.assertEqual(self.users(node), users)
        for number in samples:
            found = self.tenant(node, number).call("Range", key=b"k").kvs
            self.assertEqual([kv.value for kv in found], [b"%d" % number])
        self.assertEqual([self.get(node, token, "/meta/user") for token in (None, token_of(1))],
                         [401, 401])

    def test_many_users_survive_a_restart_and_a_restore(self) -> None:
        target = settings(backup__target=harness.make_directory("target"))
        node = self.start(*self.keys.secret, *target)
        issuer = ssl.PEM_cert_to_DER_cert(Keys().ca.read_text("ascii"))
        pids = {role: node.pid(role) for role in ("admin", "gateway")}
        size = TENANTS // ROUNDS
        for first in range(0, TENANTS, size):
            start_s, start_cpu_s = time.monotonic(), {role: cpu_s(pids[role]) for role in pids}
            self.add_tenants(node, range(first, first + size), issuer)
            if harness.LONG:
                report(f"{first + size} tenants: each took "
                       f"{(time.monotonic() - start_s) / size * 1000:.1f} ms" + "".join(
                           f"; {role}: {(cpu_s(pid) - start_cpu_s[role]) / size * 1000:.2f} ms of "
                           f"CPU, {harness.anonymous_bytes(pid) / MIB:.1f} MiB"
                           for role, pid in pids.items()))
        samples = range(TENANTS - 1, 1, -size)
        for number in samples:
            self.tenant(node, number).call("Put", key=b"k", value=b"%d" % number)
        self.tenant(node, 1)
        self.keys.user(node, "remove", "control-plane-1-token")
        self.wait_for_status(node, token_of(1), 401, "/meta/user")
        users = self.users(node)
        self.assertEqual(len(users), 2 * TENANTS)
        self.assertEqual(users[-1]["keyspace"]["quota_bytes"],
                         MIB + int(users[-1]["keyspace"]["name"].rpartition("-")[2]))

        self.assertEqual(node.stop(), 0)
        node.start()
        self.expect_tenants(node, users, samples)
        backup = json.loads(self.keys.ctl(node, "backup", "create", "--json").stdout)["backup_id"]
        self.assertEqual(len(self.users(node, "--backup", backup)), len(users))
        self.assertEqual(node.stop(), 0)

        new = self.start(*self.keys.secret, *target, name="new")
        start_s = time.monotonic()
        restored = self.keys.ctl(new, "restore", backup, "--restore-users", "--yes")
        self.assertEqual(restored.returncode, 0, restored.stderr[-1000:])
        if harness.LONG:
            report(f"the restore took {time.monotonic() - start_s:.1f} s")
        self.expect_tenants(new, users, samples)


if __name__ == "__main__":
    harness.main()
