"""Tests the Python clients under forks, interpreter exits, task cancellation, suspends, crowded
streams and gateway faults that a real cluster cannot produce on demand."""

import asyncio
import concurrent.futures
import contextlib
import itertools
import os
import queue
import shutil
import subprocess
import sys
import textwrap
import threading
import time
import unittest
from unittest import mock

import grpc

from support import harness
from support.keys import Keys

PACKAGE = harness.SOURCE / "proto/clients/python"
sys.path.insert(0, str(PACKAGE))

# The package can be imported only after its directory has been added to the path.
from norikv_client import TLS, Client, Error, LockLostError, Put, _clock, aio  # noqa: E402
from norikv_client import LockHeldError, SnapshotLostError, UnavailableError  # noqa: E402
from norikv_client import _retry, _retry_window, kv_pb2 as pb  # noqa: E402

# Each program runs in a new interpreter, because other users of gRPC would affect its forks.
PRELUDE = """
import asyncio, atexit, logging, multiprocessing, os, secrets, signal, socket, sys, threading, time
from norikv_client import Client, Error, _fork, _lock_queue, aio
address = sys.argv[1]
kv = Client(address)

def in_child(function):
    process = multiprocessing.get_context("fork").Process(target=function)
    process.start()
    process.join()
    assert process.exitcode == 0

def expect_fork_error(function):
    try:
        function()
    except Error as error:
        assert "fork" in str(error), error
    else:
        raise AssertionError("the call succeeded")
"""


