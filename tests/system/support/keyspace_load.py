"""Uses a keyspace in the background of a test that injects faults."""

import queue
import random

import grpc

from support import clients, etcd, faults, harness

COUNTER = b"counter"
STEPS_PER_COMPACTION = 20

# A node that is paused or cut off delivers no events, so the watch then moves to another node.
EVENT_TIMEOUT_S = 2


class KeyspaceLoad:
    """Adds a tenant with the keyspace `name` to the secured cluster of a faults.Driver. The amount
    of live data is constant. `step` is a function for faults.Workers."""

    def __init__(self, case, driver, name):
        self.case = case
        token = driver.credentials.tenant(driver.nodes[0], name)
        self.clients = [etcd.Client(case, node.endpoint, [("token", token)],
                                    driver.credentials.channel) for node in driver.nodes]
        for client in self.clients:
            clients.retry(lambda client=client: client.call("Status"),
                          (*faults.RETRYABLE, grpc.StatusCode.UNAUTHENTICATED))

        # The version of the counter, and the revision of its last event.
        self.count = 0
        self.revision = self.call("Range", key=COUNTER).header.revision
        self._watch = None

    def call(self, method, **fields):
        return clients.retry(lambda: random.choice(self.clients).call(method, **fields),
                             faults.RETRYABLE)

    def step(self):
        self._use_lease()
        written = self._increment()
        events = harness.wait_for(self._receive_events, "the event of the counter")
        self.case.assertEqual([event.kv for event in events], [written])
        self.revision = written.mod_revision
        if self.count % STEPS_PER_COMPACTION == 0:
            # The request may be repeated after it has succeeded.
            self._call_tolerating("Compact", "has been compacted", revision=self.revision)

    def _call_tolerating(self, method, tolerated_error, **fields):
        try:
            self.call(method, **fields)
        except grpc.RpcError as error:
            self.case.assertIn(tolerated_error, error.details())

    def _use_lease(self):
        """A fault can delay the put until the lease has expired."""
        lease = self.call("LeaseGrant", TTL=2).ID
        self.call("LeaseKeepAlive", ID=lease)
        self._call_tolerating("Put", "lease not found", key=b"temporary/%d" % self.count,
                              value=random.randbytes(500), lease=lease)

    def _increment(self):
        """Returns the new record. The comparison fails only if an earlier attempt has succeeded."""
        value = random.randbytes(500)
        read = {"request_range": {"key": COUNTER}}
        response = self.call(
            "Txn", compare=[{"key": COUNTER, "target": "VERSION", "version": self.count}],
            success=[{"request_put": {"key": COUNTER, "value": value}}, read], failure=[read])
        self.count += 1
        written, = response.responses[-1].response_range.kvs
        self.case.assertEqual((written.version, written.value), (self.count, value))
        return written

    def _receive_events(self):
        """Returns no events if the response has none, or if the watch has to be created again."""
        if self._watch is None:
            self._watch = random.choice(self.clients).open("Watch")
            self._watch.send(create_request={"key": COUNTER, "start_revision": self.revision + 1})
        try:
            response = self._watch.receive(EVENT_TIMEOUT_S)
            self.case.assertFalse(response.canceled, response)
            return response.events
        except grpc.RpcError as error:
            self.case.assertIn(error.code(), faults.RETRYABLE, error.details())
        except queue.Empty:
            pass
        self._watch.close()
        self._watch = None
        return []

    def verify(self):
        """Checks that only the counter remains. The worker must have stopped."""
        harness.wait_for(lambda: not self.call("LeaseLeases").leases, "the leases to expire")
        self.case.assertEqual([(each.key, each.version)
                               for each in self.call("Range", **etcd.ALL_KEYS).kvs],
                              [(COUNTER, self.count)])
