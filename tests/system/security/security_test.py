"""Tests a secured cluster against peers without the cluster secret, replayed traffic, floods and
clients that exceed resource limits. Also tests secret rotation under load."""

import collections
import concurrent.futures
import contextlib
import itertools
import os
import random
import re
import resource
import socket
import ssl
import struct
import threading
import time
import unittest

from support import harness
from support import http2 as h2
from support.bus import PLAINTEXT_GREETING
from support.cluster import Cluster
from support.keys import Keys, audit, bus_port, rejections
from support.leader_aware import LeaderAwareClient

# The number of frames, packets or requests that are sent to each port.
FLOOD = 1_000_000 if harness.LONG else 3000
SHARDS = 4
BUS_ROLES = ("shardhost", "gossip", "admin")
# The attacker has its own address, because clients without credentials are distinguished by host.
UNTRUSTED_ADDRESS = "127.0.0.9"
PROBATION_FULL = "the budget is exhausted, and the client has not authenticated"
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.check_hostname, TLS.verify_mode = False, ssl.CERT_NONE
TLS.set_alpn_protocols(["h2"])


def port_of(address):
    return int(address.rsplit(":", 1)[1])


def connect(port, tls=False, small_buffer=False):
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.settimeout(harness.TIMEOUT_S)
    # A small receive buffer makes the server's writes block early.
    if small_buffer:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 200)
    sock.bind((UNTRUSTED_ADDRESS, 0))
    sock.connect(("127.0.0.1", port))
    return TLS.wrap_socket(sock) if tls else sock


def is_closed_by_server(sock, data=b""):
    """Sends `data` and reads until the server closes the connection."""
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        sock.sendall(data)
        while sock.recv(1 << 16):
            pass
    return True


def mutated(rng, data):
    data = bytearray(data)
    for _ in range(rng.randrange(1, 5)):
        at = rng.randrange(len(data) + 1)
        data[at:at + rng.choice((0, 1, 1, 4))] = rng.randbytes(rng.choice((0, 1, 1, 4)))
    return bytes(data)


def memory_mib(node):
    """Returns the peak resident memory of each role in MiB."""
    peaks = {}
    for role in harness.ROLES:
        with open(f"/proc/{node.pid(role)}/status", encoding="utf-8") as status:
            peaks[role] = int(re.search(r"VmHWM:\s+(\d+)", status.read())[1]) >> 10
    return peaks


@contextlib.contextmanager
def recording(ports):
    """Captures traffic to `ports`. Yields a map from (protocol, source port, port) to payloads."""
    packets = collections.defaultdict(list)
    try:
        tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x0800))
    except PermissionError as error:
        raise unittest.SkipTest("capturing packets requires root") from error
    tap.bind(("lo", 0x0800))
    tap.settimeout(0.05)
    stopping = threading.Event()

    def record():
        while not stopping.is_set():
            with contextlib.suppress(TimeoutError):
                packet = tap.recv(1 << 17)
                source, port = struct.unpack(">HH", packet[20:24])
                payload = packet[28:] if packet[9] == socket.IPPROTO_UDP else \
                    packet[20 + (packet[32] >> 4) * 4:]
                if port in ports and payload:
                    packets[packet[9], source, port].append(payload)
    thread = threading.Thread(target=record)
    thread.start()
    try:
        yield packets
    finally:
        stopping.set()
        thread.join()
        tap.close()


