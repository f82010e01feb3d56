"""Checks each client on slow and broken links, under overload, while a node is killed, frozen or
silent, and during outages of the whole cluster."""

import contextlib
import itertools
import signal
import time

import grpc

from support import conformance, harness
from support.conformance import ATTEMPT_TIMEOUT_S, SILENCE_LIMIT_S, Counting, accepted, wait_for
from support.drivers import FOREVER_MS
from support.keys import bearer

HISTORY_MIB = 4
# The limit is low, so that even a client that starts a process for each call exceeds it.
REQUESTS_PER_S = 3
# The longest time for which a gateway normally pauses a connection.
PAUSE_S = 4.5


def setUpModule():
    conformance.Fixture("--set", f"watch.history_bytes={HISTORY_MIB}MiB",
                        "--set", f"limits.user_requests_per_s={REQUESTS_PER_S}")


def connected(s, endpoints, **options):
    """Returns a client that has already completed a write."""
    kv = s.client(endpoints, **options)
    kv.call("delete", key=s.key, timeout_ms=FOREVER_MS)
    return kv


class Links(conformance.Checks):
    def check_failover_visits_the_endpoints_in_order_and_closes_old_connections(self, s):
        s.driver.require("connection")
        links = s.links()
        kv = connected(s, links)
        for link, expected in zip(links, ([1, 1, 0], [1, 1, 1], [2, 1, 1])):
            link.silence()
            for call in [kv.start("get", key=s.key) for _ in range(10)]:
                call.result()
            self.assertEqual(accepted(links), expected)
            link.restore()
            wait_for(lambda link=link: link.open == 0, "the old connection to be closed")

    def check_clients_spread_over_their_endpoints(self, s):
        s.driver.require("connection")
        links = s.links()
        # The probability that 60 clients all avoid one of the endpoints is below 1e-10.
        for _ in range(60):
            s.client([link.address for link in links]).value(s.key)
            if all(accepted(links)):
                break
        self.assertNotIn(0, accepted(links))

    def check_writes_in_flight_on_a_broken_connection_are_applied_once(self, s):
        s.driver.require("connection")
        link = s.link(s.endpoints[0])
        kv = s.client([link], default_timeout_ms=FOREVER_MS)
        deltas = {f"{s.key}{n}": 1000 + n for n in range(20)}
        for count in range(1, 4):
            # The first calls on a connection are unary.
            for _ in range(2):
                kv.call("delete", key=s.key)
            link.pause_responses()
            calls = [kv.start("increment", key=key, delta=str(deltas[key])) for key in deltas]
            expected = [str(count * delta) for delta in deltas.values()]
            wait_for(lambda expected=expected: set(map(s.value, deltas)) & set(expected),
                     "an increment to be applied")
            link.disconnect()
            link.restore()
            self.assertEqual([call.result()["value"] for call in calls], expected)
            self.assertEqual(list(map(s.value, deltas)), expected)

    def use_for(self, seconds, s, links, disturb=lambda: None):
        """Uses a watch, a lock, a lock wait and calls, and checks that no failover occurs."""
        kv = connected(s, links)
        counting = Counting(s, kv)
        holder = kv.lock(s.prefix + "lock").ready()
        waiter = kv.lock(s.prefix + "lock")
        # A connection that is opened during a disturbance would receive no heartbeats.
        time.sleep(1)
        disturb()
        time.sleep(seconds)
        counting.verify()
        self.assertTrue(holder.held())
        holder.close()
        waiter.ready()
        self.assertEqual(accepted(links[1:]), [0, 0])
        if s.driver.supports("connection"):
            self.assertEqual(links[0].accepted, 1)

    def check_no_failover_with_a_round_trip_of_300_ms(self, s):
        links = s.links()

        def delay():
            for link in links:
                link.round_trip_s = 0.3
        # Connecting over such a link takes half of the silence limit, which leaves too little for a
        # busy machine.
        if harness.LONG:
            delay()
        self.use_for(3 * SILENCE_LIMIT_S, s, links, delay)

    def check_no_failover_while_the_connection_is_paused(self, s):
        s.driver.require("connection")
        links = s.links()

        def pause():
            links[0].pause_requests()
            time.sleep(max(PAUSE_S, ATTEMPT_TIMEOUT_S) + 1)
            links[0].restore()
        self.use_for(0, s, links, pause)

    def check_short_timeouts_cause_no_failover(self, s):
        s.driver.require("connection")
        links = s.links()
        kv = connected(s, links)
        links[0].round_trip_s = 0.3
        for _ in range(30):
            kv.start("get", key=s.key, timeout_ms=100).fails("unavailable")
        self.assertEqual(accepted(links), [1, 0, 0])

    def check_calls_with_short_timeouts_leave_a_silent_gateway(self, s):
        s.driver.require("connection")
        links = s.links()
        kv = connected(s, links)
        links[0].silence()
        wait_for(lambda: "error" not in kv.start("get", key=s.key, timeout_ms=500).response(),
                 "a call to succeed")

    def check_a_round_trip_above_the_silence_limit_is_usable(self, s):
        link = s.link(s.endpoints[0])
        link.round_trip_s = SILENCE_LIMIT_S + 0.1
        call = s.client([link]).start("get", key=s.key, timeout_ms=FOREVER_MS)
        self.assertIsNone(call.result())

    def check_a_watch_that_is_not_read_loses_nothing(self, s):
        links = s.links()
        watch = s.client(links).watch(key=s.key, initial_state=False).ready()
        s.put(s.key, "1")
        time.sleep(SILENCE_LIMIT_S + 1)
        s.put(s.key, "2")
        self.assertEqual((watch.values(2), accepted(links)), (["1", "2"], [1, 0, 0]))

    def check_keep_alive_recreates_a_key_that_has_expired(self, s):
        links = s.links()
        s.client(links, default_timeout_ms=1000).keep_alive(s.key, "a", ttl_ms=3000,
                                                            timeout_ms=FOREVER_MS).ready()
        for link in links:
            link.refuse()
        wait_for(lambda: not s.get(s.key), "the key to expire")
        links[2].restore()
        wait_for(lambda: s.value(s.key) == "a", "the key to be re-created")


