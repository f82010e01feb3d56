"""Checks that each client works with the last release, and continues during a rolling upgrade."""

import contextlib
import itertools

from support import conformance, harness, releases
from support.conformance import Counting, wait_for

LOCK_TTL_MS = 16_000


def setUpModule():
    if harness.LONG:
        server = releases.last().server
        conformance.Fixture(prepare=lambda node: setattr(node, "command_path", server))


@harness.long_only("client-upgrade")
class Upgrade(conformance.Checks):
    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        cluster = conformance.Fixture.current.cluster
        for node in cluster.nodes:
            cluster.stop(node)
            node.command_path = None
            cluster.start(node)
        version = harness.version()
        for node in cluster.nodes:
            wait_for(lambda node=node: cluster.json("status", code=None, via=node).get("version")
                     == version, f"cluster version {version}")
        yield

    def check_each_call_works_with_the_last_release(self, s):
        s.verify_each_call(s.start_each_call(itertools.repeat(s.client())))
        yield

    def check_calls_in_progress_are_applied_and_delivered_once(self, s):
        counting = Counting(s, s.client())
        yield
        counting.verify()

    def check_a_lock_is_kept_and_handed_over(self, s):
        kv = s.client()
        holder = kv.lock(s.key, ttl_ms=LOCK_TTL_MS).ready()
        waiter = kv.lock(s.key)
        s.wait_for_renewals(s.key, 1)
        yield
        s.wait_for_renewals(s.key, 1)
        self.assertTrue(holder.held())
        waiter.creation.assert_pending()
        holder.close()
        self.assertGreater(waiter.token, holder.token)

    def check_a_key_is_kept_alive_and_deleted(self, s):
        helper = s.client().keep_alive(s.key, "a", ttl_ms=LOCK_TTL_MS).ready()
        s.wait_for_renewals(s.key, 1)
        yield
        s.wait_for_renewals(s.key, 1)
        helper.close()
        self.assertIsNone(s.get(s.key))


if __name__ == "__main__":
    harness.main()