class SecuredClusterTest(unittest.TestCase):
    def start(self, count, *flags):
        self.keys = Keys()
        self.nodes = Cluster(self, *flags, size=count, shards=SHARDS,
                             credentials=self.keys).start().nodes
        self.node = self.nodes[0]

    @contextlib.contextmanager
    def client_load(self):
        """Runs a client that retries with idempotency keys, and checks that no call fails."""
        client = LeaderAwareClient([node.endpoint for node in self.nodes], SHARDS,
                                   self.keys.root_channel)
        stopping = threading.Event()

        def write():
            while not stopping.wait(0.01):
                client.put(b"key%d" % random.randrange(20), b"v", os.urandom(8).hex())
        threads = [threading.Thread(target=write) for _ in range(2)]
        for thread in threads:
            thread.start()
        try:
            yield
            calls = client.counts["calls"]
            harness.wait_for(lambda: client.counts["calls"] > calls + 4, "more calls")
        finally:
            stopping.set()
            for thread in threads:
                thread.join()
            client.close()
        print(f"background load: {client.counts['calls']} calls, {client.counts['failed']} failed")
        self.assertEqual(client.counts["failed"], 0, client.counts)

    def expect_no_frames_processed(self):
        """Checks that no unauthenticated frame or packet has reached a role's message handlers."""
        page = self.node.http("gateway", "GET", "/metrics").body.decode()
        self.assertEqual(set(re.findall(
            r'(?m)^norikv_frames_dropped_total{reason="invalid\S* (\d+)', page)), {"0"})
        self.assertIn(f"\nswim_cluster_size {len(self.nodes)}\n", page)

    def expect_cannot_join(self, *flags):
        """Starts a node with the given flags and checks that it cannot join the cluster."""
        before = rejections(self.node, "gossip", "gossip")
        outsider = harness.Node(harness.make_directory("outsider"), "--total-shards", str(SHARDS),
                                "--seed-nodes", f"127.0.0.1:{self.node.rpc_port}", *flags)
        outsider.node_id = "outsider"
        self.addCleanup(outsider.kill)
        outsider.start(wait=False)
        harness.wait_for(lambda: rejections(self.node, "gossip", "gossip") > before + 1,
                         "the node to be rejected")
        self.assertFalse(outsider.is_ready("shardhost"))
        outsider.kill()
        self.expect_no_frames_processed()