class Overload(conformance.Checks):
    @classmethod
    def setUpClass(cls):
        fixture = conformance.Fixture.current
        cls.limited_tokens = {
            driver.name: fixture.add_user(driver.name, "--read", "", "--write", "")
            for driver in fixture.drivers}
        super().setUpClass()

    def check_no_failover_while_requests_are_rejected(self, s):
        links = s.links()
        kv = s.client(links, token=self.limited_tokens[s.driver.name])
        count = 5 * REQUESTS_PER_S
        calls = [kv.start("increment", key=s.key, delta="1", timeout_ms=FOREVER_MS)
                 for _ in range(count)]
        self.assertCountEqual([int(call.result()["value"]) for call in calls], range(1, count + 1))
        self.assertEqual(accepted(links[1:]), [0, 0])
        if s.driver.supports("connection"):
            self.assertEqual(links[0].accepted, 1)
        self.assertTrue(s.fixture.metric(s.fixture.nodes[0], "gateway_rate_limited_total"))


class LostHistory(conformance.Checks):
    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        for s in sessions:
            s.all_links[0].refuse()
        yield
        for _ in range(HISTORY_MIB + 2):
            sessions[0].put("{history}filler", "x" * (1 << 20))
        # A replica that lags behind could still have the missed events in its history.
        sessions[0].put("{history}filler", "")
        fixture = conformance.Fixture.current
        for node in fixture.nodes:
            wait_for(lambda node=node: node.request(
                "GET", "%7Bhistory%7Dfiller?consistency=stale_ok",
                headers=bearer(fixture.keys.root)) == (200, b""),
                "the replica to catch up")
        for s in sessions:
            s.all_links[0].restore()

    def check_a_watch_resets(self, s):
        a, b = (f"{{history}}{s.prefix}{name}" for name in "ab")
        s.put(a, "1")
        watch = s.client([s.link(s.endpoints[0])]).watch(prefix="{history}" + s.prefix).ready()
        self.assertEqual(watch.next(), (True, [("put", a, "1")]))
        yield
        s.delete(a)
        s.put(b, "2")
        yield
        self.assertEqual(watch.next(), (True, [("put", b, "2")]))


class StalledClient(conformance.Checks):
    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        drivers = conformance.Fixture.current.drivers
        for driver in drivers:
            driver.signal(signal.SIGSTOP)
        time.sleep(2 * SILENCE_LIMIT_S + 0.5)
        for driver in drivers:
            driver.signal(signal.SIGCONT)
        yield

    def check_the_stall_is_not_silence(self, s):
        links = s.links()
        counting = Counting(s, s.client(links))
        yield
        counting.verify()
        self.assertEqual(accepted(links[1:]), [0, 0])

    def check_a_lease_ends_during_the_stall(self, s):
        lock = s.client().lock(s.key, ttl_ms=4000).ready()
        yield
        if s.driver.supports("connection"):
            self.assertFalse(lock.held())
        lock.start_waiting_for_loss().result()


