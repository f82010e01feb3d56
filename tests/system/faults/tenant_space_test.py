"""Tests that tenants without quotas cannot fill small disks for the other tenants.

The disks are tmpfs file systems."""

import contextlib
import itertools
import os
import unittest
from collections.abc import Callable, Iterator

import grpc

from support import clients, etcd, harness, keys, namespaces
from support.cluster import Cluster

DISK_MIB = 256
RESERVE_MIB = 64
KEY_BYTES = 4000
KEYS_PER_BATCH = 64
VALUE_BYTES = 256 << 10
SMALL_VALUE_BYTES = 4000
REJECTION_MESSAGE = "disk nearly full; rejecting writes of a large tenant"


def is_accepted(request: Callable[[], object]) -> bool:
    """Repeats request() until it succeeds or is rejected for lack of space."""
    def attempt() -> list[bool] | None:
        try:
            request()
            return [True]
        except grpc.RpcError as error:
            if "space exceeded" in error.details():
                return [False]
            if error.code() not in clients.TRANSIENT_CODES:
                raise
            return None
    return harness.wait_for(attempt, "a write to succeed or to lack space", 120)[0]


class LargeTenant:
    """Writes numbered batches, which are either one large value or long keys with a lease."""

    def __init__(self, client: etcd.Client, has_long_keys: bool) -> None:
        self.client = client
        self.has_long_keys = has_long_keys
        self.batch_count = 0
        self.deleted_count = 0

    def write_batch(self) -> bool:
        prefix = b"%06d/" % self.batch_count
        puts = [{"key": prefix, "value": os.urandom(VALUE_BYTES)}]
        if self.has_long_keys:
            leases = []
            if not is_accepted(lambda: leases.append(self.client.call("LeaseGrant", TTL=3600).ID)):
                return False
            puts = [{"key": prefix + os.urandom(KEY_BYTES), "lease": leases[0]}
                    for _ in range(KEYS_PER_BATCH)]
        accepted = is_accepted(
            lambda: self.client.call("Txn", success=[{"request_put": put} for put in puts]))
        self.batch_count += accepted
        return accepted

    def fill(self) -> None:
        while self.write_batch():
            pass

    def delete_until_rejected(self) -> None:
        while self.deleted_count < self.batch_count and is_accepted(
                lambda: self.client.call("DeleteRange",
                                         **etcd.prefix(b"%06d" % self.deleted_count))):
            self.deleted_count += 1

    def compact(self) -> None:
        revision = clients.retry(lambda: self.client.call("Range", key=b"k")).header.revision
        try:
            clients.retry(lambda: self.client.call("Compact", revision=revision))
        except grpc.RpcError as error:
            # An attempt whose outcome was unknown may have compacted the history.
            if error.code() != grpc.StatusCode.OUT_OF_RANGE:
                raise

    def delete_all(self) -> None:
        while self.deleted_count < self.batch_count:
            previous_count = self.deleted_count
            self.compact()
            self.delete_until_rejected()
            assert self.deleted_count > previous_count, "no deletion after a compaction"
        self.compact()


class TenantSpace(unittest.TestCase):
    def start(self, *disks_mib: int) -> None:
        self.keys = keys.Keys()
        self.cluster = Cluster(self, *keys.settings(disk__reserve_bytes=f"{RESERVE_MIB}MiB"),
                               size=len(disks_mib), credentials=self.keys)
        for node, mib in zip(self.cluster.nodes, disks_mib):
            namespaces.mount_tmpfs(self, node.data_dir, f"{mib}m")
        self.cluster.bootstrap()

    def add_tenant(self, name: str) -> etcd.Client:
        self.cluster.json("keyspace", "create", name)
        token = self.cluster.json("user", "add", name, "--keyspace", name)["token"]
        client = etcd.Client(self, self.cluster.nodes[0].endpoint, [("token", token)],
                             self.keys.channel)
        clients.retry(lambda: client.call("Status"), (grpc.StatusCode.UNAUTHENTICATED,))
        return client

    @contextlib.contextmanager
    def small_tenants_writing(self) -> Iterator[None]:
        """Fails if a put of a small keyspace or of a native client is rejected."""
        small = self.add_tenant("small")
        native = self.cluster.client()

        def write() -> None:
            small.call("Put", key=b"k", value=b"v")
            native.put(key=b"k", value=b"v")
        write()
        with harness.repeating(write):
            yield

    def compete(self) -> None:
        tenants = {name: LargeTenant(self.add_tenant(name), has_long_keys=name != "values")
                   for name in ("keys", "leases", "values")}
        with self.small_tenants_writing():
            harness.concurrently(LargeTenant.fill, tenants.values())
            harness.wait_for(lambda: "the puts of the largest tenants" in
                             self.cluster.ctl("status").stdout, "a warning in the status")
            logged = {fields["keyspace"] for node in self.cluster.nodes
                      for fields in node.log_fields(REJECTION_MESSAGE)}
            self.assertEqual(logged, tenants.keys())

            harness.concurrently(LargeTenant.delete_until_rejected, tenants.values())
            harness.concurrently(LargeTenant.delete_all, tenants.values())
            for name, tenant in tenants.items():
                harness.wait_for(tenant.write_batch, f"the tenant {name} to write again")

    def test_large_tenants_leave_space_for_small_ones(self) -> None:
        self.start(DISK_MIB)
        self.compete()

    @harness.long_only("tenant-space")
    def test_three_nodes_of_which_two_have_small_disks(self) -> None:
        self.start(4 * DISK_MIB, DISK_MIB, DISK_MIB)
        self.compete()

    def test_a_sole_tenant_uses_the_whole_disk(self) -> None:
        self.start(DISK_MIB)
        tenant = LargeTenant(self.add_tenant("sole"), has_long_keys=False)
        tenant.fill()
        self.assertGreater(tenant.batch_count * VALUE_BYTES, 0.95 * (DISK_MIB - RESERVE_MIB << 20))

    def test_the_copies_of_small_values_do_not_reduce_the_capacity(self) -> None:
        self.start(DISK_MIB)
        client, node = self.add_tenant("sole"), self.cluster.nodes[0]
        client.call("Put", key=b"first", value=b"v")
        harness.wait_for(lambda: node.metric("shardhost_inlining_steps_total"), "inline values")
        keys = (b"%08d" % (number * 2654435761 % 2**32) for number in itertools.count())

        def write_batch() -> bool:
            puts = [{"request_put": {"key": next(keys), "value": os.urandom(SMALL_VALUE_BYTES)}}
                    for _ in range(KEYS_PER_BATCH)]
            return is_accepted(lambda: client.call("Txn", success=puts))

        def fill() -> bool:
            while write_batch():
                pass
            return client.call("Status").dbSize > 0.9 * (DISK_MIB - RESERVE_MIB << 20)
        harness.wait_for(fill, "the keyspace to use the whole disk", 120)


if __name__ == "__main__":
    namespaces.main()
