"""Checks each client's locks, and one lock that waiters in all languages share."""

import concurrent.futures
import contextlib
import itertools
import signal
import socket
import threading
import time
import unittest

from support import clients, conformance, drivers, harness, proxies, sharding
from support.conformance import SILENCE_LIMIT_S, Session, accepted, wait_for
from support.drivers import FOREVER_MS
from support.proxies import kv_message

WAITERS = 100 if harness.LONG else 20


def setUpModule():
    conformance.Fixture()


def lock_state(name):
    return kv_message("WaitForLockResponse")(state=name)


def wait_until_queued(gateway):
    wait_for(lambda: gateway.calls("WaitForLock"), "the client to join the queue")
    # The second heartbeat follows the first QUEUED.
    time.sleep(1)


class Locks(conformance.Checks):
    concurrency = 4

    def check_the_key_and_the_fencing_token(self, s):
        lock = s.client().lock(s.key, ttl_ms=FOREVER_MS).ready()
        item = s.get(s.key)
        self.assertEqual(lock.token, f"{item.version.term:020}.{item.version.index:020}")
        self.assertRegex(item.value.decode(), rf"{socket.gethostname()}\D+\d+")
        self.assertTrue(lock.held())
        lock.close()
        self.assertIsNone(s.get(s.key))

    def check_a_lock_carries_a_value_and_renewals_cause_no_event(self, s):
        kv = s.client()
        watch = kv.watch(key=s.key, initial_state=False).ready()
        lock = kv.lock(s.key, ttl_ms=8000, value="10.0.0.5:9000").ready()
        self.assertEqual(watch.next(), (False, [("put", s.key, "10.0.0.5:9000")]))
        version = s.version(s.key)
        s.wait_for_renewals(s.key, 1)
        self.assertEqual((s.version(s.key), s.value(s.key)), (version, "10.0.0.5:9000"))
        lock.close()
        self.assertEqual(watch.next(), (False, [("delete", s.key, "")]))

    def check_local_waiters_share_one_position_and_let_other_clients_in(self, s):
        s.driver.require("connection")
        gateway = s.interceptor()
        kv = s.client([gateway])
        s.put(s.key, "another holder")
        first = kv.lock(s.key, ttl_ms=FOREVER_MS)
        wait_until_queued(gateway)
        second = kv.lock(s.key, ttl_ms=FOREVER_MS)
        kv.lock(s.key, wait_ms=1000).creation.fails("lock_held")
        position, = gateway.calls("WaitForLock")
        self.assertIsNotNone(position.stream)
        s.delete(s.key)
        first.ready()
        # The remaining waiter joins the gateway's queue again, behind the other clients.
        wait_for(position.ended.is_set, "the client to give up its position")
        second.creation.assert_pending()
        first.close()
        self.assertGreater(second.token, first.token)

    def check_the_default_ttl(self, s):
        gateway = s.interceptor()
        s.client([gateway]).lock(s.key, wait_ms=0).ready()
        request = gateway.requests("Put")[0]
        self.assertEqual((request.ttl_ms, request.HasField("if_match"), request.if_match.index),
                         (20_000, True, 0))
        self.assertFalse(gateway.calls("WaitForLock"))

    def check_a_held_lock_is_reported_as_held(self, s):
        kv = s.client()
        s.put(s.key, "another holder")
        for wait_ms in (0, 1, 1500):
            call = kv.lock(s.key, wait_ms=wait_ms).creation
            call.fails("lock_held")
            self.assertGreater(call.elapsed_s, wait_ms / 1000 - 0.05)
        self.assertEqual(s.value(s.key), "another holder")

    def check_a_lock_is_acquired_when_it_expires(self, s):
        s.put(s.key, "a holder that has crashed", ttl_ms=1500)
        self.assertTrue(s.client().lock(s.key).ready().held())

    def check_an_outage_at_the_end_of_the_wait_is_reported_as_unavailable(self, s):
        gateway = s.interceptor()
        link = s.link(gateway.address)
        s.put(s.key, "another holder")
        waiter = s.client([link]).lock(s.key, wait_ms=8000)
        wait_until_queued(gateway)
        link.refuse()
        waiter.creation.fails("unavailable")

    def check_an_outage_at_the_start_of_the_wait_is_forgotten(self, s):
        link = s.link(s.endpoints[0])
        link.refuse()
        s.put(s.key, "another holder")
        waiter = s.client([link]).lock(s.key, wait_ms=8000)
        time.sleep(1)
        link.restore()
        waiter.creation.fails("lock_held")

    def check_a_waiter_keeps_its_position_after_a_conflict(self, s):
        gateway = s.interceptor()
        s.put(s.key, "another holder")
        gateway.rules["WaitForLock"] = lambda call: itertools.chain([lock_state("TURN")],
                                                                    call.forward())
        waiter = s.client([gateway]).lock(s.key)
        wait_until_queued(gateway)
        waiter.creation.assert_pending()
        s.delete(s.key)
        waiter.ready()
        stream, = gateway.calls("WaitForLock")
        self.assertEqual((stream.request.heartbeat_interval_ms, len(gateway.calls("Put"))),
                         (500, 2))
        wait_for(stream.ended.is_set, "the holder to leave the queue")

    def check_a_silent_queue_is_joined_again(self, s):
        gateway = s.interceptor()

        def stall():
            yield lock_state("QUEUED")
            gateway.calls("WaitForLock")[0].ended.wait()
        gateway.rules["WaitForLock"] = lambda call: None if call.number else stall()
        s.client([gateway]).lock(s.key).ready()

    def check_a_canceled_waiter_leaves_the_queue(self, s):
        s.driver.require("cancel")
        gateway = s.interceptor()
        s.put(s.key, "another holder")
        waiter = s.client([gateway]).lock(s.key)
        wait_until_queued(gateway)
        waiter.creation.cancel()
        waiter.creation.fails("canceled")
        wait_for(gateway.calls("WaitForLock")[0].ended.is_set, "the stream to end")

    def check_a_lock_whose_acquisition_is_canceled_expires(self, s):
        s.driver.require("cancel")
        gateway = s.interceptor()
        applied = threading.Event()

        def withhold_response(call):
            responses = list(call.forward())
            applied.set()
            call.ended.wait(SILENCE_LIMIT_S)
            return responses
        gateway.rules["Put"] = withhold_response
        waiter = s.client([gateway]).lock(s.key, ttl_ms=5000)
        wait_for(applied.is_set, "the write to be applied")
        waiter.creation.cancel()
        if "error" not in waiter.creation.response():
            waiter.close()
        wait_for(lambda: not s.get(s.key), "the key to expire")

    def check_an_attempt_is_completed_after_the_wait_has_ended(self, s):
        gateway = s.interceptor()
        proxies.lose_response(gateway, "Put", lambda: time.sleep(2))
        self.assertTrue(s.client([gateway]).lock(s.key, wait_ms=1000).ready().held())

    def check_a_slow_acquisition_is_renewed_before_it_returns(self, s):
        gateway = s.interceptor()

        def delay_first_response(call):
            responses = list(call.forward())
            time.sleep(3.2 if call is gateway.calls("Put")[0] else 0.2)
            call.responded_at = time.monotonic()
            return responses
        gateway.rules["Put"] = gateway.rules["Touch"] = delay_first_response
        lock = s.client([gateway]).lock(s.key, ttl_ms=6000).ready()
        self.assertTrue(any(getattr(call, "responded_at", float("inf")) < lock.creation.finished_at
                            for call in gateway.calls("Touch")))

    def check_lost_responses_do_not_lose_the_lock(self, s):
        """Loses the response to the acquisition, to a renewal, and to the release."""
        gateway = s.interceptor()
        link = s.link(gateway.address)
        proxies.lose_response(gateway, "Put", link.disconnect)
        lock = s.client([link]).lock(s.key, ttl_ms=8000, wait_ms=0).ready()
        proxies.lose_response(gateway, "Touch", link.disconnect, len(gateway.calls("Touch")))
        s.wait_for_renewals(s.key, 2)
        self.assertTrue(lock.held())
        proxies.lose_response(gateway, "Delete", link.disconnect)
        lock.close()
        self.assertIsNone(s.get(s.key))

    def check_a_renewal_leaves_a_silent_gateway(self, s):
        links = s.links()
        lock = s.client(links).lock(s.key, ttl_ms=12_000).ready()
        links[0].silence()
        s.wait_for_renewals(s.key, 2)
        self.assertEqual((lock.held(), accepted(links[2:])), (True, [0]))

    def check_a_conflict_loses_the_lock(self, s):
        lock = s.client().lock(s.key, ttl_ms=6000).ready()
        s.put(s.key, "successor")
        lock.start_waiting_for_loss().result()
        self.assertFalse(lock.held())
        lock.start_closing().response()
        self.assertEqual(s.value(s.key), "successor")

    def check_a_former_holder_does_not_release_its_successor(self, s):
        lock = s.client().lock(s.key, ttl_ms=FOREVER_MS).ready()
        s.put(s.key, "successor")
        lock.start_closing().response()
        self.assertEqual(s.value(s.key), "successor")

    def check_the_lease_is_measured_from_the_first_attempt(self, s):
        """The response to the only successful write is late, and all renewals fail. A lease that
        started with the response would outlast the key."""
        gateway = s.interceptor()

        def delay_or_reject(call):
            if call.request.if_match.index:
                raise proxies.Status("RESOURCE_EXHAUSTED", "OVERLOADED: injected")
            responses = list(call.forward())
            time.sleep(2)
            return responses
        gateway.rules["Put"] = gateway.rules["Touch"] = delay_or_reject
        lock = s.client([gateway]).lock(s.key, ttl_ms=8000).ready()
        wait_for(lambda: not s.get(s.key), "the key to expire")
        self.assertFalse(lock.held())


