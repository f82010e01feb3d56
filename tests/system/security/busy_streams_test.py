"""Tests that a gRPC worker serves tenants in turns, however many streams they have.

Both tenants share one connection, so the order of its frames is the order of the worker's sends."""

import struct
import unittest

from support import etcd, harness, http2
from support.cluster import Cluster
from support.keys import Keys, bearer, settings
from support.keyspace_usage import add_tenant

WATCH = "/etcdserverpb.Watch/Watch"
# A serialized WatchRequest that creates a watch of the key "k".
CREATE = http2.message(b"\x0a\x03\x0a\x01k")
# A stream may pass about 50 events to gRPC while its window is closed.
BUSY_STREAMS, BUSY_WATCHES, QUIET_WATCHES = 100, 150, 220


class BusyStreams(unittest.TestCase):
    def receive_messages(self, count):
        """Returns the stream of each of the next `count` messages."""
        streams, data = [], {}

        def has_all_messages():
            # Each call receives only one TLS record.
            for _ in range(100):
                self.connection.pump()
            for kind, _, stream, body in self.connection.frames:
                if kind == http2.DATA:
                    rest = data.get(stream, b"") + body
                    while len(rest) >= (end := 5 + int.from_bytes(rest[1:5], "big")):
                        streams.append(stream)
                        rest = rest[end:]
                    data[stream] = rest
            self.connection.frames.clear()
            return len(streams) >= count
        harness.wait_for(has_all_messages, f"{count} messages", interval_s=http2.POLL_INTERVAL_S)
        return streams

    def set_stream_windows(self, size):
        self.connection.send(
            http2.frame(http2.SETTINGS, 0, 0, struct.pack(">HI", http2.INITIAL_WINDOW_SIZE, size)))

    def test_one_stream_does_not_wait_for_each_stream_of_another_tenant(self):
        keys = Keys()
        cluster = Cluster(self, *settings(auth__shared_connections="true"), size=1, shards=1,
                          credentials=keys).start()
        node = cluster.nodes[0]
        busy, quiet = (add_tenant(cluster, name) for name in ("busy", "quiet"))
        harness.wait_for(lambda: node.page("gateway", "/meta/user", bearer(quiet)).get("name"),
                         "the last user")

        self.connection = http2.Connection(node.rpc_address, tls_context=harness.UNVERIFIED_TLS)
        self.addCleanup(self.connection.close, reset=True)
        self.connection.send(http2.set_window(1 << 20))
        watchers = [(busy, BUSY_WATCHES)] * BUSY_STREAMS + [(quiet, QUIET_WATCHES)]
        for number, (token, count) in enumerate(watchers):
            self.connection.send(
                http2.call(2 * number + 1, WATCH, CREATE * count, end=False, token=token.encode()))
        total = sum(count for _, count in watchers)
        self.receive_messages(total)

        # The events wait in the gateway until both tenants have written.
        self.set_stream_windows(0)
        self.connection.sync()
        for token in (busy, quiet):
            client = etcd.Client(self, node.endpoint, [("token", token)], keys.channel)
            observer = client.open("Watch")
            observer.send(create_request={"key": b"k"})
            observer.receive()
            client.call("Put", key=b"k")
            observer.receive_events(1)
        self.set_stream_windows(1 << 20)

        # If the streams took turns instead of the tenants, the quiet tenant would finish last.
        last_streams = self.receive_messages(total)[total * 3 // 4:]
        self.assertNotIn(2 * BUSY_STREAMS + 1, last_streams)


if __name__ == "__main__":
    harness.main()
