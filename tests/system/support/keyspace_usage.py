"""A fixture for the tests of the usage of keyspaces."""

import collections
import itertools
import json
import os
import pathlib
import re

import grpc

from support import clients, etcd, harness
from support.cluster import Cluster
from support.etcd import ALL_KEYS
from support.keys import Keys, bearer

KINDS = {"Range": "range", "Put": "put", "DeleteRange": "delete_range", "Txn": "txn",
         "Compact": "compact", "LeaseGrant": "lease_grant", "LeaseRevoke": "lease_revoke",
         "LeaseKeepAlive": "lease_keep_alive", "LeaseTimeToLive": "lease_read", "Lock": "lock",
         "Unlock": "lock", "Status": "other"}
STATUSES = {"etcdserver: mvcc: database space exceeded": "over_quota",
            "etcdserver: too many requests": "overloaded",
            "etcdserver: permission denied": "denied",
            "etcdserver: key is not provided": "invalid",
            "etcdserver: requested lease not found": "conflict"}


def add_tenant(cluster: Cluster, name: str, *grants: str, quota: str = "") -> str:
    """Adds a keyspace and a user of the same name, and returns the user's token."""
    cluster.json("keyspace", "create", name, *(("--quota", quota) if quota else ()))
    return cluster.json("user", "add", name, "--keyspace", name, *grants)["token"]


def counts_of(usage: dict) -> dict:
    return {(each["kind"], each["status"]): each["count"] for each in usage["counters"]["requests"]}


class Tenant:
    """A user of a new keyspace, which calls the gateways in turn and counts its requests."""

    def __init__(self, case: "UsageTest", name: str, *grants: str, quota: str = "") -> None:
        self.case, self.name = case, name
        self.token = add_tenant(case.cluster, name, *grants, quota=quota)
        self.sent: collections.Counter = collections.Counter()
        self.clients = [etcd.Client(case, node.endpoint, [("token", self.token)], case.keys.channel)
                        for node in case.cluster.nodes]
        self._turns = itertools.cycle(self.clients)

    def wait_until_known(self) -> "Tenant":
        for node in self.case.cluster.nodes:
            harness.wait_for(lambda node=node: node.page(
                "gateway", "/meta/user", bearer(self.token)).get("name"), "the new user")
        return self

    def call(self, method: str, **fields: object) -> object:
        """Returns the response, or None after an error."""
        try:
            response, status = next(self._turns).call(method, **fields), "success"
        except grpc.RpcError as error:
            response, status = None, STATUSES[error.details()]
        self.sent[KINDS[method], status] += 1
        return response

    def fill(self, count: int, value_bytes: int) -> None:
        for first in range(0, count, 100):
            self.call("Txn", success=[
                {"request_put": {"key": b"k%d" % number, "value": os.urandom(value_bytes)}}
                for number in range(first, first + 100)])

    def watch(self, count: int) -> etcd.Stream:
        stream = next(self._turns).open("Watch")
        for _ in range(count):
            stream.send(create_request=ALL_KEYS)
            self.case.assertTrue(stream.receive().created)
        self.sent["watch", "success"] += count
        return stream

    def wait_until_counted(self) -> dict:
        """Returns the usage once it has as many requests as were sent, and compares the counts."""
        def complete_usage() -> dict | bool:
            usage = self.case.usage(self.token)[self.name]
            return usage["counters"]["request_count"] >= self.sent.total() and usage
        usage = harness.wait_for(complete_usage, f"the requests of {self.name}")
        self.case.assertEqual(counts_of(usage), dict(self.sent), self.name)
        return usage


class UsageTest(clients.Assertions):
    maxDiff = None

    def start(self, size: int, *flags: str) -> None:
        self.keys = Keys()
        self.cluster = Cluster(self, *flags, size=size, shards=4, credentials=self.keys)
        self.cluster.bootstrap() if size > 1 else self.cluster.start()

    def get(self, path: str, token: str | None) -> object:
        return self.cluster.running()[0].http("gateway", "GET", path, headers=bearer(token))

    def usage(self, token: str | None = None, query: str = "") -> dict:
        response = self.get(f"/meta/usage{query}", token or self.keys.root)
        self.assertEqual(response.status, 200, response.body)
        return {each["name"]: each for each in json.loads(response.body)["keyspaces"]}

    def series(self, token: str | None = None) -> dict:
        """Returns the values of /metrics/keyspaces by their names with labels."""
        text = self.get("/metrics/keyspaces", token or self.keys.root).body.decode()
        return {name: float(value) for name, value in re.findall(r"(?m)^(\w\S*) (\S+)$", text)}

    def cpu_s(self) -> float:
        """Returns the CPU time of all shardhosts and gateways."""
        return sum(int(path.read_text("ascii").split()[0]) / 1e9
                   for node in self.cluster.nodes for role in ("shardhost", "gateway")
                   for path in pathlib.Path(f"/proc/{node.pid(role)}/task").glob("*/schedstat"))