class FrozenWaiters(conformance.Checks):
    """Each frozen client has many waiters for a lock of its own, all on the first gateway."""

    WAITERS = 30

    @staticmethod
    def metric(name):
        fixture = conformance.Fixture.current
        return fixture.metric(fixture.nodes[0], name)

    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        wait_for(lambda: cls.metric("gateway_lock_waiters") >= len(sessions), "the waiters")
        cls.locks = len(sessions)
        cls.missed_before = cls.metric("gateway_lock_turn_timeouts_total")
        with contextlib.ExitStack() as stack:
            for s in sessions:
                s.driver.signal(signal.SIGSTOP)
                stack.callback(s.driver.signal, signal.SIGCONT)
            yield

    def check_a_free_lock_is_delayed_only_once(self, s):
        s.driver.require("connection")
        s.put(s.key, "another holder")
        kv = s.client(s.endpoints[:1])
        for _ in range(self.WAITERS):
            kv.lock(s.key)
        kv.value(s.key)
        yield
        stubs = s.enter_context(contextlib.closing(
            clients.StubClient(s.fixture.keys.root_channel(s.endpoints[0]))))
        states = stubs.method("Kv", "WaitForLock")(
            kv_message("WaitForLockRequest")(key=s.key.encode(), heartbeat_interval_ms=500),
            timeout=drivers.HANG_S)
        next(each for each in states if each == lock_state("QUEUED"))
        s.delete(s.key)
        next(each for each in states if each == lock_state("TURN"))
        s.put(s.key, "the next holder")
        states.cancel()
        missed = self.metric("gateway_lock_turn_timeouts_total") - self.missed_before
        # On a busy machine, the test's own waiter can also miss its turn.
        self.assertLessEqual(missed, self.locks * (1 if harness.LONG else 3))
        # A frozen client cannot be closed.
        yield


