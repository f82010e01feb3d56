"""Connects to a process's bus without the ZeroMQ library. See ZMTP 3.0 (ZeroMQ RFC 23) for the
transport, and proto/frame.h for the format of a frame."""

import os
import socket
import struct

from support import harness, sst_reader

# The greeting and the READY command of a DEALER socket that does not authenticate.
PLAINTEXT_GREETING = (b"\xff" + bytes(8) + b"\x7f\3\0NULL" + bytes(48)
                      + b"\4\x1c\5READY\x0bSocket-Type\0\0\0\6DEALER")
GREETING_BYTES = 64

FRAME_MAGIC, FRAME_VERSION, FRAME_SHARD_REQUESTS = 0x4B4E, 2, 1
IDENTITY_TAG, ROLE_GATEWAY = 0x7FFA, 2

# The encodings of ShardRequests and ShardReplies with `probe` set to 1.
PROBE, PROBE_ECHO = b"\x60\1", b"\x48\1"


def _probe_frame(cluster_id):
    """Returns a probe from an unnamed gateway to any process of the cluster."""
    identity = cluster_id + bytes([ROLE_GATEWAY, 0]) + bytes(3)
    body = struct.pack("<HB", IDENTITY_TAG, len(identity)) + identity + PROBE
    head = struct.pack("<HBBI", FRAME_MAGIC, FRAME_VERSION, FRAME_SHARD_REQUESTS, len(body))
    return head + struct.pack("<I", sst_reader.crc32c(head + body)) + body


def _read_short_message(stream):
    """Returns the body of a ZMTP command or message of at most 255 bytes."""
    _flags, size = stream.read(2)
    return stream.read(size)


def probe_shardhost(node, cluster_id):
    """Sends a probe to the node's shardhost on a new connection, waits for the echo, and closes the
    connection. `cluster_id` is the 16-byte ID of the node's cluster. Raises OSError if the
    shardhost is not running or does not respond within harness.TIMEOUT_S, and ValueError if it
    closes the connection before it responds."""
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as stream:
        sock.settimeout(harness.TIMEOUT_S)

        # The full path may exceed the limit on the length of a socket address.
        directory = os.open(node.data_dir, os.O_PATH)
        try:
            sock.connect(f"/proc/self/fd/{directory}/run/shardhost.bus")
        finally:
            os.close(directory)
        sock.sendall(PLAINTEXT_GREETING)
        stream.read(GREETING_BYTES)
        assert _read_short_message(stream).startswith(b"\5READY")
        frame = _probe_frame(cluster_id)
        sock.sendall(bytes([0, len(frame)]) + frame)
        assert _read_short_message(stream).endswith(PROBE_ECHO)
