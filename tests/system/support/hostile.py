"""Sends random hostile traffic to a gateway with TLS on the loopback interface.

The traffic consists of waves. In a wave, many connections from several source addresses perform
the same attack, and then stay open without reading for up to 40 seconds. The program runs all
attacks in random order until the time has passed, but at least once. The seed determines the
traffic, but not its timing.

usage: python3 -m support.hostile RPC_ADDRESS HTTP_ADDRESS TOKEN SEED SECONDS

The token must allow reading and writing the prefix "h/", which must contain the keys in VALUES."""

import collections
import contextlib
import heapq
import ipaddress
import random
import resource
import socket
import ssl
import struct
import sys
import time

from support import harness
from support import http2 as h2

# The JSON encoding of zeros is six times their size.
VALUES = {b"h/small": b"v", b"h/medium": b"m" * 50_000, b"h/large": b"l" * 1_000_000,
          b"h/zeros": bytes(1_000_000)}

SOURCES = [f"127.0.0.{number}" for number in range(2, 10)]
THREADS = 16
OPEN_SOCKETS_MAX = 2000
LIFETIMES_S = (0, 10, 10, 10, 20, 20, 40, 40)

# An attack ends when the gateway has not accepted or sent any data for this long.
IO_TIMEOUT_S = 2

# A sanitizer makes the gateway several times slower.
CONNECTIONS_DIVISOR = 8 if harness.SANITIZED else 1

CLIENT_HELLO = h2.client_hello()

KV = "/norikv.v1.Kv/"
PATHS = (*(KV + name for name in ("Put", "Get", "Batch", "Scan", "Watch", "MultiWatch",
                                  "WaitForLock", "Heartbeat", "Pipeline")),
         h2.WATCH, h2.HEALTH_WATCH, h2.REFLECTION, "/grpc.health.v1.Health/Check", "/none")
UNKNOWN_TYPE = 0xAA

# Maps each attack to the number of connections in its wave.
ATTACKS = {}


def tls_context(*protocols):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if protocols:
        context.set_alpn_protocols(protocols)
    return context


# The offer in ALPN need not match the protocol that the client then uses.
TLS_CONTEXTS = [tls_context(*each) for each in ((), ("h2",), ("http/1.1",), ("h2", "http/1.1"))]


def attack(connection_count):
    def register(function):
        ATTACKS[function] = connection_count
        return function
    return register


