"""Tests key watches during kills, partitions, leader transfers, replica moves and rolling restarts.
Each watcher keeps a copy of a range, and reconnects to a random gateway when its stream fails."""

import itertools
import time

import grpc

from support import clients, faults, harness, network
from support.watch_workload import Watcher, WatchWorkload


def start_gateway(case, cluster):
    """Starts a standalone gateway, and returns it and a client."""
    gateway = cluster.network.add_gateway(9, *cluster.seed_flags(cluster.nodes[:3]), *cluster.flags)
    cluster.start(gateway)
    return gateway, clients.connect(case, f"{gateway.address}:{network.RPC_PORT}")


class WatchFaults(WatchWorkload):
    def setUp(self):
        self.driver = faults.Driver(self)
        self.numbers = itertools.count()

    def test_copies_equal_the_store_after_faults(self):
        gateways = self.driver.gateways
        with faults.Workers(self.increment, self.write_other_keys, interval_s=0.03) as workers:
            workers.wait_for_progress()
            watchers = [Watcher(self, gateways, b"data/"), Watcher(self, gateways, b"data/{tag}/"),
                        Watcher(self, gateways, b"data/", reconnects=True)]

            def wait_for_progress():
                workers.wait_for_progress()
                for watcher in watchers:
                    harness.wait_for(watcher.synced_copy, "a watcher to be synced")
            self.driver.run(wait_for_progress, rounds=3 if harness.LONG else 1,
                            extra=[self.driver.rolling_restart] if harness.LONG else [])
            harness.wait_for(lambda: watchers[-1].resume_count, "a watcher to resume from a token")
        self.expect_copies_to_converge(watchers)

    def test_a_rolling_restart_loses_no_events_and_a_partition_fails_the_stream(self):
        cluster = self.driver.cluster
        gateway, client = start_gateway(self, cluster)
        with faults.Workers(self.increment, self.write_other_keys, interval_s=0.03) as workers:
            watchers = [Watcher(self, [client], b"data/"),
                        Watcher(self, self.driver.gateways, b"data/")]
            for node in self.driver.nodes:
                for watcher in watchers:
                    harness.wait_for(watcher.synced_copy, "a watcher to be synced")
                cluster.stop(node)
                cluster.start(node)
                workers.wait_for_progress()
        self.expect_copies_to_converge(watchers)
        for watcher in watchers:
            self.assertNotIn(grpc.StatusCode.OUT_OF_RANGE, watcher.errors)
        if harness.LONG:
            self.assertEqual(watchers[0].errors, [])

        watchers[0].errors.clear()
        network.cut(gateway, *self.driver.nodes)
        started = time.monotonic()
        harness.wait_for(lambda: watchers[0].errors, "the partitioned gateway to fail its stream")
        if harness.LONG:
            self.assertLess(time.monotonic() - started, 6)
        self.assertEqual(watchers[0].errors[0], grpc.StatusCode.UNAVAILABLE)
        self.increment()
        network.heal(gateway, *self.driver.nodes)
        self.expect_copies_to_converge(watchers)
        self.assertNotIn(grpc.StatusCode.OUT_OF_RANGE, watchers[0].errors)


if __name__ == "__main__":
    network.main()
