"""Tests how the calls of etcd's Lock and Election services wait. etcd_differential_test.py compares
the calls that do not wait with those of etcd."""

import base64
import concurrent.futures
import http.client
import itertools
import json
import subprocess
import threading

from support import clients, etcd, harness
from support.cluster import Cluster
from support.etcd import prefix
from support.keys import settings

CONTENDERS = 200
ETCDCTL_CONTENDERS = 40 if harness.LONG else 10
KILLS = 12 if harness.LONG else 2


class OneNode(harness.NodeTest, clients.Assertions):
    flags = ("--total-shards", "1", *settings(limits__request_timeout_ms=2000))

    def setUp(self):
        self.client = etcd.Client(self, self.node.rpc_address)
        self.name = self.id().encode()
        self.wait_for_waiters(0)

    def metric(self, name):
        return self.node.metric(f"gateway_etcd_{name}", "gateway")

    def wait_for_waiters(self, count):
        harness.wait_for(lambda: self.metric("watches") == count, f"{count} waiters")

    def queue(self):
        listing = self.client.call("Range", **prefix(self.name), sort_target="CREATE")
        return [each.lease for each in listing.kvs]

    def grant(self, ttl_s=600):
        return self.client.call("LeaseGrant", TTL=ttl_s).ID

    def enqueue(self, method="Lock", lease=None, **fields):
        """Returns the lease and the call of a new candidate, once it is in the queue."""
        lease = lease or self.grant()
        call = self.client.start(method, name=self.name, lease=lease, **fields)
        self.addCleanup(call.cancel)
        harness.wait_for(lambda: lease in self.queue(), "the candidate's key")
        return lease, call

    def test_each_handover_wakes_one_waiter_in_order(self):
        calls = [self.enqueue()[1] for _ in range(CONTENDERS)]
        wakeups = self.metric("lock_wakeups_total")
        self.wait_for_waiters(CONTENDERS - 1)
        for number, call in enumerate(calls):
            key = call.result().key
            self.assertEqual(self.metric("lock_wakeups_total"), wakeups + number)
            self.assertFalse(any(later.done() for later in calls[number + 1:]))
            self.client.call("Unlock", key=key)

    def test_a_waiter_outlasts_the_request_timeout_and_a_compaction(self):
        holder = self.client.call("Lock", name=self.name, lease=self.grant(4))
        _, waiter = self.enqueue()
        self.client.call("Compact", revision=self.client.call("Put", key=b"k").header.revision)
        self.assertGreater(waiter.result().header.revision, holder.header.revision)

    def test_a_waiter_whose_lease_has_ended_is_not_granted_the_lock(self):
        for method, message in (("Lock", "mutex: session is expired"),
                                ("Campaign", "election: not leader")):
            (holder, _), (lease, waiter), (last, successor) = (self.enqueue(method)
                                                               for _ in range(3))
            self.client.call("LeaseRevoke", ID=lease)
            self.assertFalse(successor.done())
            self.client.call("LeaseRevoke", ID=holder)
            self.expect_status("UNKNOWN", message, waiter.result)
            successor.result()
            self.client.call("LeaseRevoke", ID=last)

    def test_a_canceled_waiter_leaves_the_queue(self):
        holder, _ = self.enqueue()
        _, waiter = self.enqueue()
        connection = http.client.HTTPConnection(self.node.http_address())
        connection.request("POST", "/v3/election/campaign", json.dumps(
            {"name": base64.b64encode(self.name).decode(), "lease": self.grant()}))
        self.wait_for_waiters(2)
        waiter.cancel()
        connection.close()
        harness.wait_for(lambda: self.queue() == [holder], "both waiters to leave")

    def test_a_canceled_call_does_not_remove_a_later_call_of_its_lease(self):
        holder, _ = self.enqueue()
        lease, first = self.enqueue()
        _, second = self.enqueue(lease=lease)
        self.wait_for_waiters(2)
        first.cancel()
        self.wait_for_waiters(1)
        self.client.call("LeaseRevoke", ID=holder)
        second.result()
        self.assertEqual(self.queue(), [lease])

    def test_a_handover_keeps_the_value_of_the_latest_campaign(self):
        holder, _ = self.enqueue("Campaign")
        lease, first = self.enqueue("Campaign", value=b"old")
        _, second = self.enqueue("Campaign", lease=lease, value=b"new")
        self.wait_for_waiters(2)
        self.client.call("LeaseRevoke", ID=holder)
        first.result()
        second.result()
        self.assertEqual(self.client.call("Leader", name=self.name).kv.value, b"new")

    def test_observers_see_every_value_of_every_leader(self):
        stream = self.client.open("Observe")
        stream.send(name=self.name)
        stream.half_close()
        lines = etcd.JsonClient(self, self.node.http_address()).open(
            "/v3/election/observe", {"name": base64.b64encode(self.name).decode()})
        self.wait_for_waiters(2)

        def expect(*values):
            self.assertEqual(tuple(stream.receive().kv.value for _ in values), values)
            self.assertEqual(tuple(base64.b64decode(json.loads(lines.readline())["result"]["kv"][
                "value"]) for _ in values), values)
        first, second = (self.enqueue("Campaign", value=value)[1] for value in (b"a", b"b"))
        values = [bytes([number]) * 100_000 for number in range(30)]
        for value in values:
            self.client.call("Proclaim", leader=first.result().leader, value=value)
        self.client.call("Resign", leader=first.result().leader)
        expect(b"a", *values, b"b")
        self.client.call("Resign", leader=second.result().leader)
        self.enqueue("Campaign", value=b"c")
        expect(b"c")
        lines.disconnect()


