"""Tests how norikvctl verifies a server, retries a request and fails over to another node."""

import concurrent.futures
import json
import re
import shutil
import socket
import subprocess
import threading
import unittest

import grpc

from support import clients, harness, namespaces
from support.keys import Keys
from support.norikvctl import (LONG_TIMEOUT, SHARDS, CliTest, ctl, ctl_bytes, ctl_json,
                               wait_until_healthy)


class Failover(CliTest):
    def test_commands_work_while_the_first_node_is_down_or_hung(self):
        nodes = self.start_cluster()
        addresses = harness.addresses_of(nodes)
        wait_until_healthy(addresses)
        with nodes[0].paused("gateway"):
            self.assertEqual(ctl(addresses, "put", "--if-version", "none", "a", "1"),
                             (0, "OK\n", ""))
        nodes[0].kill()
        self.assertEqual(ctl(addresses, "put", "b", "2"), (0, "OK\n", ""))
        self.assertEqual(ctl("", "get", "a", "--addr", addresses), (0, "1", ""))
        self.assertEqual(ctl(addresses, "operations")[0], 0)

        def states():
            return [line.split()[2] for line in ctl(addresses, "nodes")[1].splitlines()]
        harness.wait_for(lambda: states() == ["STATE", "down", "up", "up"], "n0 to be down")
        harness.wait_for(lambda: re.findall(r"(?m)^node    (\S+)  \S+  (\w+)",
                                            ctl(addresses, "status")[1]) ==
                         [("n0", "down"), ("n1", "up"), ("n2", "up")], "status to show the states")
        self.assertEqual(ctl_json(addresses, "nodes")["nodes"][0]["state"], "down")

    def start_failing_gateway(self, code):
        """Starts a gRPC server that fails the first call with `code` and denies all further calls.
        Returns a list that contains its address twice, and the list of received requests."""
        requests = []
        time_response = clients.stub_module("norikv.v1.kv_pb2").GetTimeResponse(
            time_ms=1, idempotency_ttl_ms=60_000).SerializeToString()

        def fail(request, context):
            requests.append(request)
            context.abort(code if len(requests) == 1 else grpc.StatusCode.PERMISSION_DENIED, "no")

        class Handler(grpc.GenericRpcHandler):
            def service(self, handler_call_details):
                if handler_call_details.method.endswith("/GetTime"):
                    return grpc.unary_unary_rpc_method_handler(lambda *_: time_response)
                if handler_call_details.method.endswith("/Heartbeat"):
                    return None
                return grpc.unary_unary_rpc_method_handler(fail)
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(1), handlers=[Handler()])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        self.addCleanup(server.stop, None)
        return f"{address},{address}", requests

    def test_unknown_outcome_is_reported_and_only_idempotent_requests_are_resent(self):
        for code, put_attempts in ((grpc.StatusCode.UNAVAILABLE, 2), (grpc.StatusCode.CANCELLED, 2),
                                   (grpc.StatusCode.INTERNAL, 2)):
            with self.subTest(code):
                addresses, requests = self.start_failing_gateway(code)
                self.assertIn("the write may still have been applied",
                              ctl(addresses, "put", "a", "b")[2])
                # Identical requests have the same idempotency key.
                self.assertEqual(requests, requests[:1] * put_attempts)

                addresses, requests = self.start_failing_gateway(code)
                self.assertIn("the request may still have been executed",
                              ctl(addresses, "user", "remove", "app")[2])
                self.assertEqual(len(requests), 1)

    def start_fake_gateway(self, **methods):
        """Starts a gRPC server with the given handlers of norikv.v1.Kv, and returns its address."""
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(4),
                             [grpc.method_handlers_generic_handler("norikv.v1.Kv", methods)])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        self.addCleanup(server.stop, None)
        return address

    def test_only_a_silent_node_is_abandoned(self):
        kv = clients.stub_module("norikv.v1.kv_pb2")
        finished = threading.Event()
        self.addCleanup(finished.set)

        def gateway(value, heartbeat_count, overloads=0):
            """Responds to a get after `heartbeat_count` heartbeats. With None, it goes silent."""
            ready, rejections = threading.Event(), iter(range(overloads))

            def heartbeat(*_):
                yield b""
                for _ in range(heartbeat_count or 0):
                    finished.wait(0.1)
                    yield b""
                if heartbeat_count is not None:
                    ready.set()
                finished.wait()

            def get(_, context):
                context.add_callback(ready.set)
                ready.wait()
                if next(rejections, None) is not None:
                    context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED")
                return kv.GetResponse(value=value, version={"index": 1}).SerializeToString()
            return self.start_fake_gateway(
                Get=grpc.unary_unary_rpc_method_handler(get),
                Heartbeat=grpc.unary_stream_rpc_method_handler(heartbeat))
        for first, expected in ((gateway(b"silent", None), "second"),
                                (gateway(b"slow", 30), "slow"),
                                (gateway(b"overloaded", 0, overloads=3), "overloaded")):
            self.assertEqual(ctl(f"{first},{gateway(b'second', 0)}", "get", "a", "--timeout", "1h"),
                             (0, expected, ""))

    def test_a_watch_resumes_after_silence_without_repeating_events(self):
        kv = clients.stub_module("norikv.v1.kv_pb2")
        finished = threading.Event()
        self.addCleanup(finished.set)

        def response(*indexes, **fields):
            events = [{"kv": {"key": b"a", "value": b"%d" % index, "version": {"index": index}}}
                      for index in indexes]
            return kv.WatchResponse(events=events, **fields).SerializeToString()

        def watch(request, context):
            if kv.WatchRequest.FromString(request).resume_token == b"":
                yield from (response(synced=True, resume_token=b"0"), response(1, 2))
                finished.wait()
            yield from (response(1, resume_token=b"1"), response(2, 3, synced=True))
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "no")
        address = self.start_fake_gateway(Watch=grpc.unary_stream_rpc_method_handler(watch))
        self.assertEqual(ctl(address, "watch", "a")[:2], (2, "SYNCED\nPUT a 1\nPUT a 2\nPUT a 3\n"))

    def test_error_lists_every_address(self):
        first, second = self.unused_address(), self.unused_address(listen=True)
        code, _, error = ctl(f"{first},{second}", "put", "a", "b", "--timeout", "3s")
        self.assertEqual(code, 2)
        self.assertRegex(error, rf"\Anorikvctl put: .*{first}.*; no response from {second} .*\n\Z")