class PeerAuthentication(SecuredClusterTest):
    def test_secret_rotation_under_load(self):
        self.start(3)
        old_keys = Keys()
        old, new = (keys.secret_file.read_text("utf-8") for keys in (self.keys, old_keys))
        old_keys.secret_file.write_text(old, "utf-8")
        with self.client_load():
            for lines in (old + new, new + old, new):
                self.keys.secret_file.write_text(lines, "utf-8")
                for node in self.nodes:
                    self.assertEqual(node.stop(), 0)
                    node.start()
        self.expect_cannot_join(*old_keys.secret)
        self.expect_cannot_join()
        old_keys.ca = self.keys.ca
        self.assertIn("secret does not match", old_keys.ctl(self.node, "user", "list").stderr)
        self.keys.user(self.node, "list")

    def record(self):
        """Captures datagrams sent to the first node, and the start of a shardhost connection."""
        bus = bus_port(self.node, "shardhost")
        with recording({bus, self.node.rpc_port}) as packets:
            def found(protocol):
                return [list(parts) for key, parts in packets.copy().items() if key[0] == protocol]

            def connections():
                return [b"".join(parts) for parts in found(socket.IPPROTO_TCP)
                        if parts[0][:1] == b"\xff" and b"MESSAGE" in b"".join(parts)]
            self.nodes[1].kill_role("gateway")
            harness.wait_for(lambda: connections() and sum(map(len, found(socket.IPPROTO_UDP))) > 9,
                             "enough captured packets")
        self.nodes[1].wait_ready()
        return [*itertools.chain(*found(socket.IPPROTO_UDP))], connections()[0]

    def test_replays_and_floods_have_no_effect(self):
        self.start(3)
        datagrams, connection = self.record()
        self.assertNotIn(b"n1\0", b"".join(datagrams))
        rng = random.Random(FLOOD)
        with self.client_load(), socket.socket(type=socket.SOCK_DGRAM) as udp:
            for datagram in datagrams:
                udp.sendto(datagram, ("127.0.0.1", self.node.rpc_port))
            harness.wait_for(lambda: rejections(self.node, "gossip",
                                                "gossip") >= len(datagrams) - 2,
                             # A replayed hello receives a reply and is not counted as a rejection.
                             "the recorded datagrams to be rejected")
            self.assertIn("replayed packet", [line["reason"] for line in audit(self.node)])
            self.flood_gossip(rng, udp, datagrams)
            for role in BUS_ROLES:
                self.flood_bus(rng, role, connection)
            token = self.keys.user(self.node, "add", "guest", "--read", "g", "--write", "g")
            self.flood_grpc(rng, token.encode())
            self.flood_http(rng, token.encode())
        self.expect_no_frames_processed()
        print(f"peak memory in MiB: {memory_mib(self.node)}; {len(self.node.log())} log lines")
        if not harness.SANITIZED:
            self.assertLess(max(memory_mib(self.node).values()), 256)
        self.assertEqual(self.node.stop(), 0)

    def flood_gossip(self, rng, udp, datagrams):
        before = rejections(self.node, "gossip", "gossip")
        while (rejected := rejections(self.node, "gossip", "gossip") - before) < FLOOD:
            for _ in range(1000):
                udp.sendto(mutated(rng, rng.choice(datagrams)) if rng.random() < 0.7 else
                           rng.randbytes(rng.randrange(1500)),
                           ("127.0.0.1", self.node.rpc_port))
        print(f"gossip: {rejected} packets rejected")

    def flood_bus(self, rng, role, recorded):
        """Floods the role's bus port with ten random frames per connection."""
        port = bus_port(self.node, role)
        before = rejections(self.node, "bus", role)
        for prefix in (recorded, PLAINTEXT_GREETING + b"\0\1x", b"\1\0\2\0x" * 20):
            with connect(port) as sock:
                self.assertTrue(is_closed_by_server(sock, prefix))
        harness.wait_for(lambda: rejections(self.node, "bus", role) == before + 3,
                         "three rejections")
        for _ in range(FLOOD // 10):
            prefix = rng.choice((recorded[:64], recorded[:600], PLAINTEXT_GREETING, b"\1\0"))
            frames = b"".join(bytes([rng.choice((0, 1, 4)), size]) + rng.randbytes(size)
                              for size in rng.randbytes(10))
            with connect(port) as sock, contextlib.suppress(ConnectionError):
                sock.sendall(mutated(rng, prefix + frames))
                sock.recv(1)
        print(f"{role}: {rejections(self.node, 'bus', role) - before} connections rejected")

    def flood_grpc(self, rng, token):
        """Sends 99 well-framed calls on each connection, followed by one with mutated framing."""
        paths = (h2.PUT, "/norikv.v1.Kv/Get", "/norikv.v1.Kv/Delete", "/norikv.v1.Admin/AddUser",
                 "/norikv.v1.Admin/TransferShard", "/grpc.health.v1.Health/Check", "/none")
        for _ in range(FLOOD // 100):
            tokens = (token, token, rng.randbytes(rng.randrange(99)).hex().encode())
            calls = [h2.open_stream(stream, rng.choice(paths),
                                    authorization=b"Bearer " + rng.choice(tokens))
                     + h2.frame(h2.DATA, h2.END_STREAM, stream,
                                h2.message(mutated(rng, b"\x0a\x02gg\x12\x01v\x22\x01i")))
                     for stream in range(1, 200, 2)]
            with connect(self.node.rpc_port, tls=True) as sock, sock.makefile("rb") as responses:
                sock.sendall(h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0) + b"".join(calls[:-1]))
                completed = 0
                while completed < len(calls) - 1:
                    head = responses.read(9)
                    responses.read(int.from_bytes(head[:3], "big"))
                    completed += head[3] == h2.HEADERS and head[4] & h2.END_STREAM
                sock.sendall(mutated(rng, calls[-1]))

    def flood_http(self, rng, token):
        """Sends 99 well-framed requests on each connection, followed by one with mutated
        framing."""
        def text(model):
            return re.sub(rb"[^!-~]", b"%", mutated(rng, model))
        for _ in range(FLOOD // 100):
            requests = [b"%s /%s HTTP/1.1\r\nHost: x\r\nAuthorization: %s %s\r\n"
                        b"If-Match: %s\r\n\r\n"
                        % (rng.choice((b"GET", b"PUT", b"DELETE", b"POST")),
                           text(b"kv/g%41?ttl_ms=1"), rng.choice((b"Bearer", b"Basic")),
                           rng.choice((token, text(token))), text(b'"1.2"')) for _ in range(100)]
            with connect(port_of(self.node.http_address()), tls=True) as sock, \
                    sock.makefile("rb") as responses:
                sock.sendall(b"".join(requests[:-1]))
                for _ in requests[:-1]:
                    head = b"".join(iter(responses.readline, b"\r\n"))
                    responses.read(int(re.search(rb"Content-Length: (\d+)", head)[1]))
                sock.sendall(mutated(rng, requests[-1]))


class ResourceLimits(SecuredClusterTest):
    def setUp(self):
        # The gateway's budget is about 145 MiB.
        self.start(1, "--set", "memory.limit_bytes=768MiB")
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    def open(self, port, tls=False):
        return self.enterContext(connect(port, tls))

    def expect_audit_event(self, reason):
        harness.wait_for(lambda: [line for line in audit(self.node) if reason in line["reason"]
                                  and line["address"].startswith(UNTRUSTED_ADDRESS)], reason)

    def test_gateway_limits_frames_that_grpc_does_not(self):
        prefix = h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0)
        endless = h2.frame(h2.HEADERS, 0, 1, b"\0\1x\x7f\x81\xff\xff\x7f") \
            + h2.frame(h2.CONTINUATION, 0, 1, b"a") * 100000
        resets = h2.frame(h2.RST_STREAM, 0, 1, h2.CANCEL) * 200000
        plain = harness.Node(harness.make_directory("plain"), keep_ports=True).start()
        self.addCleanup(plain.kill)
        for self.node, tls in ((self.node, True), (plain, False)):
            for frames, reason in ((endless, "exceeds the size or frame limit"),
                                   (resets, "without request data"),
                                   (h2.open_stream(0x7FFFFFFE, h2.PUT), "an even stream ID")):
                self.assertTrue(is_closed_by_server(self.open(self.node.rpc_port, tls), prefix +
                                                    frames))
                self.expect_audit_event(reason)

    def test_bus_handshakes_are_limited_per_host(self):
        with self.client_load():
            first = self.open(bus_port(self.node, "shardhost"))
            for _ in range(40):
                self.open(first.getpeername()[1]).sendall(b"\xff")
            self.expect_audit_event("too many handshakes")
            self.node.kill_role("admin")
            # This succeeds only if the restarted admin process can connect to the shardhost.
            self.keys.user(self.node, "list")

    def connect_http2(self, small_buffer=False):
        """Returns a connection that has acknowledged the server's settings and stopped reading."""
        sock = self.enterContext(connect(self.node.rpc_port, True, small_buffer))
        sock.sendall(h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0, struct.pack(
            ">HI", h2.INITIAL_WINDOW_SIZE, 0)))
        sock.recv(1000)
        sock.sendall(h2.frame(h2.SETTINGS, h2.ACK, 0))
        return sock

    @staticmethod
    def send(sock, chunks):
        """Sends each (frames, DATA length) pair once the connection's flow control window
        allows."""
        window = 65535
        with sock.makefile("rb") as responses:
            for chunk, data_bytes in chunks:
                while window < data_bytes and (head := responses.read(9)):
                    body = responses.read(int.from_bytes(head[:3], "big"))
                    if head[3] == h2.WINDOW_UPDATE and head[5:] == bytes(4):
                        window += int.from_bytes(body, "big")
                sock.sendall(chunk)
                window -= data_bytes

    def expect_bounded(self, connection_count, chunks):
        before = rejections(self.node, "limit")
        with contextlib.ExitStack() as connections, self.client_load():
            for _ in range(connection_count):
                with contextlib.suppress(ConnectionError, ssl.SSLError):
                    self.send(connections.enter_context(self.connect_http2()), chunks)
            harness.wait_for(lambda: rejections(self.node, "limit") > before, "a rejection")
            self.expect_audit_event(PROBATION_FULL)
            with self.keys.channel(self.node.rpc_address) as channel:
                watch = channel.unary_stream(h2.HEALTH_WATCH)(b"", timeout=60)
                self.assertEqual(next(watch), b"\x08\1")
        print(f"peak memory of the gateway: {memory_mib(self.node)['gateway']} MiB")
        if not harness.SANITIZED:
            self.assertLess(memory_mib(self.node)["gateway"], 384)

    def test_incomplete_calls_use_bounded_memory(self):
        chunk = h2.message(b"x" * 16000, length=1 << 20)
        check = "/grpc.health.v1.Health/Check"
        self.expect_bounded(12, [(h2.open_stream(stream, check) +
                                  h2.frame(h2.DATA, 0, stream, chunk) * 4,
                                  4 * len(chunk)) for stream in range(1, 2000, 2)])
        headers_only = h2.for_streams(1000, lambda stream: h2.open_stream(stream, h2.WATCH))
        self.expect_bounded(60, [(headers_only, 0)])

    def test_unauthenticated_streams_are_limited(self):
        watches = h2.for_streams(1000,
                                 lambda stream: h2.call(stream, h2.HEALTH_WATCH, h2.message(b"")))
        self.expect_bounded(12, [(watches, 5000)])

    def test_resetting_calls_with_unread_responses_uses_bounded_memory(self):
        """While the responses are blocked, other connections must still be served."""
        sock = self.connect_http2(small_buffer=True)
        sock.sendall(h2.set_window(h2.WINDOW_BYTES_MAX))
        client_port = sock.getsockname()[1]
        streams = itertools.count(1, 2)
        # Reflection returns a large response. The rejected puts show how many calls the gateway
        # has processed.
        describe = (h2.REFLECTION, h2.message(b"\x22\x0fnorikv.v1.Admin"))
        calls = itertools.cycle((describe, describe, describe, (h2.PUT, h2.message(h2.VALID_PUT))))
        put_counts = itertools.count(100, 100)

        def server_sockets():
            return [each for each in h2.server_sockets(self.node.rpc_address)
                    if each.client_port == client_port]

        def call_and_reset():
            batch = [*itertools.islice(streams, 400)]
            expected = next(put_counts)
            sock.sendall(b"".join(h2.call(stream, *next(calls)) for stream in batch))
            # Send at most 8,000 resets per second, which is about half of FRAMES_WASTE_MAX.
            time.sleep(0.05)
            # A call that is reset before its response retains no memory.
            harness.wait_for(lambda: rejections(self.node, "authentication") >= expected
                             or not server_sockets(), "the gateway to respond to the calls")
            sock.sendall(b"".join(h2.frame(h2.RST_STREAM, 0, each, h2.CANCEL) for each in batch))
            # The resets of a long backlog could exceed that limit when they are read together.
            harness.wait_for(lambda: not any(each.unread_bytes for each in server_sockets()),
                             "the gateway to read the resets")
            # Read one TLS record, so that the stall timeout does not close the connection first.
            sock.recv(16384)

        def responds_to_ping(_):
            with connect(self.node.rpc_port, tls=True) as other:
                other.sendall(h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0)
                              + h2.frame(h2.PING, 0, 0, b"12345678"))
                return any(b"12345678" in data for data in iter(lambda: other.recv(999), b""))
        # These calls take about a third of the budget.
        for _ in range(6):
            call_and_reset()
        with concurrent.futures.ThreadPoolExecutor(40) as pool:
            self.assertTrue(all(pool.map(responds_to_ping, range(400))))
        with self.assertRaises((ConnectionError, ssl.SSLError)):
            for _ in range(150):
                call_and_reset()
        self.expect_audit_event(PROBATION_FULL)
        if not harness.SANITIZED:
            self.assertLess(memory_mib(self.node)["gateway"], 256)

    def test_partial_handshake_uses_no_cpu(self):
        def seconds():
            page = self.node.http("gateway", "GET", "/metrics").body.decode()
            return float(re.search(r'process_cpu_seconds_total{role="gateway"} (\S+)', page)[1])
        for port in (self.node.rpc_port, port_of(self.node.http_address())):
            self.open(port).sendall(b"\x16\3\1\2\0\1")
        before = seconds()
        time.sleep(3)
        self.assertLess(seconds() - before, 0.5)

    def test_limits_apply_before_settings_are_acknowledged(self):
        bomb = h2.headers(h2.PUT) + b"\x40\1x\1y" + b"\xbe" * 16000
        for count, make in ((100, lambda stream: h2.frame(h2.HEADERS, h2.END_HEADERS, stream,
                                                          bomb)),
                            (20000, lambda stream: h2.open_stream(stream, h2.WATCH))):
            self.assertTrue(is_closed_by_server(self.open(self.node.rpc_port, tls=True), h2.PREFACE
                                                + h2.frame(h2.SETTINGS, 0, 0) +
                                                h2.for_streams(count, make)))
        self.expect_audit_event("too many fields")
        self.expect_audit_event(PROBATION_FULL)
        self.assertEqual(rejections(self.node, "limit"), 2)

    def test_reserved_grpc_headers_do_not_crash_the_gateway(self):
        """The first of these headers aborts gRPC 1.51 if a metadata processor is installed."""
        pid = self.node.pid("gateway")
        for name in ("grpclb_client_stats", "lb-token", "lb-cost-bin", "grpc-tags-bin", "host",
                     "grpc-trace-bin", "grpc-status", "grpc-message", "grpc-retry-pushback-ms",
                     "grpc-previous-rpc-attempts", "grpc-internal-encoding-request", ":status",
                     "grpc-accept-encoding", "grpc-server-stats-bin", "endpoint-load-metrics-bin"):
            for path in (h2.PUT, h2.WATCH, "/grpc.health.v1.Health/Check"):
                block = h2.headers(path) + h2.literal(name.encode(), b"x")
                with self.connect_http2() as sock, contextlib.suppress(ConnectionError,
                                                                       ssl.SSLError):
                    sock.sendall(h2.frame(h2.HEADERS, h2.END_HEADERS, 1, block)
                                 + h2.frame(h2.DATA, h2.END_STREAM, 1, h2.message(b""))
                                 + h2.frame(h2.PING, 0, 0, b"12345678"))
                    while (data := sock.recv(1000)) and b"12345678" not in data:
                        pass
        with self.client_load():
            self.assertEqual(self.node.pid("gateway"), pid)


if __name__ == "__main__":
    harness.main()