class Processes(harness.NodeTest):
    flags = ("--total-shards", "1")

    def run_program(self, text):
        # The program gets gRPC's default. With the tests' frequent polling, gRPC may log an error
        # because a poll coincides with its shutdown.
        environment = {name: value for name, value in os.environ.items()
                       if name != "GRPC_CLIENT_CHANNEL_BACKUP_POLL_INTERVAL_MS"}
        result = subprocess.run(
            [sys.executable, "-Bc", PRELUDE + textwrap.dedent(text), self.node.rpc_address],
            cwd=PACKAGE, env=environment, capture_output=True, text=True,
            timeout=harness.TIMEOUT_S, check=False)
        self.assertEqual((result.returncode, result.stderr), (0, ""), result.stderr)

    def test_both_processes_continue_after_a_fork_during_calls_and_watches(self):
        self.run_program("""
            def count():
                while not stopped.is_set():
                    counts.append(kv.increment("busy").value)

            def child():
                kv.increment("forks")
                Client(address).increment("forks")

            stopped, counts, seen = threading.Event(), [], []
            watch = kv.watch("forks", initial_state=False)
            def follow():
                while len(seen) < 20:
                    seen.extend(int(event.value) for event in next(watch).events)
            # Concurrent calls use the pipeline.
            threads = [threading.Thread(target=target, daemon=True)
                       for target in [count] * 8 + [follow]]
            for thread in threads:
                thread.start()
            for _ in range(10):
                kv.get("forks")
                in_child(child)
            stopped.set()
            for thread in threads:
                thread.join()
            assert seen == list(range(1, 21)), seen
            assert sorted(counts) == list(range(1, len(counts) + 1)), counts
        """)

    def test_a_fork_waits_for_the_last_thread_of_grpc(self):
        self.run_program("""
            def imitate_grpc():
                with open("/proc/thread-self/comm", "w") as name:
                    name.write("event_engine")
                named.set()
                time.sleep(0.6)
                finished.set()

            named, finished = threading.Event(), threading.Event()
            kv.get("a")
            threading.Thread(target=imitate_grpc).start()
            named.wait()
            in_child(lambda: sys.exit(not finished.is_set()))
        """)

    def test_a_child_works_if_its_parent_was_connecting_to_failed_nodes(self):
        self.run_program("""
            secrets.randbelow = lambda _: 0
            with socket.create_server(("127.0.0.1", 0)) as silent:
                kv = Client([f"localhost:{silent.getsockname()[1]}", "localhost:1", address])
                (thread := threading.Thread(target=kv.get, args=["a"])).start()
                with silent.accept()[0]:
                    in_child(lambda: kv.get("a"))
                thread.join()
        """)

    def test_a_child_neither_holds_nor_releases_the_keys_of_its_parent(self):
        self.run_program("""
            def child():
                assert not lock.held
                expect_fork_error(lambda: lock.txn([]))
                lock.__exit__(None, None, None)
                alive.close()

            with kv.lock("lock") as lock, kv.keep_alive("alive", "1", ttl=60) as alive:
                in_child(child)
                assert kv.get("alive")
                lock.txn([])
            assert not kv.get("lock") and not kv.get("alive")
        """)

    def test_a_child_continues_a_watch_and_does_not_queue_behind_its_parent(self):
        self.run_program("""
            def child():
                kv.put("inherited", "1")
                assert next(watch).events[0].value == b"1"
                kv.delete("queue")
                hold()

            def hold():
                with kv.lock("queue"):
                    pass

            kv.put("queue", "another holder")
            watch = kv.watch("inherited", initial_state=False)
            (thread := threading.Thread(target=hold)).start()
            while not _lock_queue._queues:
                time.sleep(0.01)
            in_child(child)
            thread.join()
        """)

    def test_a_child_fails_at_once_if_it_would_share_an_epoll_instance(self):
        self.run_program("""
            os.environ["GRPC_POLL_STRATEGY"] = "epoll1"
            kv.get("a")
            in_child(lambda: expect_fork_error(lambda: kv.get("a")))
            kv.get("a")
        """)

    def test_watches_and_lock_waits_compete_for_the_mutex_one_at_a_time(self):
        """A renewal needs the mutex to reconnect, so it must not wait behind all of them."""
        self.run_program("""
            class CountingMutex:
                def __enter__(self):
                    if threading.current_thread() in subscribers:
                        competitors.append(None)
                        counts.append(len(competitors))
                        # The other threads run in the meantime, as they do on a busy machine.
                        time.sleep(0.001)
                        competitors.pop()
                    mutex.acquire()

                def __exit__(self, *_):
                    mutex.release()

            def subscribe(number):
                key = f"crowded/{number}"
                resource = kv.lock(key) if number % 2 else kv.watch(key)
                resource.__enter__()
                while not number % 2:
                    next(resource)

            with Client(address) as other:
                for number in range(40):
                    other.put(f"crowded/{number}", "another holder")
            competitors, counts = [], []
            subscribers = [threading.Thread(target=subscribe, args=[number], daemon=True)
                           for number in range(40)]
            mutex, _fork.mutex = _fork.mutex, CountingMutex()
            for thread in subscribers:
                thread.start()
            connection = kv._inner._transport.connection()
            while not connection._multi_watch or len(connection._multi_watch._listeners) < 40:
                time.sleep(0.01)
            assert max(counts) == 1, counts
        """)

    def test_an_interrupted_watch_continues_without_a_failover(self):
        self.run_program("""
            logging.basicConfig(level=logging.INFO)

            # CPython overlooks a signal that arrives just before a thread blocks, so the timer
            # repeats until its handler has run.
            def interrupt(*_):
                signal.setitimer(signal.ITIMER_REAL, 0)
                raise KeyboardInterrupt
            signal.signal(signal.SIGALRM, interrupt)
            watch = kv.watch("interrupted", initial_state=False)
            for value in (b"1", b"2", b"3"):
                try:
                    signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
                    next(watch)
                except KeyboardInterrupt:
                    kv.put("interrupted", value)
                assert [event.value for event in next(watch).events] == [value]
        """)

    def test_the_interpreter_exits_while_clients_are_open(self):
        self.run_program("""
            async def main():
                global client, watch
                client = aio.Client(address)
                watch = await client.watch("a")
                await client.keep_alive("b", "1", ttl=60)
            asyncio.run(main())
            threading.Thread(target=list, args=[kv.watch("a")], daemon=True).start()
            kept = kv.watch("a"), kv.keep_alive("c", "1", ttl=60), kv.lock("d").__enter__()
        """)

    def test_finalizers_do_not_wait_for_a_thread_that_the_interpreter_has_stopped(self):
        self.run_program("""
            def follow():
                with kv:
                    yield from kv.follow("a")

            next(updates := follow())
            atexit._run_exitfuncs()
            (thread := threading.Thread(target=_fork.mutex.acquire)).start()
            thread.join()
        """)


