"""Tests that the gateway's workers attribute each call to the right connection, and release
everything that a connection has used."""

import itertools
import os
import random
import socket
import struct
import unittest

from support import clients, harness, http2
from support.keys import Keys, audit, settings

CONNECTIONS = 50_000 if harness.LONG else 1_000
USERS = ("alice", "bob", "carol", "dave")
WORKERS = settings(server__gateway_workers=4)
CANCELLED, PERMISSION_DENIED = "1", "7"


def put(stream, key, **headers):
    body = http2.message(b"\x0a" + bytes([len(key)]) + key.encode() + b"\x12\x01v")
    return (http2.open_stream(stream, http2.PUT, **headers)
            + http2.frame(http2.DATA, http2.END_STREAM, stream, body))


class Identities(unittest.TestCase):
    """Each user has a certificate and a source address, and may write only its own prefix."""

    def setUp(self):
        keys = self.keys = Keys()
        self.node = harness.Node(harness.make_directory(self._testMethodName[5:20]),
                                 "--total-shards", "4", *keys.secure_flags, *WORKERS,
                                 *settings(tls__client_ca_file=keys.ca)).start()
        self.addCleanup(self.node.kill)
        self.pairs = {user: keys.issue("client", user) for user in USERS}
        self.contexts = {user: keys.context(pair) for user, pair in self.pairs.items()}
        self.sources = {user: f"127.0.0.{2 + number}" for number, user in enumerate(USERS)}
        for user, (cert, key) in self.pairs.items():
            keys.user(self.node, "add", user, "--certificate", "--write", f"{user}/",
                      "--cert-file", cert, "--key-file", key)
        harness.wait_for(lambda: self.status_of(USERS[-1], put(1, f"{USERS[-1]}/a")) == http2.OK,
                         "the users")

    def status_of(self, user, frames):
        connection = http2.Connection(self.node.rpc_address, tls_context=self.contexts[user])
        with connection.socket:
            connection.send(frames)
            return connection.status(1)

    def abort_connection(self, number):
        """Sends a put for each user's prefix, and resets the connection at a random moment."""
        rng = random.Random(harness.SEED + number)
        user = rng.choice(USERS)
        frames = http2.PREFACE + http2.frame(http2.SETTINGS, 0, 0) + b"".join(
            put(stream, f"{owner}/by-{user}")
            for stream, owner in zip(itertools.count(1, 2), USERS * 3))
        host, port = self.node_address.split(":")
        plain = socket.create_connection((host, port), harness.TIMEOUT_S, (self.sources[user], 0))
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with self.contexts[user].wrap_socket(plain, server_hostname=host) as connection:
            sent = frames[:rng.choice((None, rng.randrange(len(frames))))] or frames
            connection.sendall(sent)

            # The gateway need not respond to a part of the preface, which selects the protocol.
            if rng.random() < 0.7 and len(sent) >= len(http2.PREFACE):
                connection.recv(4096)

    def idle_usage(self):
        """Returns the gateway's descriptors and resident MiB once all connections have closed."""
        pid = self.node.pid("gateway")
        # The remaining connection is the one that reads the metric.
        harness.wait_for(lambda: self.node.metric("gateway_connections", "gateway") == 1,
                         "the connections to close")
        return len(os.listdir(f"/proc/{pid}/fd")), harness.resident_bytes(pid) >> 20

    def test_aborted_connections_keep_their_users_and_leak_nothing(self):
        self.node_address = self.node.rpc_address
        descriptors, initial_mib = self.idle_usage()
        harness.concurrently(self.abort_connection, range(CONNECTIONS // 2))
        _, halfway_mib = self.idle_usage()
        harness.concurrently(self.abort_connection, range(CONNECTIONS // 2, CONNECTIONS))
        harness.wait_for(lambda: self.idle_usage()[0] <= descriptors, "the descriptors to close")
        final_mib = self.idle_usage()[1]
        print(f"{CONNECTIONS} connections: {descriptors} descriptors; {initial_mib}, "
              f"{halfway_mib} and {final_mib} MiB at the start, halfway and at the end")
        if harness.LONG:
            # The heaps of the workers keep the memory of the largest number of concurrent calls.
            self.assertLessEqual(final_mib, min(halfway_mib + 2, initial_mib + 8))

        with self.keys.channel(self.node.rpc_address, self.keys.root, self.pairs["bob"]) as channel:
            written = {item.key.decode() for item in clients.StubClient(channel).scan().items}
        self.assertEqual(written - {"dave/a"}, {f"{user}/by-{user}" for user in USERS})
        denials = [line for line in audit(self.node) if line.get("user") in USERS]
        self.assertTrue(denials)
        for line in denials:
            self.assertEqual(line["address"].split(":")[0], self.sources[line["user"]], line)
        self.assertEqual(self.node.stop(), 0)

    def test_a_client_cannot_choose_its_connection_id(self):
        forged = {"norikv_connection": b"a" * 40}
        self.assertEqual(self.status_of("bob", put(1, "bob/a", **forged)), http2.OK)
        self.assertEqual(self.status_of("bob", put(1, "alice/a", **forged)), PERMISSION_DENIED)

        # The last field declares a value that takes in the 60 bytes of the gateway's header.
        block = http2.headers(http2.PUT, **forged) + b"\0\5x-bin" + bytes([1 + 60]) + b"\0"
        frames = (http2.frame(http2.HEADERS, http2.END_HEADERS, 1, block)
                  + http2.frame(http2.DATA, http2.END_STREAM, 1, http2.message(http2.VALID_PUT)))
        self.assertEqual(self.status_of("bob", frames), CANCELLED)


if __name__ == "__main__":
    harness.main()