class Failures(clients.Assertions):
    def leader_of(self, cluster):
        leaders = cluster.leaders().values()
        return next(node for node in cluster.nodes if node.node_id in leaders)

    def test_waiters_survive_outages_and_leave_the_queue_at_a_shutdown(self):
        cluster = Cluster(self, shards=1)
        nodes = cluster.bootstrap()
        leader = self.leader_of(cluster)
        gateway, other = (node for node in nodes if node is not leader)
        client = etcd.Client(self, gateway.rpc_address)
        calls = []
        for lease in range(1, 5):
            client.call("LeaseGrant", ID=lease, TTL=600)
            calls.append(client.start("Lock", name=b"l", lease=lease))
            harness.wait_for(lambda lease=lease: client.call("Range", key=b"l/%d" % lease).count,
                             "the key")
        leader.kill()
        other.kill()
        calls[1].cancel()
        self.expect_status("UNAVAILABLE", "", client.call, method="Leader")
        leader.start()
        other.start()
        clients.retry(lambda: client.call("Unlock", key=b"l/1"))
        self.assertEqual(calls[2].result().key, b"l/3")

        self.assertEqual(gateway.stop(), 0)
        self.expect_status("UNAVAILABLE", "etcdserver: server stopped", calls[3].result)
        client = etcd.Client(self, other.rpc_address)
        queue = clients.retry(lambda: client.call("Range", **prefix(b"l")))
        self.assertEqual([each.key for each in queue.kvs], [b"l/3"])

    def test_a_call_that_was_canceled_during_an_outage_does_not_overwrite_its_successor(self):
        cluster = Cluster(self, shards=1)
        nodes = cluster.bootstrap()
        leader = self.leader_of(cluster)
        gateway, other = (node for node in nodes if node is not leader)
        client, impatient = (etcd.Client(self, gateway.rpc_address) for _ in range(2))
        impatient.timeout_s = 0.5
        client.call("LeaseGrant", ID=1, TTL=600)
        leader.kill()
        other.kill()
        self.expect_status("UNAVAILABLE", "", client.call, method="Leader")
        names = [b"%d" % number for number in range(30)]
        for call in [impatient.start("Campaign", name=name, lease=1, value=b"old")
                     for name in names]:
            self.assertEqual(call.code().name, "DEADLINE_EXCEEDED")
        calls = [client.start("Campaign", name=name, lease=1, value=b"new") for name in names]
        leader.start()
        other.start()
        for call in calls:
            call.result()
        self.assertEqual(gateway.stop(), 0)
        client = etcd.Client(self, other.rpc_address)
        listing = clients.retry(lambda: client.call("Range", **etcd.ALL_KEYS))
        self.assertEqual([(each.value, each.version) for each in listing.kvs], [(b"new", 1)] * 30)

    def test_contenders_exclude_each_other_while_nodes_are_killed(self):
        cluster = Cluster(self, shards=1)
        nodes = cluster.bootstrap()
        directory = harness.make_directory("holders")
        gateways = [etcd.Client(self, node.rpc_address) for node in nodes]
        stopping = threading.Event()

        # A holder creates a directory, which fails if another holder has created it.
        def hold(kind):
            return ("sh", "-c", f"cd {directory}; mkdir held || touch overlap; "
                                f"echo {kind} >>log; sleep 0.01; rmdir held")

        def call_any(rotation, method, **fields):
            return clients.retry(lambda: next(rotation).call(method, **fields))

        def use_service(number):
            rotation = itertools.islice(itertools.cycle(gateways), number, None)
            method = ("Lock", "Campaign")[number % 2]
            lease = call_any(rotation, "LeaseGrant", TTL=3600).ID
            while not stopping.is_set():
                call_any(rotation, method, name=b"l", lease=lease)
                subprocess.run(hold(method), check=False)
                call_any(rotation, "Unlock", key=b"l/%x" % lease)

        # etcdctl exits if its gateway dies during a write. The test counts its successes.
        def use_etcdctl(_):
            endpoints = ",".join(node.rpc_address for node in nodes)
            while not stopping.is_set():
                subprocess.run(harness.with_parent_death_signal(
                    etcd.program("3.5", "etcdctl"), "--endpoints", endpoints, "lock", "--ttl=20",
                    "l", "--", *hold("etcdctl")), stderr=subprocess.DEVNULL, check=False)

        def holders():
            return (directory / "log").read_text("utf-8").split()

        def wait_for_handovers():
            count = len(holders()) + CONTENDERS // 3
            harness.wait_for(lambda: len(holders()) >= count, "further handovers")

        (directory / "log").touch()
        with concurrent.futures.ThreadPoolExecutor(CONTENDERS) as pool:
            results = [pool.submit(use_etcdctl if number < ETCDCTL_CONTENDERS else use_service,
                                   number) for number in range(CONTENDERS)]
            try:
                for number in range(KILLS):
                    wait_for_handovers()
                    victim = nodes[number % 3] if number % 2 else self.leader_of(cluster)
                    victim.kill()
                    wait_for_handovers()
                    victim.start()
                    cluster.wait_healthy()
            finally:
                stopping.set()
        for result in results:
            result.result()
        print({kind: holders().count(kind) for kind in set(holders())})
        self.assertFalse((directory / "overlap").exists())
        self.assertEqual(set(holders()), {"Lock", "Campaign", "etcdctl"})


if __name__ == "__main__":
    harness.main()