class Suspend(harness.NodeTest):
    """A suspend advances the client's clock, but not the timers on which its threads sleep."""

    flags = ("--total-shards", "1")

    def setUp(self):
        self.suspended_s, now = 0, _clock.now
        self.enterContext(mock.patch.object(_clock, "now", lambda: now() + self.suspended_s))
        self.kv = self.enterContext(Client(self.node.rpc_address))

    def test_a_lock_is_lost_as_soon_as_it_is_checked_and_stays_lost(self):
        with self.assertRaises(LockLostError), self.kv.lock("long", ttl=3600) as lock:
            self.kv.touch("long", None)
            entry = self.kv.get("long")
            self.suspended_s = 3300
            self.assertFalse(lock.held)
            self.suspended_s = 0
            self.assertTrue(lock.wait_lost())
            self.assertRaises(LockLostError, lock.txn, [])
        self.assertEqual(self.kv.get("long"), entry)

    def test_keys_are_renewed_after_a_shorter_suspend(self):
        with self.kv.lock("{s}lock", ttl=3600) as lock, self.kv.keep_alive("{s}key", "", ttl=3600):
            keys = ("{s}lock", "{s}key")
            for key in keys:
                self.kv.touch(key, None)
            self.suspended_s = 1800
            harness.wait_for(lambda: all(self.kv.get(key).ttl for key in keys), "the renewals")
            self.assertFalse(lock.wait_lost(0))


class Cancellation(harness.NodeTest, unittest.IsolatedAsyncioTestCase):
    flags = ("--total-shards", "1")

    async def asyncSetUp(self):
        self.errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: self.errors.append(error))
        self.kv = aio.Client(self.node.rpc_address)

    async def asyncTearDown(self):
        await self.kv.close()
        # gRPC's own tasks end when their calls have been canceled.
        if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            self.assertEqual([task for task in tasks if "norikv" in repr(task)], [])
            await asyncio.wait_for(asyncio.wait(tasks), harness.TIMEOUT_S)
        self.assertEqual(self.errors, [])

    async def expect_timeout(self, awaitable, seconds=0.05):
        with self.assertRaises(TimeoutError):
            async with asyncio.timeout(seconds):
                await awaitable

    async def test_every_call_can_be_canceled(self):
        kv = self.kv
        await kv.put("a", "1")
        with self.node.paused("gateway"):
            for seconds in (0, 0.02):
                for call in (kv.get("a"), kv.put("a", "1"), kv.batch([Put("a", "1")]),
                             anext(kv.scan()), kv.watch("a"), anext(kv.follow("a")),
                             kv.lock("b").__aenter__(), kv.keep_alive("c", "1", ttl=1)):
                    await self.expect_timeout(call, seconds)
        self.assertEqual((await kv.get("a")).value, b"1")

    async def test_a_wait_ends_if_its_timer_has_just_expired(self):
        async def wait_twice():
            for _ in range(2):
                await self.kv._transport.runtime.signal().wait(deadline - loop.time())

        loop = asyncio.get_running_loop()
        deadline = loop.time() + 0.02
        await asyncio.wait_for(asyncio.gather(wait_twice(), wait_twice()), harness.TIMEOUT_S)

    async def test_a_watch_continues_after_a_canceled_wait(self):
        async with self.kv.watch("watched", initial_state=False) as watch:
            for value in (b"1", b"2"):
                await self.expect_timeout(anext(watch))
                await self.kv.put("watched", value)
                self.assertEqual([event.value for event in (await anext(watch)).events], [value])

    async def test_a_watch_continues_if_its_first_iteration_is_canceled(self):
        await self.kv.put("opened", "1")
        watch = self.kv.watch("opened")
        await self.expect_timeout(anext(watch), 0)
        self.assertEqual([event.value for event in (await anext(watch)).events], [b"1"])

    async def test_a_canceled_holder_releases_its_lock(self):
        async def hold():
            async with self.kv.lock("released"):
                asyncio.current_task().cancel()
                await asyncio.Event().wait()
        await asyncio.wait([task := asyncio.create_task(hold())])
        self.assertTrue(task.cancelled())
        self.assertIsNone(await self.kv.get("released"))

    async def test_a_canceled_transaction_does_not_lose_the_lock(self):
        async with self.kv.lock("{t}lock") as lock:
            with self.node.paused("gateway"):
                await self.expect_timeout(lock.txn([Put("{t}a", "1")]))
            await lock.txn([Put("{t}a", "2")])

    async def test_a_key_whose_renewals_are_canceled_is_not_held_and_is_still_deleted(self):
        async with self.kv.keep_alive("orphan", "1", ttl=60) as alive:
            await self.kv.get("orphan")
            task, = (each for each in asyncio.all_tasks() if each.get_name() == "norikv-keep-alive")
            task.cancel()
            await asyncio.wait([task])
            self.assertFalse(alive.held)
            self.assertTrue(await alive.wait_lost())
        self.assertIsNone(await self.kv.get("orphan"))

    async def test_closing_the_client_fails_its_calls_without_canceling_their_tasks(self):
        watch = await self.kv.watch("closed", initial_state=False)
        await self.kv.keep_alive("kept", "1", ttl=60)
        with self.node.paused("gateway"):
            tasks = [asyncio.ensure_future(call) for call in (
                self.kv.get("a"), anext(watch), self.kv.lock("e").__aenter__())]
            await asyncio.sleep(0)
            await self.kv.close()
            for task in tasks:
                with self.assertRaisesRegex(Error, "the client is closed"):
                    await task