class SharedLock(unittest.TestCase):
    def setUp(self):
        self.fixture = conformance.Fixture.current
        self.fixture.cluster.restore_redundancy()
        self.sessions = [Session(driver) for driver in self.fixture.drivers]
        for session in self.sessions:
            self.addCleanup(session.close)
        self.key = self.sessions[0].key

    def waiters(self):
        """Returns a node and a session for each waiter."""
        return list(zip(itertools.islice(itertools.cycle(self.fixture.nodes), WAITERS),
                        itertools.cycle(self.sessions)))

    def endpoints_from(self, node):
        """Returns all endpoints, beginning with the one at which norikvctl should start."""
        return sorted(self.sessions[0].endpoints, key=lambda each: each != node.endpoint)

    def commit_index(self):
        shard = sharding.shard_of(self.key.encode(), self.fixture.cluster.shards)
        return max(self.fixture.metric(node, "raft_commit_index", f'shard_id="{shard}"')
                   for node in self.fixture.nodes)

    def missed_turns(self, node):
        return self.fixture.metric(node, "gateway_lock_turn_timeouts_total")

    def test_handovers_are_cheap_and_in_order_of_arrival(self):
        self.sessions[0].put(self.key, "the first holder")
        queues = {node: [] for node in self.fixture.nodes}
        for node, session in self.waiters():
            queues[node].append(session.client([node.endpoint]).lock(self.key, ttl_ms=FOREVER_MS))
            harness.wait_for(lambda node=node: self.fixture.metric(node, "gateway_lock_waiters")
                             == len(queues[node]), "the waiter to join the queue")
        locks = [lock for queue in queues.values() for lock in queue]
        missed_before = {node: self.missed_turns(node) for node in queues}
        index_before = self.commit_index()
        self.sessions[0].delete(self.key)
        pending = {lock.creation.future: lock for lock in locks}
        while pending:
            done, _ = concurrent.futures.wait(pending, drivers.HANG_S, "FIRST_COMPLETED")
            self.assertEqual(len(done), 1, "the lock must have exactly one holder")
            pending.pop(done.pop()).ready().close()
        writes = (self.commit_index() - index_before) / WAITERS
        print(f"\nwith {WAITERS} waiters, a handover costs {writes:.1f} replicated writes")
        self.assertTrue(2 <= writes <= 10, writes)
        for node, queue in queues.items():
            tokens = [lock.token for lock in queue]
            overtaken = [i for i, token in enumerate(tokens) if token > min(tokens[i:])]
            # On a busy machine, a waiter can be too slow to use its turn.
            missed_turns = 0 if harness.LONG else self.missed_turns(node) - missed_before[node]
            self.assertLessEqual(len(overtaken), missed_turns, overtaken)

    def test_holders_never_overlap_while_nodes_and_holders_fail(self):
        mutex, stopping = threading.Lock(), threading.Event()
        # The locks that have been acquired, and neither released nor found to be lost.
        holders = []
        tokens, overlaps = [], []

        def record(lock):
            """Returns False if the lock was lost before the test could observe it."""
            with mutex:
                if not lock.held():
                    return False
                # An earlier holder that still holds the lock also held it a moment ago.
                overlaps.extend((other.token, lock.token) for other in holders if other.held())
                holders[:] = [lock]
                tokens.append(lock.token)
                return True

        def acquire(kv):
            while True:
                lock = kv.lock(self.key, ttl_ms=3000)
                response = lock.creation.response(harness.TIMEOUT_S)
                self.assertIn(response.get("error"), (None, "lock_lost"), response)
                if "error" not in response and record(lock):
                    return lock

        def forget(lock):
            with mutex, contextlib.suppress(ValueError):
                holders.remove(lock)

        def take_turns(kv):
            while True:
                lock = acquire(kv)
                time.sleep(0.05)
                forget(lock)
                lock.start_closing().response()
                if stopping.is_set():
                    return

        def fail_as_holder(driver):
            """Acquires the lock twice. The holder is first cut off, and then killed."""
            s = Session(driver)
            links = s.links()
            lock = acquire(s.client(links))
            for link in links:
                link.silence()
            lock.start_waiting_for_loss().result()
            forget(acquire(s.client()))
            driver.kill()
            for link in links:
                link.close()

        victims = [drivers.Driver(driver.name) for driver in self.fixture.drivers]
        for victim in victims:
            self.addCleanup(victim.close)
        with concurrent.futures.ThreadPoolExecutor(WAITERS + len(victims)) as pool:
            try:
                workers = [pool.submit(take_turns, session.client(self.endpoints_from(node)))
                           for node, session in self.waiters()]
                failures = [pool.submit(fail_as_holder, victim) for victim in victims]
                for node in self.fixture.nodes:
                    count = len(tokens)
                    node.kill()
                    harness.wait_for(lambda count=count: len(tokens) > count + 1 or any(
                        worker.done() for worker in workers), "handovers without the node")
                    self.fixture.cluster.restore_redundancy()
                for future in failures:
                    future.result()
            finally:
                stopping.set()
            for future in workers:
                future.result()
        print(f"\nthe lock was acquired {len(tokens)} times")
        self.assertEqual(overlaps, [])
        self.assertEqual(tokens, sorted(set(tokens)))


if __name__ == "__main__":
    harness.main()
