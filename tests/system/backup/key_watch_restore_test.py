"""Tests how restoring a backup affects key watches and their resume tokens."""

import grpc

from support import backups, harness


def open_watch(cluster, **fields):
    return cluster.client().watch(range={"prefix": b"key"}, **fields)


def next_event(stream):
    return next(response.events[0] for response in stream if response.events)


class WatchRestore(backups.Test):
    def expect_out_of_range(self, stream):
        with self.assertRaises(grpc.RpcError) as caught:
            next_event(stream)
        self.assertEqual(caught.exception.code(), grpc.StatusCode.OUT_OF_RANGE, caught.exception)

    def test_a_range_restore_sends_events_and_a_full_restore_invalidates_watches(self):
        cluster = self.start_cluster()
        cluster.call("put", key=b"key", value=b"saved")
        backup = cluster.back_up()
        cluster.call("delete", key=b"key")
        stream = open_watch(cluster)
        token = next(stream).resume_token

        cluster.json("restore", backup, "--prefix", "key")
        event = next_event(stream)
        self.assertEqual((event.type, event.kv.key, event.kv.value), (event.PUT, b"key", b"saved"))
        cluster.call("delete", key=b"key")
        self.assertEqual(next_event(stream).type, event.DELETE)

        cluster.json("restore", backup)
        self.expect_out_of_range(stream)
        self.expect_out_of_range(open_watch(cluster, resume_token=token))
        stream = open_watch(cluster, send_initial_state=True)
        self.assertEqual(next_event(stream).kv.value, b"saved")

        cluster.destroy()
        self.expect_out_of_range(open_watch(self.start_cluster(), resume_token=token))


if __name__ == "__main__":
    harness.main()