class SharedStreams(harness.NodeTest, unittest.IsolatedAsyncioTestCase):
    flags = ("--total-shards", "1")

    async def asyncSetUp(self):
        # The debug mode records a traceback for every future.
        asyncio.get_running_loop().set_debug(False)
        self.kv = await self.enterAsyncContext(aio.Client(self.node.rpc_address))
        await self.wait_for_gauge("gateway_key_watches", 0)

    async def wait_for_gauge(self, name, value):
        await asyncio.to_thread(harness.wait_for,
                                lambda: self.node.metric(name, "gateway") == value,
                                f"{name} to be {value}")

    async def test_watches_and_locks_are_not_limited_by_the_streams_of_a_connection(self):
        async def acquire(key):
            async with self.kv.lock(key, ttl=3600, value="acquired"):
                pass

        keys = [f"many/{i}" for i in range(1100)]
        async with aio.Client(self.node.rpc_address) as other:
            await other.batch(Put(key, "another holder") for key in keys)
        waiters = asyncio.gather(*map(acquire, keys))
        watches = await asyncio.gather(*(self.kv.watch(key, initial_state=False) for key in keys))
        await self.wait_for_gauge("gateway_lock_waiters", len(keys))
        self.assertEqual(await self.kv.delete_prefix("many/"), len(keys))
        await waiters
        for key, watch in zip(keys, watches):
            self.assertEqual((await anext(watch)).events[0].key, key.encode())

    async def test_the_waiters_of_a_lock_share_a_position_and_keep_their_order(self):
        async def acquire(number, wait=None):
            async with self.kv.lock("fifo", wait=wait):
                order.append(number)

        order = []
        await self.kv.put("fifo", "another holder")
        waiters = [asyncio.create_task(acquire(number)) for number in range(20)]
        await self.wait_for_gauge("gateway_lock_waiters", 1)
        with self.assertRaises(LockHeldError):
            await acquire(None, wait=0.1)
        waiters.pop(0).cancel()
        await self.kv.delete("fifo")
        await asyncio.gather(*waiters)
        self.assertEqual(order, list(range(1, 20)))
        await self.wait_for_gauge("gateway_lock_waiters", 0)

    async def test_a_slow_watch_is_canceled_and_resumed_without_delaying_others(self):
        async def read(watch, count):
            values = []
            while len(values) < count:
                values += [int(event.value) for event in (await anext(watch)).events]
            return values

        slow, fast = [await self.kv.watch("slow", initial_state=False) for _ in range(2)]
        for number in range(30):
            await self.kv.put("slow", f"{number:<200000}")
            self.assertEqual(await read(fast, 1), [number])
        await self.wait_for_gauge("gateway_key_watches", 1)
        self.assertEqual(await read(slow, 30), list(range(30)))

    async def test_an_abandoned_watch_is_canceled(self):
        await self.kv.watch("abandoned")
        await self.kv.put("abandoned", "1")
        await self.wait_for_gauge("gateway_key_watches", 0)