class NodeFailure:
    """The checks for a failure of the first endpoint, which lasts until they have passed."""

    failed_at = None

    @staticmethod
    def endpoints(s):
        return [s.link(s.endpoints[0]), *s.endpoints[1:]]

    def assert_prompt(self, s, subject, calls):
        """On an idle machine, checks that the calls have ended within three seconds."""
        if harness.LONG:
            seconds = max(call.finished_at for call in calls) - self.failed_at
            print(f"{type(self).__name__}: {s.driver.name}: {subject} continued after "
                  f"{seconds:.2f} s\n", end="", flush=True)
            self.assertLess(seconds, 3)

    def check_a_call_and_a_watch_continue(self, s):
        endpoints = self.endpoints(s)
        kv = connected(s, endpoints)
        watch = s.client(endpoints).watch(key=s.key, initial_state=False).ready()
        update = watch.start_next()
        yield
        call = kv.start("put", key=s.prefix + "other", value="a")
        s.put(s.key, "1")
        call.result()
        self.assertEqual(watch.changes(update), (False, [("put", s.key, "1")]))
        self.assert_prompt(s, "a put", [call])
        self.assert_prompt(s, "a watch", [update])

    def check_each_call_of_a_connected_client(self, s):
        kv = connected(s, self.endpoints(s))
        yield
        s.verify_each_call(s.start_each_call(itertools.repeat(kv)))

    def check_each_call_of_a_new_client(self, s):
        endpoints = self.endpoints(s)
        yield
        s.verify_each_call(s.start_each_call(s.client(endpoints) for _ in itertools.count()))

    def check_calls_in_progress_are_applied_and_delivered_once(self, s):
        counting = Counting(s, s.client(self.endpoints(s)))
        yield
        counting.verify()

    def check_a_lock_is_kept_and_handed_over(self, s):
        endpoints = self.endpoints(s)
        holder = s.client(endpoints).lock(s.key, ttl_ms=12_000).ready()
        waiter = s.client(endpoints).lock(s.key)
        yield
        s.wait_for_renewals(s.key, 2)
        self.assertTrue(holder.held())
        waiter.creation.assert_pending()
        holder.close()
        self.assertGreater(waiter.token, holder.token)

    def check_a_lock_is_released(self, s):
        lock = s.client(self.endpoints(s)).lock(s.key, ttl_ms=FOREVER_MS).ready()
        yield
        lock.close()
        self.assertIsNone(s.get(s.key))

    def check_a_free_lock_is_acquired_with_a_short_wait(self, s):
        endpoints = self.endpoints(s)
        yield
        # The call has only one attempt timeout, which is not meant to cover an election as well.
        keys = {wait_ms: f"{{{s.prefix}}}{wait_ms}" for wait_ms in (0, 500)}
        s.delete(keys[0])
        for lock in [s.client(endpoints).lock(keys[wait_ms], wait_ms=wait_ms) for wait_ms in keys]:
            lock.ready()

    def check_a_key_is_kept_alive(self, s):
        s.client(self.endpoints(s)).keep_alive(s.key, "a", ttl_ms=10_000).ready()
        yield
        s.wait_for_renewals(s.key, 2)


class SilentNode(NodeFailure, conformance.Checks):
    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        for s in sessions:
            for link in s.all_links:
                link.silence()
        cls.failed_at = time.monotonic()
        yield


class FrozenNode(NodeFailure, conformance.Checks):
    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        with contextlib.ExitStack() as stack:
            for role in reversed(harness.ROLES):
                stack.enter_context(conformance.Fixture.current.nodes[0].paused(role))
            cls.failed_at = time.monotonic()
            yield
        conformance.Fixture.current.cluster.wait_healthy()


class KilledNode(NodeFailure, conformance.Checks):
    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        cls.failed_at = time.monotonic()
        conformance.Fixture.current.nodes[0].kill()
        for s in sessions:
            for link in s.all_links:
                link.refuse()
        yield


