"""A raw HTTP/2 client for gRPC calls, which gives a test control over every frame."""

import collections
import contextlib
import pathlib
import re
import socket
import ssl
import struct
import sys

from support import harness

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = (
    0, 1, 3, 4, 6, 7, 8, 9)
END_STREAM, END_HEADERS, ACK = 1, 4, 1
# The identifier of SETTINGS_INITIAL_WINDOW_SIZE.
INITIAL_WINDOW_SIZE = 4
WINDOW_BYTES_MAX = (1 << 31) - 1
CANCEL = struct.pack(">I", 8)

GET = "/norikv.v1.Kv/Get"
PUT = "/norikv.v1.Kv/Put"
WATCH = "/norikv.v1.Meta/WatchCluster"
HEALTH_WATCH = "/grpc.health.v1.Health/Watch"
REFLECTION = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
# A serialized PutRequest with a key and a value.
VALID_PUT = b"\x0a\x07hostile\x12\x01v"

# A complete TLS record with the start of a ClientHello that declares a size of 128 KiB.
PARTIAL_HELLO = b"\x16\3\1\0\x08\1\1\xff\xf0\3\3\0\0"

OK, INVALID_ARGUMENT, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, UNIMPLEMENTED, UNAVAILABLE = (
    "0", "3", "4", "8", "12", "14")

WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

# Some tests wait for a response on each of hundreds of connections in turn.
POLL_INTERVAL_S = 0.002

ServerSocket = collections.namedtuple("ServerSocket", "client_port unread_bytes")


def server_sockets(address):
    """Returns the sockets whose local IPv4 address is `address`, as listed in /proc/net/tcp."""
    host, port = address.rsplit(":", 1)
    local = f"{int.from_bytes(socket.inet_aton(host), sys.byteorder):08X}:{int(port):04X}"
    rows = [line.split() for table in pathlib.Path("/proc/net").glob("tcp*")
            for line in table.read_text("ascii").splitlines()[1:]]
    return [ServerSocket(int(row[2].split(":")[1], 16), int(row[4].split(":")[1], 16))
            for row in rows if row[1].endswith(local)]


def wait_until_read(address):
    """Waits until the server has accepted all connections to a port, and has read their data."""
    harness.wait_for(lambda: not any(each.unread_bytes for each in server_sockets(address)),
                     f"{address} to be read")


def client_hello():
    """Returns the first message of a TLS handshake."""
    output = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        harness.UNVERIFIED_TLS.wrap_bio(ssl.MemoryBIO(), output).do_handshake()
    return output.read()


def frame(kind, flags, stream, body=b""):
    return (struct.pack(">I", len(body))[1:] + bytes([kind, flags]) + struct.pack(">I", stream)
            + body)


def set_window(size):
    """Returns the frames that limit the response data of each stream to `size` bytes, and remove
    the limit of the connection."""
    return (frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, size))
            + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_BYTES_MAX - 65535)))


def literal(name, value, indexed=False):
    """Encodes an HPACK literal header field without Huffman coding. If `indexed` is set, the server
    adds the field to its dynamic table."""
    def text(data):
        size, length = len(data), b""
        if size < 127:
            return bytes([size]) + data
        size -= 127
        while size >= 128:
            length += bytes([size % 128 + 128])
            size //= 128
        return b"\x7f" + length + bytes([size]) + data
    return (b"\x40" if indexed else b"\0") + text(name) + text(value)


def header_fields(path, **more):
    fields = {b":method": b"POST", b":scheme": b"http", b":path": path.encode(),
              b":authority": b"x", b"te": b"trailers", b"content-type": b"application/grpc"}
    fields.update((name.replace("_", "-").encode(), value) for name, value in more.items())
    return fields


def headers(path, **more):
    return b"".join(literal(name, value) for name, value in header_fields(path, **more).items())


def message(body, compressed=0, length=None):
    return struct.pack(">BI", compressed, len(body) if length is None else length) + body


def open_stream(stream, path, **more):
    return frame(HEADERS, END_HEADERS, stream, headers(path, **more))


def call(stream, path, body, end=True, **more):
    return open_stream(stream, path, **more) + frame(DATA, END_STREAM if end else 0, stream, body)


def for_streams(count, make):
    return b"".join(make(2 * number + 1) for number in range(count))


