"""Tests the Python clients under forks, interpreter exits, task cancellation, suspends and gateway
faults that a real cluster cannot produce on demand."""

import asyncio
import concurrent.futures
import contextlib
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
from norikv_client import UnavailableError, _retry, kv_pb2 as pb  # noqa: E402

# Each program runs in a new interpreter, because other users of gRPC would affect its forks.
PRELUDE = """
import asyncio, logging, multiprocessing, os, signal, socket, sys, threading, time
from norikv_client import Client, Error, aio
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
        result = subprocess.run(
            [sys.executable, "-Bc", PRELUDE + textwrap.dedent(text), self.node.rpc_address],
            cwd=PACKAGE, capture_output=True, text=True, timeout=harness.TIMEOUT_S, check=False)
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
            threads = [threading.Thread(target=target, daemon=True) for target in (count, follow)]
            for thread in threads:
                thread.start()
            for _ in range(10):
                kv.get("forks")
                in_child(child)
            stopped.set()
            for thread in threads:
                thread.join()
            assert seen == list(range(1, 21)), seen
            assert counts == list(range(1, len(counts) + 1)), counts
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

    def test_a_child_fails_at_once_if_it_would_share_an_epoll_instance(self):
        self.run_program("""
            os.environ["GRPC_POLL_STRATEGY"] = "epoll1"
            kv.get("a")
            in_child(lambda: expect_fork_error(lambda: kv.get("a")))
            kv.get("a")
        """)

    def test_an_interrupted_watch_continues_without_a_failover(self):
        self.run_program("""
            logging.basicConfig(level=logging.INFO)
            signal.signal(signal.SIGALRM, signal.default_int_handler)
            watch = kv.watch("interrupted", initial_state=False)
            for value in (b"1", b"2", b"3"):
                try:
                    signal.setitimer(signal.ITIMER_REAL, 0.1)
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


class Suspend(harness.NodeTest):
    """A suspend advances the client's clock, but not the timers on which its threads sleep."""

    flags = ("--total-shards", "1")

    def setUp(self):
        self.suspended_s, now = 0, _clock.now
        self.enterContext(mock.patch.object(_clock, "now", lambda: now() + self.suspended_s))
        self.kv = self.enterContext(Client(self.node.rpc_address))

    def test_a_lock_is_lost_as_soon_as_it_is_checked_and_stays_lost(self):
        with self.assertRaises(LockLostError), self.kv.lock("long", ttl=3600) as lock:
            version = self.kv.get("long").version
            self.suspended_s = 3300
            self.assertFalse(lock.held)
            self.suspended_s = 0
            self.assertTrue(lock.wait_lost())
            self.assertRaises(LockLostError, lock.txn, [])
        self.assertEqual(self.kv.get("long").version, version)

    def test_keys_are_renewed_after_a_shorter_suspend(self):
        with self.kv.lock("{s}lock", ttl=3600) as lock, self.kv.keep_alive("{s}key", "", ttl=3600):
            before = self.kv.snapshot("{s}lock", "{s}key")
            self.suspended_s = 1800
            harness.wait_for(lambda: all(self.kv.get(old.key).version > old.version
                                         for old in before), "the renewals")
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


class FakeGateway(grpc.GenericRpcHandler):
    """Serves each method with a generator of responses, and never responds to other methods."""

    def __init__(self, case, **methods):
        self._methods = methods
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(16), [self])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        case.addCleanup(lambda: server.stop(0).wait())

    def service(self, handler_call_details):
        method = self._methods.get(handler_call_details.method.split("/")[-1], lambda _: [])

        def respond(_, context):
            ended = threading.Event()
            if context.add_callback(ended.set):
                yield from (response.SerializeToString() for response in method(context))
                if not handler_call_details.method.endswith("/Get") or "Get" not in self._methods:
                    ended.wait()
        return grpc.unary_stream_rpc_method_handler(respond)


class GatewayFaults(unittest.IsolatedAsyncioTestCase):
    synced = pb.WatchResponse(synced=True, resume_token=b"token")

    def test_buffered_events_do_not_hide_a_silent_gateway(self):
        backlog = [self.synced] + [pb.WatchResponse(events=[pb.Event()])] * 300
        silent = FakeGateway(self, Watch=lambda _: backlog)
        healthy = FakeGateway(self, Get=lambda _: [pb.GetResponse()])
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
                        await connection.call("Get", b"", retry)

    def test_a_stream_that_fails_after_each_token_backs_off(self):
        def fail(context):
            opened_at.append(time.monotonic())
            yield self.synced
            context.abort(grpc.StatusCode.PERMISSION_DENIED if len(opened_at) == 8
                          else grpc.StatusCode.UNAVAILABLE, "injected")

        opened_at = []
        with Client(FakeGateway(self, Watch=fail).address) as kv:
            self.assertRaisesRegex(Error, "PERMISSION_DENIED", list, kv.watch("a"))
        self.assertGreater(opened_at[-1] - opened_at[-2], 0.45)

    def test_an_internal_error_causes_no_failover(self):
        def get(context):
            if errors:
                context.abort(grpc.StatusCode.INTERNAL, errors.pop())
            yield pb.GetResponse()

        errors = ["internal error, id 1"]
        other = FakeGateway(self, Get=lambda call: call.abort(grpc.StatusCode.ABORTED, "failover"))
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