class Outage:
    """The checks for an outage of the whole cluster. Most clients have a short timeout, which must
    not limit the calls whose callers have asked to wait longer."""

    timeout_ms = 2000

    def client(self, s):
        return connected(s, s.links(), default_timeout_ms=self.timeout_ms)

    @staticmethod
    def outlast_timeouts():
        time.sleep(ATTEMPT_TIMEOUT_S + SILENCE_LIMIT_S)

    def assert_unavailable_after(self, timeout_ms, calls):
        for call in calls:
            call.fails("unavailable")
            # A timer may be rounded down.
            self.assertGreater(call.elapsed_s, timeout_ms / 1000 - 0.05, f"{call} gave up early")

    def check_each_call_fails_after_the_timeout(self, s):
        kv = self.client(s)
        yield
        self.assert_unavailable_after(self.timeout_ms, s.start_each_call(itertools.repeat(kv)))
        yield
        kv.call("get", key=s.key, timeout_ms=FOREVER_MS)

    def check_each_call_fails_after_its_deadline(self, s):
        kv = s.client(s.links(), default_timeout_ms=FOREVER_MS)
        yield
        self.assert_unavailable_after(3000, s.start_each_call(itertools.repeat(kv), 3000))

    def check_each_call_with_a_later_deadline_outlasts_the_outage(self, s):
        kv = self.client(s)
        yield
        calls = s.start_each_call(itertools.repeat(kv), FOREVER_MS)
        self.outlast_timeouts()
        for call in calls:
            call.assert_pending()
        yield
        s.verify_each_call(calls)

    def check_each_call_can_be_canceled(self, s):
        s.driver.require("cancel")
        kv = self.client(s)
        yield
        calls = [*s.start_each_call(itertools.repeat(kv), FOREVER_MS), kv.lock(s.key).creation]
        time.sleep(1)
        for call in calls:
            if call.command["op"] != "keep_alive":
                call.cancel()
                call.fails("canceled")

    def check_calls_in_progress_are_applied_and_delivered_once(self, s):
        counting = Counting(s, s.client(s.links()))
        yield
        yield
        counting.verify()

    def check_a_watch_outlasts_the_outage(self, s):
        watch = self.client(s).watch(key=s.key, initial_state=False, timeout_ms=5000).ready()
        update = watch.start_next()
        yield
        self.outlast_timeouts()
        yield
        s.put(s.key, "1")
        self.assertEqual(watch.changes(update)[1], [("put", s.key, "1")])

    def check_waiting_for_a_lock_outlasts_the_outage(self, s):
        kv = self.client(s)
        s.put(s.key, "another holder")
        waiters = [kv.lock(s.key)]
        yield
        waiters += [kv.lock(s.prefix + "unlimited"), kv.lock(s.prefix + "long", wait_ms=FOREVER_MS)]
        self.outlast_timeouts()
        yield
        s.delete(s.key)
        for waiter in waiters:
            self.assertTrue(waiter.ready().held())

    def check_a_free_lock_is_unavailable_rather_than_held(self, s):
        kv = self.client(s)
        yield
        for wait_ms, lock in [(ms, kv.lock(f"{s.key}{ms}", wait_ms=ms)) for ms in (0, 500, 6000)]:
            self.assert_unavailable_after(wait_ms, [lock.creation])

    def check_a_short_lock_is_lost_and_stays_lost(self, s):
        lock = self.client(s).lock(s.key, ttl_ms=6000).ready()
        yield
        lock.start_waiting_for_loss().result()
        self.assertFalse(lock.held())
        yield
        wait_for(lambda: not s.get(s.key), "the key to expire")
        self.assertFalse(lock.held())

    def check_a_long_lock_is_kept(self, s):
        lock = self.client(s).lock(s.key, ttl_ms=40_000).ready()
        expiration = s.expiration(s.key)
        yield
        yield
        s.wait_for_renewals(s.key, 1, expiration)
        self.assertTrue(lock.held())

    def check_a_release_gives_up_after_the_timeout(self, s):
        lock = self.client(s).lock(s.key, ttl_ms=FOREVER_MS).ready()
        yield
        lock.start_closing().response()

    def check_a_release_outlasts_the_outage(self, s):
        lock = s.client(s.links(), default_timeout_ms=FOREVER_MS).lock(
            s.key, ttl_ms=FOREVER_MS).ready()
        yield
        release = lock.start_closing()
        yield
        release.result()
        self.assertIsNone(s.get(s.key))


@contextlib.contextmanager
def broken_links(sessions, break_link):
    for s in sessions:
        for link in s.all_links:
            break_link(link)
    yield
    for s in sessions:
        for link in s.all_links:
            link.restore()


class RefusedConnections(Outage, conformance.Checks):
    @classmethod
    def fault(cls, sessions):
        return broken_links(sessions, lambda link: link.refuse())


class SilentCluster(Outage, conformance.Checks):
    @classmethod
    def fault(cls, sessions):
        return broken_links(sessions, lambda link: link.silence())


class LostQuorum(Outage, conformance.Checks):
    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        fixture = conformance.Fixture.current
        for node in fixture.nodes[:2]:
            node.kill()
        # The remaining node serves reads until its leases end, which takes less time than this.
        with contextlib.suppress(grpc.RpcError):
            fixture.stubs.put(key=b"probe", timeout=1)
        time.sleep(0.5)
        yield
        fixture.cluster.restore_redundancy()


if __name__ == "__main__":
    harness.main()