class Connection:
    """An HTTP/2 connection that has completed the SETTINGS exchange. Received frames are stored as
    (kind, flags, stream, body) tuples."""

    def __init__(self, address, source=None, tls_context=None):
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), timeout=harness.TIMEOUT_S,
                                               source_address=source and (source, 0))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls_context:
            tls_context.set_alpn_protocols(["h2"])
            self.socket = tls_context.wrap_socket(self.socket, server_hostname=host)
        self.socket.setblocking(False)
        # The bytes that have not been sent yet.
        self.unsent = PREFACE + frame(SETTINGS, 0, 0)
        self.received = b""
        self.frames = []
        self.open = True
        harness.wait_for(lambda: self.pump() or self.frames, "the server's settings",
                         interval_s=POLL_INTERVAL_S)
        self.settings = next(body for kind, _, _, body in self.frames if kind == SETTINGS)
        self.send(frame(SETTINGS, ACK, 0))

    def pump(self):
        """Sends and receives as much as possible without blocking."""
        try:
            # A TLS socket accepts only one record per call.
            while self.unsent:
                self.unsent = self.unsent[self.socket.send(self.unsent[:1 << 20]):]
        except WOULD_BLOCK:
            pass
        except OSError:
            self.open = False
        try:
            data = self.socket.recv(1 << 18)
            self.received += data
            self.open = self.open and data != b""
        except WOULD_BLOCK:
            pass
        except OSError:
            self.open = False
        while len(self.received) >= 9:
            size = int.from_bytes(self.received[:3], "big")
            if len(self.received) < 9 + size:
                return
            kind, flags = self.received[3:5]
            stream = int.from_bytes(self.received[5:9], "big")
            self.frames.append((kind, flags, stream, self.received[9:9 + size]))
            self.received = self.received[9 + size:]

    def send(self, data):
        """Blocks until all data has been sent or the peer closes the connection."""
        self.unsent += data
        harness.wait_for(lambda: self.pump() or not self.unsent or not self.open,
                         "the data to be sent")

    def status(self, stream):
        """Waits for the grpc-status of a stream. Returns None if the connection closes first."""
        def poll_status():
            self.pump()
            for kind, _, frame_stream, body in self.frames:
                found = re.search(rb"grpc-status.(\d+)", body, re.DOTALL)
                if kind == HEADERS and frame_stream == stream and found:
                    return found.group(1).decode()
            return None if self.open else "closed"
        result = harness.wait_for(poll_status, f"a status of stream {stream}",
                                  interval_s=POLL_INTERVAL_S)
        return None if result == "closed" else result

    def wait_for_headers(self, count):
        """Waits until `count` streams have received headers, which flow control does not delay."""
        harness.wait_for(lambda: self.pump() or count <= len(
            {stream for kind, _, stream, _ in self.frames if kind == HEADERS}),
            f"the headers of {count} responses", interval_s=POLL_INTERVAL_S)

    def read_messages(self, stream, count):
        """Opens the flow control windows, and returns the first `count` messages of a stream."""
        increment = struct.pack(">I", 1 << 30)
        self.send(frame(WINDOW_UPDATE, 0, 0, increment)
                  + frame(WINDOW_UPDATE, 0, stream, increment))
        data, messages, frame_count = bytearray(), [], 0

        def has_all_messages():
            nonlocal frame_count
            self.pump()
            data.extend(b"".join(body for kind, _, each, body in self.frames[frame_count:]
                                 if (kind, each) == (DATA, stream)))
            frame_count = len(self.frames)
            while len(data) >= (end := 5 + int.from_bytes(data[1:5], "big")):
                messages.append(bytes(data[5:end]))
                del data[:end]
            return len(messages) >= count
        harness.wait_for(has_all_messages, f"{count} messages", interval_s=POLL_INTERVAL_S)
        return messages[:count]

    def sync(self):
        """Waits for a PING acknowledgment, which shows that the server has read all prior data."""
        self.send(frame(PING, 0, 0, b"settled?"))
        harness.wait_for(lambda: self.pump() or not self.open or any(
            kind == PING and flags & ACK and body == b"settled?"
            for kind, flags, _, body in self.frames), "the PING acknowledgment",
            interval_s=POLL_INTERVAL_S)

    def received_goaway(self):
        self.pump()
        return any(kind == GOAWAY for kind, _, _, _ in self.frames)

    def close(self, reset):
        if reset:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()
