"""Checks that each client works before a cluster has the features of version 0.11, and that it
starts to use them without a restart."""

import contextlib
import itertools
import json
import tarfile
import threading

from support import conformance, harness, releases
from support.conformance import Counting, wait_for
from support.drivers import FOREVER_MS

# The recorded data of this release has a held cluster version.
RECORDING = harness.SOURCE / "tests/golden/cluster/0.10.0"
LOCK_TTL_MS = 16_000 if harness.LONG else 8000


def setUpModule():
    """The long test runs the programs of the last release instead of holding the version."""
    if harness.LONG:
        server = releases.last().server
        conformance.Fixture(prepare=lambda node: setattr(node, "command_path", server))
        return
    recorded = harness.make_directory("recorded")
    with tarfile.open(f"{RECORDING}.tar.xz") as archive:
        archive.extractall(recorded)
    with open(f"{RECORDING}.json", encoding="utf-8") as manifest:
        conformance.Fixture(shards=json.load(manifest)["total_shards"],
                            prepare=lambda node: (recorded / node.node_id).rename(node.data_dir))


def pipelined_calls():
    fixture = conformance.Fixture.current
    return sum(fixture.metric(node, "gateway_pipeline_calls_total") for node in fixture.nodes)


class Upgrade(conformance.Checks):
    # The metric has no label for the client, so only one check at a time may measure it.
    measuring = threading.Lock()

    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        assert pipelined_calls() == 0
        cluster = conformance.Fixture.current.cluster
        if harness.LONG:
            for node in cluster.nodes:
                cluster.stop(node)
                node.command_path = None
                cluster.start(node)
        else:
            cluster.json("cluster-version", "release", "--yes")
        version = harness.version()
        for node in cluster.nodes:
            wait_for(lambda node=node: cluster.json("status", code=None, via=node).get("version")
                     == version, f"cluster version {version}")
        yield

    @staticmethod
    def touch_keeps_the_version(s, kv):
        key = s.prefix + "touched"
        s.put(key, "a")
        version = s.version(key)
        assert kv.call("touch", key=key, ttl_ms=FOREVER_MS)["existed"] and s.ttl_ms(key)
        return s.version(key) == version

    @staticmethod
    def renewal_keeps_the_version(s, key):
        version = s.version(key)
        s.wait_for_renewals(key, 1)
        return s.version(key) == version

    def check_calls_fall_back_and_then_use_the_pipeline(self, s):
        links = s.links()
        kv = s.client(links)
        s.verify_each_call(s.start_each_call(itertools.repeat(kv)))
        self.assertFalse(self.touch_keeps_the_version(s, kv))
        yield
        wait_for(lambda: self.touch_keeps_the_version(s, kv), "the client to use Touch")
        s.driver.require("connection")
        # The delay makes the calls overlap.
        for link in links:
            link.round_trip_s = 0.1

        def uses_the_pipeline():
            with self.measuring:
                before = pipelined_calls()
                for call in [kv.start("get", key=s.key) for _ in range(100)]:
                    call.result()
                return pipelined_calls() - before >= 90
        wait_for(uses_the_pipeline, "the client to use the pipeline")

    def check_calls_in_progress_are_applied_and_delivered_once(self, s):
        counting = Counting(s, s.client())
        yield
        counting.verify()

    def check_a_lock_is_kept_and_handed_over(self, s):
        kv = s.client()
        holder = kv.lock(s.key, ttl_ms=LOCK_TTL_MS).ready()
        waiter = kv.lock(s.key)
        self.assertFalse(self.renewal_keeps_the_version(s, s.key))
        yield
        wait_for(lambda: self.renewal_keeps_the_version(s, s.key), "the lock to use Touch")
        self.assertTrue(holder.held())
        waiter.creation.assert_pending()
        holder.close()
        self.assertGreater(waiter.token, holder.token)

    def check_a_key_is_kept_alive_and_deleted(self, s):
        helper = s.client().keep_alive(s.key, "a", ttl_ms=LOCK_TTL_MS).ready()
        self.assertFalse(self.renewal_keeps_the_version(s, s.key))
        yield
        wait_for(lambda: self.renewal_keeps_the_version(s, s.key), "the helper to use Touch")
        helper.close()
        self.assertIsNone(s.get(s.key))

    def check_keep_alive_yields_to_a_successor(self, s):
        helper = s.client().keep_alive(s.key, "a", ttl_ms=3000).ready()
        s.put(s.key, "successor")
        helper.start_waiting_for_loss().result()
        helper.close()
        self.assertEqual(s.value(s.key), "successor")


if __name__ == "__main__":
    harness.main()
