"""Tests the data API after a backup has been restored into a new cluster."""

from support import backups, harness

SHARDS = 8
HOUR_S = 60 * 60
BRACED = {b"cart/{42}/item%d" % i: b"value %d" % i for i in range(24)}
TWO_KEYS = [{"put": {"key": key, "value": BRACED[key]}} for key in list(BRACED)[:2]]


def start_watch(client, **fields):
    """Returns a stream that has been read up to its `synced` response, and the resume token."""
    stream = client.watch(**fields)
    return stream, next(response for response in stream if response.synced).resume_token


def next_event(stream):
    """Returns the name of the type and the key of the stream's next event, and closes it."""
    event = next(event for response in stream for event in response.events)
    stream.cancel()
    return event.Type.Name(event.type), event.kv.key


class Restore(backups.Test):
    def test_tagged_keys_counters_and_expirations_survive(self):
        source = self.start_cluster(1, SHARDS)
        source.fill(BRACED)
        increment = {"key": b"{42}/counter", "delta": 5, "idempotency_key": "increment"}
        incremented = source.call("increment", **increment)
        txn = {"ops": TWO_KEYS, "idempotency_key": "txn"}
        committed = source.call("txn", **txn)
        source.call("put", key=b"{42}/lease", ttl_ms=HOUR_S * 1000)
        target = self.start_cluster(1, SHARDS - 3)
        target.json("restore", source.back_up())

        self.assertEqual(target.mismatched_keys(BRACED), [])
        self.assertEqual(target.call("increment", **increment), incremented)
        self.assertEqual(target.call("txn", **txn), committed)
        self.assertEqual(target.call("increment", key=b"{42}/counter", delta=1).value, 6)
        self.assertTrue(target.call("txn", ops=TWO_KEYS).succeeded)

        # The restored key expires during a simulated outage, and the watch resumes afterward.
        stream, token = start_watch(target.client(), key=b"{42}/lease")
        stream.cancel()
        node, = target.nodes
        node.kill()
        node.shift_clock(2 * HOUR_S)
        node.start()
        self.assertEqual(target.mismatched_keys(BRACED), [])
        stream = target.client().watch(key=b"{42}/lease", resume_token=token)
        self.assertEqual(next_event(stream), ("EXPIRE", b"{42}/lease"))


if __name__ == "__main__":
    harness.main()