class Retries(unittest.TestCase):
    @staticmethod
    def run_until_an_attempt_fails(address, *words):
        """Runs norikvctl with increasing timeouts until it reports the result of a full attempt.

        norikvctl retries until the timeout and then reports the last error. On a busy machine, a
        short timeout can expire during an attempt, which leaves the outcome unknown."""
        for timeout in ("100ms", "1s", "10s", "60s"):
            result = ctl_bytes(address, *words, "--timeout", timeout)
            if "no response from" not in result[2] and "been applied" not in result[2]:
                break
        return result

    def test_connection_refused(self):
        # The socket is bound but not listening, so connections are refused.
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{unused.getsockname()[1]}"
            for command in (("get", "a"), ("put", "a", "b"), ("delete", "a"), ("status",)):
                code, out, error = self.run_until_an_attempt_fails(address, *command)
                self.assertEqual((code, out), (2, b""))
                self.assertEqual(error, f"norikvctl {command[0]}: cannot connect to {address}: "
                                        "Connection refused (use --addr to select another node)")

    def test_unresponsive_node_times_out(self):
        with socket.socket() as silent:
            silent.bind(("127.0.0.1", 0))
            silent.listen()
            address = f"127.0.0.1:{silent.getsockname()[1]}"
            code, _, error = ctl_bytes(address, "put", "a", "b", "--timeout", "200ms")
            self.assertEqual(code, 2)
            self.assertIn(f"no response from {address} within 200 ms", error)

    def test_puts_are_applied_once_across_gateway_crashes(self):
        """Each put is create-only, so it would be rejected if it were applied a second time."""
        node = harness.Node(harness.make_directory("killed"), keep_ports=True).start()
        address = node.rpc_address
        stop = threading.Event()
        codes = []

        def write():
            while not stop.is_set():
                codes.append(ctl_bytes(address, "put", "--if-version", "none",
                                       f"k{len(codes)}", "x", *LONG_TIMEOUT))
        writer = threading.Thread(target=write)
        writer.start()
        for _ in range(5):
            done = len(codes)
            node.kill_role("gateway")
            harness.wait_for(lambda done=done: len(codes) > done + 3, "puts to resume")
        stop.set()
        writer.join()
        self.assertEqual({code for code in codes}, {(0, b"OK\n", "")})
        self.assertEqual(node.stop(), 0)


class Credentials(unittest.TestCase):
    def test_ca_file_replaces_the_system_cas_for_http(self):
        keys, other = Keys(), Keys()
        node = harness.Node(harness.make_directory("system-cas"), *SHARDS, *keys.secure_flags)
        impostor = harness.Node(harness.make_directory("impostor"), *SHARDS, *other.secure_flags)
        for process in (node, impostor):
            self.addCleanup(process.kill)
            process.start()
        system_cas = harness.make_directory("certs")
        shutil.copy(other.ca, system_cas)
        subprocess.run(["openssl", "rehash", system_cas], check=True)

        def health_from(process):
            output = subprocess.run(
                [*namespaces.bind_mount(system_cas, "/etc/ssl/certs"), harness.CTL,
                 *LONG_TIMEOUT, "status", "--json", "--addr", node.rpc_address,
                 "--http", process.http_address(),
                 "--ca-file", keys.ca, "--token-file", keys.root_file],
                stdout=subprocess.PIPE, check=False, timeout=harness.TIMEOUT_S).stdout
            return json.loads(output)["health"]
        self.assertNotEqual(health_from(node), "unknown")
        self.assertEqual(health_from(impostor), "unknown")


if __name__ == "__main__":
    namespaces.main()