class FakeGateway(grpc.GenericRpcHandler):
    """Serves each method with a generator of responses, which receives the context and an iterator
    over the requests. Other methods never respond. `calls` lists the methods that were called."""

    def __init__(self, case, **methods):
        self.methods = methods
        self.calls = []
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(16), [self])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        case.addCleanup(lambda: server.stop(0).wait())

    def service(self, handler_call_details):
        name = handler_call_details.method.split("/")[-1]
        method = self.methods.get(name)
        self.calls.append(name)

        def respond(requests, context):
            ended = threading.Event()
            if context.add_callback(ended.set):
                if method:
                    yield from method(context, requests)
                if not method or name in ("MultiWatch", "Heartbeat"):
                    ended.wait()
        return grpc.stream_stream_rpc_method_handler(
            respond, getattr(pb, f"{name}Request").FromString,
            lambda response: response.SerializeToString())


def responding(*responses):
    return lambda context, requests: responses


def failing(code, message="injected"):
    return lambda context, requests: context.abort(code, message)


def send_heartbeats(context, requests):
    while context.is_active():
        yield pb.HeartbeatResponse()
        time.sleep(0.1)


def has_pipeline(client):
    pipeline = client._transport.connection()._pipeline
    return pipeline and pipeline.confirmed


class Pipelines(unittest.IsolatedAsyncioTestCase):
    """Unary calls return "unary" and the version 0.1, and the test answers the pipeline's calls."""

    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.messages, self.responses = queue.Queue(), queue.Queue()
        self.reading = threading.Event()
        self.reading.set()
        self.sends_empty_responses = False
        self.unary_puts = []
        self.gateway = FakeGateway(
            self, Heartbeat=send_heartbeats, Pipeline=self.serve_pipeline, Put=self.serve_put,
            Get=responding(pb.GetResponse(value=b"unary", version={"index": 1})),
            GetTime=responding(pb.GetTimeResponse(time_ms=1, idempotency_ttl_ms=10**6)))
        self.kv = await self.enterAsyncContext(aio.Client(self.gateway.address))
        self.addCleanup(self.reading.set)

    def serve_put(self, context, requests):
        self.unary_puts.append(next(requests))
        yield pb.PutResponse(version={"index": 1})

    def serve_pipeline(self, context, requests):
        def receive():
            with contextlib.suppress(grpc.RpcError):
                while self.reading.wait() and (message := next(requests, None)):
                    self.messages.put(list(message.calls))

        threading.Thread(target=receive, daemon=True).start()
        yield pb.PipelineResponse()
        while context.is_active():
            if self.sends_empty_responses:
                yield pb.PipelineResponse()
            with contextlib.suppress(queue.Empty):
                response = self.responses.get(timeout=0.05)
                if isinstance(response, tuple):
                    context.abort(*response)
                yield response

    async def confirm(self):
        """Sends a unary write, and waits until the pipeline has been confirmed."""
        # A small write would use the pipeline if the confirmation arrived during GetTime.
        await self.kv.put("a", bytes(16 << 10))
        await asyncio.to_thread(harness.wait_for, lambda: has_pipeline(self.kv), "the pipeline")

    async def next_message(self):
        return await asyncio.to_thread(self.messages.get, timeout=harness.TIMEOUT_S)

    def echo_keys(self, calls):
        self.responses.put(pb.PipelineResponse(results=[
            {"id": call.id, "get": {"value": call.get.key, "version": {"index": 2}}}
            for call in calls]))

    async def test_concurrent_calls_share_messages_and_receive_their_own_results(self):
        await self.confirm()
        keys = [b"%d" % i for i in range(1500)]
        entries = asyncio.gather(*map(self.kv.get, keys))
        first, second = await self.next_message(), await self.next_message()
        self.assertEqual((len(first), len(second)), (1000, 500))
        self.assertTrue(0 < first[0].timeout_ms <= 5000)
        self.assertEqual((await self.kv.put("large", bytes(16 << 10))).index, 1)
        self.echo_keys(reversed(first + second))
        self.assertEqual([entry.value for entry in await entries], keys)

    async def test_threads_use_the_pipeline_only_for_concurrent_calls(self):
        with concurrent.futures.ThreadPoolExecutor() as pool, Client(self.gateway.address) as kv:
            harness.wait_for(lambda: kv.get("a") and has_pipeline(kv._inner), "the pipeline")
            self.assertEqual(kv.get("a").value, b"unary")
            count = kv._inner._transport.runtime.min_pipelined_calls - 1
            for _ in range(count):
                pool.submit(kv.count)
            harness.wait_for(lambda: self.gateway.calls.count("Scan") >= count, "the other calls")
            entry = pool.submit(kv.get, "b")
            self.echo_keys(await self.next_message())
            self.assertEqual(entry.result().value, b"b")

    async def test_the_status_of_a_stream_does_not_reject_its_writes(self):
        for status in ((grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED: injected"),
                       (grpc.StatusCode.UNAUTHENTICATED, "injected")):
            self.kv = await self.enterAsyncContext(aio.Client(self.gateway.address))
            await self.confirm()
            with self.assertNoLogs("norikv_client"), mock.patch.object(
                    _retry_window.RetryWindow, "open", autospec=True,
                    side_effect=_retry_window.RetryWindow.open) as choose_window:
                write = asyncio.create_task(self.kv.put("a", "1"))
                call, = await self.next_message()
                self.gateway.methods["Pipeline"] = None
                self.responses.put(status)
                await write
            self.assertEqual((self.unary_puts[-1], choose_window.call_count), (call.put, 1))
            self.gateway.methods["Pipeline"] = self.serve_pipeline

    async def test_calls_time_out_and_are_not_sent_while_the_stream_is_blocked(self):
        self.reading.clear()
        # The client would replace a silent stream.
        self.sends_empty_responses = True
        await self.confirm()
        kv, count = self.kv.with_timeout(0.5), 2000
        errors = await asyncio.gather(*(kv.put("a", bytes(15_000)) for _ in range(count)),
                                      return_exceptions=True)
        self.assertEqual(set(map(type, errors)), {UnavailableError})
        self.reading.set()
        last = asyncio.create_task(self.kv.get("last"))
        while not (calls := await self.next_message())[-1].HasField("get"):
            count -= sum(not call.cancel for call in calls)
        self.assertGreater(count, 0)
        last.cancel()

    async def test_a_silent_pipeline_is_replaced_although_heartbeats_arrive(self):
        await self.confirm()
        self.gateway.methods["Pipeline"] = None
        with self.assertNoLogs("norikv_client"):
            entry = await self.kv.with_timeout(harness.TIMEOUT_S, 0.5).get("a")
        self.assertEqual(entry.value, b"unary")

    async def test_calls_are_unary_until_a_pipeline_is_accepted(self):
        def reject(context, requests):
            rejected.set()
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED: injected")

        rejected = threading.Event()
        self.gateway.methods["Pipeline"] = reject
        self.assertEqual((await self.kv.get("a")).value, b"unary")
        self.assertTrue(await asyncio.to_thread(rejected.wait, harness.TIMEOUT_S))
        self.gateway.methods["Pipeline"] = self.serve_pipeline
        message = asyncio.create_task(self.next_message())
        message.add_done_callback(lambda done: self.echo_keys(done.result()))
        async with asyncio.timeout(harness.TIMEOUT_S):
            while (await self.kv.get("a")).value == b"unary":
                await asyncio.sleep(0.05)


class GatewayFaults(unittest.IsolatedAsyncioTestCase):
    synced = pb.MultiWatchResponse(watch_id=1, response={"synced": True, "resume_token": b"token"})

    def setUp(self):
        self.choose_endpoint = self.enterContext(mock.patch("secrets.randbelow", return_value=0))

    def synchronize(self, context, requests):
        next(requests)
        yield self.synced

    def test_a_client_starts_at_a_random_endpoint_and_continues_in_order(self):
        gateways = [FakeGateway(self, Get=get) for get in (
            responding(pb.GetResponse()), None, failing(grpc.StatusCode.UNAVAILABLE))]
        self.choose_endpoint.return_value = 2
        with Client(gateway.address for gateway in gateways) as kv:
            kv.get("a")
        self.choose_endpoint.assert_called_once_with(3)
        self.assertEqual([gateway.calls.count("Get") for gateway in gateways], [1, 0, 1])

    def test_a_lost_snapshot_is_not_retried(self):
        gateway = FakeGateway(self, Scan=failing(grpc.StatusCode.OUT_OF_RANGE, "SNAPSHOT_LOST: a"))
        with Client(gateway.address) as kv:
            self.assertRaises(SnapshotLostError, list, kv.scan("{a}"))
        self.assertEqual(gateway.calls.count("Scan"), 1)

    async def test_a_scan_reports_whether_it_is_a_snapshot(self):
        for expected in (True, False):
            page = pb.ScanResponse(items=[{"key": b"{a}"}] * 2, is_snapshot=expected)
            address = FakeGateway(self, Scan=responding(page)).address
            with Client(address) as kv, contextlib.closing(kv.scan("{a}")) as scan:
                self.assertFalse(scan.is_snapshot)
                self.assertEqual((next(scan).key, scan.is_snapshot), (b"{a}", expected))
            async with aio.Client(address) as kv, contextlib.aclosing(kv.scan("{a}")) as scan:
                self.assertEqual((len([_ async for _ in scan]), scan.is_snapshot), (2, expected))

    def test_a_guarded_transaction_that_exceeds_a_limit_does_not_lose_the_lock(self):
        too_large = {"code": grpc.StatusCode.INVALID_ARGUMENT.value[0]}
        gateway = FakeGateway(
            self, Heartbeat=send_heartbeats, GetTime=failing(grpc.StatusCode.UNIMPLEMENTED),
            Put=responding(pb.PutResponse(version={"index": 1})),
            Delete=responding(pb.DeleteResponse()),
            Txn=responding(pb.TxnResponse(results=[too_large] * 2)))
        with Client(gateway.address) as kv, kv.lock("a", ttl=3600, wait=0) as lock:
            self.assertRaisesRegex(Error, "^INVALID_ARGUMENT", lock.txn, [Put("b", "")])
            self.assertTrue(lock.held)

    def test_a_lost_lock_reports_why_its_renewal_was_rejected(self):
        unimplemented = failing(grpc.StatusCode.UNIMPLEMENTED)
        gateway = FakeGateway(self, Heartbeat=send_heartbeats, GetTime=unimplemented,
                              Put=responding(pb.PutResponse(version={"index": 1})),
                              Touch=unimplemented)
        suspended_s, now = 0, _clock.now
        self.enterContext(mock.patch.object(_clock, "now", lambda: now() + suspended_s))
        with Client(gateway.address) as kv, \
                self.assertRaisesRegex(LockLostError, "UNIMPLEMENTED: injected"), \
                kv.lock("a", ttl=3600, wait=0) as lock:
            suspended_s = 1800
            harness.wait_for(lambda: lock._inner._rejection, "a renewal to fail")
            suspended_s = 3600

    def test_an_oversized_key_is_not_sent_on_the_shared_stream(self):
        gateway = FakeGateway(self, Heartbeat=send_heartbeats)
        with Client(gateway.address) as kv:
            self.assertRaisesRegex(Error, "^INVALID_ARGUMENT", kv.watch, bytes(3 << 20))
            self.assertRaisesRegex(Error, "^INVALID_ARGUMENT", kv.lock(bytes(3 << 20)).__enter__)
        self.assertNotIn("MultiWatch", gateway.calls)

    def test_one_watch_requests_heartbeats_and_detects_a_silent_stream(self):
        def serve(context, requests):
            streams.append(intervals := [])
            for request in requests:
                intervals.append(request.create.heartbeat_interval_ms)
                yield pb.MultiWatchResponse(watch_id=request.watch_id,
                                            response=self.synced.response)

        streams = []
        gateway = FakeGateway(self, Heartbeat=send_heartbeats, MultiWatch=serve)
        with concurrent.futures.ThreadPoolExecutor() as pool, Client(gateway.address) as kv:
            watches = [kv.watch("a") for _ in range(3)]
            pool.submit(list, watches[2])
            harness.wait_for(lambda: len(streams) > 1 and streams[1], "a new stream")
        self.assertEqual(streams[:2], [[500, 0, 0], [500]])

    def test_buffered_events_do_not_hide_a_silent_gateway(self):
        event = pb.MultiWatchResponse(watch_id=1, response={"events": [pb.Event()]})
        silent = FakeGateway(self, MultiWatch=lambda *call: itertools.chain(self.synchronize(*call),
                                                                            [event] * 300))
        healthy = FakeGateway(self, Get=responding(pb.GetResponse()))
        with concurrent.futures.ThreadPoolExecutor() as pool, \
                Client([silent.address, healthy.address]) as kv, kv.watch("a") as watch:
            call = pool.submit(kv.get, "a")
            while not concurrent.futures.wait([call], 0.2).done:
                next(watch)
            self.assertIsNone(call.result())

    async def test_overlapping_patient_calls_leave_a_silent_gateway(self):
        async with aio.Client(FakeGateway(self).address) as kv:
            connection = kv._transport.connection()
            retry = _retry.Retry(60, 1)
            retry.silences = 1
            while not connection.failed:
                self.assertGreater(retry.remaining(), 30, "no failover")
                with contextlib.suppress(TimeoutError, UnavailableError):
                    async with asyncio.timeout(0.01):
                        await connection.call("Get", b"", pb.GetResponse, retry)

    def test_a_stream_that_fails_after_each_token_backs_off(self):
        def fail(context, requests):
            opened_at.append(time.monotonic())
            yield from self.synchronize(context, requests)
            context.abort(grpc.StatusCode.PERMISSION_DENIED if len(opened_at) == 8
                          else grpc.StatusCode.UNAVAILABLE, "injected")

        opened_at = []
        with Client(FakeGateway(self, MultiWatch=fail).address) as kv:
            self.assertRaisesRegex(Error, "PERMISSION_DENIED", list, kv.watch("a"))
        self.assertGreater(opened_at[-1] - opened_at[-2], 0.45)

    def test_an_internal_error_causes_no_failover(self):
        def get(context, requests):
            if errors:
                context.abort(grpc.StatusCode.INTERNAL, errors.pop())
            yield pb.GetResponse()

        errors = ["internal error, id 1"]
        other = FakeGateway(self, Get=failing(grpc.StatusCode.ABORTED, "failover"))
        with Client([FakeGateway(self, Get=get).address, other.address]) as kv:
            self.assertIsNone(kv.get("a"))

    def test_unusable_tls_files_are_retried(self):
        path = harness.make_directory("rotation") / "ca.pem"
        shutil.copy(Keys().ca, path)
        with Client(FakeGateway(self).address, tls=TLS(path), timeout=0.3) as kv:
            for damage in (lambda: path.write_bytes(path.read_bytes()[:100]), path.unlink):
                damage()
                with self.assertRaisesRegex(Error, "failed to read a TLS file") as caught:
                    kv.get("a")
                self.assertIs(type(caught.exception), UnavailableError)


if __name__ == "__main__":
    harness.main()