def field(number, value):
    """Encodes a protobuf field of less than 16 KiB that holds bytes or a message."""
    size = len(value)
    return bytes([number << 3 | 2, *([size] if size < 128 else [size % 128 + 128, size // 128])]
                 ) + value


class Client:
    """One connection of an attack. `token` may be None."""

    def __init__(self, addresses, token, source, seed):
        self.rpc_address, self.http_address = addresses
        self.token = token
        self.source = source
        self.rng = random.Random(seed)
        self.socket = socket.socket()

    def connect(self, address=None, tls=True):
        """Connects to `address`, or else to a random port."""
        host, port = (address or self.rng.choice((self.rpc_address, self.http_address))).split(":")
        assert ipaddress.ip_address(host).is_loopback
        self.socket.settimeout(IO_TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 17)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, self.rng.choice((4096, 65536)))
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER,
                               struct.pack("ii", self.rng.random() < 0.5, 0))
        self.socket.bind((self.source, 0))
        self.socket.connect((host, int(port)))
        if tls:
            self.socket = self.rng.choice(TLS_CONTEXTS).wrap_socket(self.socket)

    def send(self, data):
        # A TLS socket would apply its timeout to all of the data.
        for start in range(0, len(data), 1 << 16):
            self.socket.sendall(data[start:start + (1 << 16)])

    def start_http2(self, window_bytes=65535):
        self.connect(self.rpc_address)
        self.send(h2.PREFACE + h2.set_window(window_bytes) + h2.frame(h2.SETTINGS, h2.ACK, 0))

    def header_block(self, path, **more):
        credentials = {"authorization": f"Bearer {self.token}".encode()} if self.token else {}
        return h2.headers(path, **credentials, **more)

    def call(self, stream, path, data, end=True):
        return (h2.frame(h2.HEADERS, h2.END_HEADERS, stream, self.header_block(path))
                + h2.frame(h2.DATA, h2.END_STREAM if end else 0, stream, data))

    def await_ping(self):
        """Waits until the gateway has processed the frames that have been sent."""
        self.send(h2.frame(h2.PING, 0, 0, b"hostile?"))
        while (data := self.socket.recv(1 << 16)) and b"hostile?" not in data:
            pass

    def http_head(self, method, target, *headers):
        credentials = (f"Authorization: Bearer {self.token}",) if self.token else ()
        return "\r\n".join((f"{method} {target} HTTP/1.1", "Host: localhost", *credentials,
                            *headers, "", "")).encode()

    def random_key(self):
        return self.rng.choice(list(VALUES))

    def random_request(self):
        """Returns the path and the data of a valid call."""
        key = field(1, self.random_key())
        prefix = field(1, b"h/")
        send_initial_state = b"\x18\1"
        path, request, count = self.rng.choice((
            (KV + "Get", key, 1),
            (KV + "Put", field(1, b"h/hot") + field(2, self.rng.randbytes(200)), 1),
            (KV + "Batch", field(1, field(1, key)) * self.rng.choice((3, 50)), 1),
            (KV + "Pipeline", field(1, field(3, key)) * self.rng.choice((3, 50)), 3),
            (KV + "Scan", field(1, prefix), 1),
            (KV + "Watch", field(2, prefix) + send_initial_state, 1),
            (KV + "WaitForLock", key, 1), (KV + "Heartbeat", b"", 1), (h2.WATCH, b"", 1),
            (h2.HEALTH_WATCH, b"", 1), (h2.REFLECTION, field(4, b"norikv.v1.Kv"), 20)))
        return path, h2.message(request) * count

    def random_http_request(self):
        key = self.random_key().decode()
        if self.rng.random() < 0.2:
            body = ('{"ops": [%s]}' % ", ".join([f'{{"get": {{"key": "{key}"}}}}'] * 3)).encode()
            return self.http_head("POST", "/batch", f"Content-Length: {len(body)}") + body
        return self.http_head("GET", self.rng.choice((
            f"/kv/{key}", f"/kv/{key}", "/kv?prefix=h/", "/watch?prefix=h/&send_initial_state=true",
            "/metrics", "/health", "/")))

    def mutate(self, data):
        data = bytearray(data)
        for _ in range(self.rng.randrange(4)):
            at = self.rng.randrange(len(data) + 1)
            data[at:at + self.rng.choice((0, 1, 4))] = self.rng.randbytes(self.rng.randrange(5))
        return bytes(data)


@attack(100)
def arbitrary_frames(client):
    """Most frames are well formed, because gRPC closes the connection after the first error."""
    rng = client.rng
    client.start_http2(rng.choice((0, 1, 65535, h2.WINDOW_BYTES_MAX)))
    newest = 1
    client.send(client.call(newest, rng.choice(PATHS), b"", end=False))
    error_rate = rng.choice((0, 0.01, 0.3))
    for _ in range(100):
        stream = rng.randrange(1, newest + 1, 2)
        payload = rng.randbytes(rng.choice((0, 1, 4, 5, 8, 100, 4000)))
        if rng.random() < error_rate:
            frames = client.mutate(h2.frame(
                rng.randrange(12), rng.randrange(256), rng.choice((0, stream, newest + 1)),
                payload * rng.choice((1, 1, 20))))
        elif rng.random() < 0.3:
            newest += 2
            frames = client.call(newest, *client.random_request(), end=rng.random() < 0.5)
        else:
            frames = rng.choice((
                h2.frame(h2.DATA, rng.choice((0, 0, h2.END_STREAM)), stream, payload),
                h2.frame(h2.RST_STREAM, 0, stream, h2.CANCEL),
                h2.frame(h2.WINDOW_UPDATE, 0, stream, struct.pack(">I", rng.randrange(1, 99999))),
                h2.frame(h2.SETTINGS, 0, 0, struct.pack(">HI", h2.INITIAL_WINDOW_SIZE,
                                                        rng.choice((0, 1, 1 << 20)))),
                h2.frame(UNKNOWN_TYPE, rng.randrange(256), stream, payload)))
        client.send(frames)


def send_incomplete_put(client, frames):
    client.start_http2()
    client.send(client.call(1, h2.PUT, h2.message(b"", length=100_000), end=False) + frames)
    client.await_ping()


@attack(128)
def tiny_frames(client):
    send_incomplete_put(client, h2.frame(h2.DATA, 0, 1, b"x") * 65000)


@attack(40)
def small_frames_in_large_reads(client):
    send_incomplete_put(client, (h2.frame(h2.DATA, 0, 1, bytes(client.rng.choice((1, 32, 500))))
                                 + h2.frame(UNKNOWN_TYPE, 0, 0, bytes(4000)) * 7) * 100)


@attack(30)
def large_incomplete_messages(client):
    client.start_http2()
    for stream in range(1, 2 * client.rng.randrange(1, 4), 2):
        client.send(client.call(stream, client.rng.choice(PATHS),
                                h2.message(b"", length=2_000_000), end=False)
                    + h2.frame(h2.DATA, 0, stream, bytes(16000)) * client.rng.randrange(125))


@attack(12)
def calls_without_messages(client):
    rng = client.rng
    block = client.header_block(rng.choice(PATHS), **{
        f"x_{number}": b"v" * rng.randrange(100) for number in range(rng.choice((0, 10, 80)))})
    client.start_http2()
    client.send(h2.for_streams(rng.randrange(100, 1000),
                               lambda each: h2.frame(h2.HEADERS, h2.END_HEADERS, each, block)))


@attack(40)
def unread_grpc_responses(client):
    client.start_http2(client.rng.choice((0, 100, h2.WINDOW_BYTES_MAX)))
    request = client.random_request()
    client.send(h2.for_streams(client.rng.choice((1, 10, 100)),
                               lambda stream: client.call(stream, *request)))


@attack(10)
def unread_watches(client):
    client.start_http2(client.rng.choice((0, h2.WINDOW_BYTES_MAX)))
    create = field(2, field(1, b"h/hot"))
    frames = client.call(1, KV + "MultiWatch", b"", end=False)
    for number in range(128, client.rng.randrange(200, 3000)):
        watch_id = bytes([8, number % 128 + 128, number // 128])
        frames += h2.frame(h2.DATA, 0, 1, h2.message(watch_id + create))
    put = h2.message(field(1, b"h/hot") + field(2, client.rng.randbytes(2000)))
    client.send(frames + client.call(3, h2.PUT, put))


@attack(10)
def unread_pipelines(client):
    rng = client.rng
    client.start_http2(rng.choice((0, h2.WINDOW_BYTES_MAX)))
    call = field(1, rng.choice((field(3, field(1, client.random_key())), b"",
                                field(4, field(1, b"h/hot") + field(2, rng.randbytes(8))))))
    data = h2.message(call * rng.choice((1, 100, 1000))) * rng.choice((1, 3))
    client.send(h2.for_streams(rng.choice((1, 5)), lambda stream: client.call(
        stream, KV + "Pipeline", data, end=False)))


@attack(8)
def resets(client):
    client.start_http2()
    request = client.random_request()
    client.send(h2.for_streams(client.rng.randrange(1000), lambda stream: client.call(
        stream, *request) + h2.frame(h2.RST_STREAM, 0, stream, h2.CANCEL)))


@attack(6)
def control_frames(client):
    client.start_http2()
    client.send(client.rng.choice((
        h2.frame(h2.PING, 0, 0, bytes(8)), h2.frame(h2.SETTINGS, 0, 0),
        h2.frame(h2.RST_STREAM, 0, 1, h2.CANCEL), h2.frame(h2.DATA, 0, 1),
        h2.frame(h2.CONTINUATION, 0, 1, b"x"), h2.frame(UNKNOWN_TYPE, 0, 0))) * 40000)


@attack(900)
def stalled_handshakes(client):
    client.connect(tls=False)
    client.send(client.rng.choice((b"", CLIENT_HELLO[:client.rng.randrange(len(CLIENT_HELLO))],
                                   CLIENT_HELLO, h2.PARTIAL_HELLO, client.mutate(CLIENT_HELLO))))


@attack(200)
def reconnections(client):
    client.connect(tls=client.rng.random() < 0.7)
    data = client.mutate(client.rng.choice((
        client.random_http_request(),
        h2.PREFACE + h2.set_window(65535) + client.call(1, *client.random_request()))))
    client.send(data[:client.rng.choice((None, client.rng.randrange(len(data))))])
    client.socket.close()


@attack(300)
def undecided_protocols(client):
    client.connect()
    for byte in h2.PREFACE[:client.rng.randrange(6)]:
        client.send(bytes([byte]))
    client.send(client.rng.choice((b"", b"", client.rng.randbytes(30000))))


@attack(150)
def etcd_requests_on_the_other_port(client):
    rng = client.rng
    if rng.random() < 0.5:
        client.connect(client.http_address)
        path = rng.choice(("/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch",
                           "/etcdserverpb.Cluster/MemberList", KV + "Get"))
        message = h2.message(b"", length=rng.choice((0, 1_000_000)))
        data = h2.PREFACE + h2.set_window(rng.choice((0, 65535))) + h2.for_streams(
            rng.choice((1, 50)), lambda stream: client.call(stream, path, message, end=False))
    else:
        client.connect(client.rpc_address)
        data = rng.choice((
            client.http_head("GET", rng.choice(("/health", "/version", "/kv/h/large"))) * 200,
            client.http_head("POST", "/v3/kv/put", "Content-Length: 1000000") + bytes(100_000)))
    client.send(data)
    if rng.random() < 0.3:
        client.socket.close()


@attack(150)
def incomplete_http_requests(client):
    rng = client.rng
    client.connect(client.http_address)
    method, target = rng.choice((("PUT", "/kv/h/hot"), ("POST", "/batch")))
    client.send(rng.choice((
        client.http_head("GET", "/kv/h/small", "X-Long: " + "x" * rng.randrange(20000))[:-2],
        client.http_head(method, target, "Content-Length: 1000000") + bytes(rng.randrange(500_000)),
        client.http_head(method, target, "Transfer-Encoding: chunked")
        + b"1\r\nx\r\n" * rng.randrange(10000))))


@attack(100)
def unread_http_responses(client):
    client.connect(client.http_address)
    client.send(client.random_http_request() * client.rng.choice((1, 1, 3, 50)))


@attack(100)
def unread_last_responses(client):
    client.connect(client.http_address)
    client.send(client.http_head("GET", client.rng.choice(("/kv/h/medium", "/", "/metrics")),
                                 "Connection: close"))


def run_wave(function, addresses, token, rng):
    """Returns the clients of the wave, and the number of them that had a connection error."""
    token_rate = rng.choice((0, 0.5, 0.5, 1))
    sources = rng.sample(SOURCES, rng.choice((1, 2, len(SOURCES))))
    clients = [Client(addresses, token if rng.random() < token_rate else None, rng.choice(sources),
                      rng.getrandbits(64))
               for _ in range(max(ATTACKS[function] // CONNECTIONS_DIVISOR, 1))]

    def fails(client):
        with contextlib.suppress(OSError):
            function(client)
            return False
        return True
    return clients, sum(harness.concurrently(fails, clients, THREADS))


def main(rpc_address, http_address, token, seed, seconds):
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    rng = random.Random(int(seed))
    deadline = time.monotonic() + float(seconds)
    totals = collections.defaultdict(collections.Counter)

    # A heap of the open connections, ordered by the time at which to close them.
    held = []
    while not totals or time.monotonic() < deadline:
        for function in rng.sample(list(ATTACKS), len(ATTACKS)):
            started = time.monotonic()
            clients, failed_count = run_wave(function, (rpc_address, http_address), token, rng)
            now = time.monotonic()
            totals[function.__name__].update(connections=len(clients), failed=failed_count,
                                             ms=round(1000 * (now - started)))
            for client in clients:
                heapq.heappush(held, (now + rng.choice(LIFETIMES_S), id(client), client))
            while held and (held[0][0] <= now or len(held) > OPEN_SOCKETS_MAX):
                heapq.heappop(held)[-1].socket.close()
    for name, counts in sorted(totals.items()):
        print(f"{name}: {dict(counts)}")
    for *_, client in held:
        client.socket.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
