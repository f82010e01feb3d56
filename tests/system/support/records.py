"""A workload of batches, conditional puts and scans that is compared with an exact model."""

import random

import grpc

from support import faults, harness


class Records:
    """A fixed set of keys, and a model of their values and versions. The model is exact, because
    only one thread uses it and every write has an idempotency key. The test case provides
    `driver` and `new_id()`."""

    KEYS = [b"record/%04d" % number for number in range(2000)]
    BATCH_SIZE = 40
    VALUE_BYTES = 1024
    SCAN_KEYS = 60
    RETRYABLE_CODES = {code.value[0] for code in faults.RETRYABLE}

    def __init__(self, case):
        self.case = case
        self.call = case.driver.call
        self.model = {}

    def _batch(self, ops):
        """Repeats a batch until all of its operations have succeeded, and returns the results."""
        def attempt():
            response = self.call(lambda client: client.batch(ops=ops, timeout=2))
            self.case.assertLessEqual({result.code for result in response.results},
                                      {0, *self.RETRYABLE_CODES}, response)
            return response.failed_count == 0 and response.results
        return harness.wait_for(attempt, "all operations of a batch to succeed")

    def _record(self, key, value, version):
        if key in self.model:
            self.case.assertGreater(version.index, self.model[key][1][1], key)
        self.model[key] = (value, (version.term, version.index))

    def _expect(self, key, found):
        self.case.assertEqual((found.value, (found.version.term, found.version.index)),
                              self.model.get(key, (b"", (0, 0))), key)

    def write_batch(self):
        deleted, *written = random.sample(self.KEYS, self.BATCH_SIZE)
        values = {key: random.randbytes(self.VALUE_BYTES) for key in written}
        deletion, *puts = self._batch([
            {"delete": {"key": deleted, "idempotency_key": self.case.new_id()}},
            *({"put": {"key": key, "value": value, "idempotency_key": self.case.new_id()}}
              for key, value in values.items())])
        self.case.assertEqual(deletion.delete.tombstoned, self.model.pop(deleted, None) is not None)
        for (key, value), result in zip(values.items(), puts, strict=True):
            self._record(key, value, result.put.version)

    def read_batch(self):
        chosen = random.sample(self.KEYS, 10)
        for key, result in zip(chosen, self._batch([{"get": {"key": key}} for key in chosen]),
                               strict=True):
            self._expect(key, result.get)

    def compare_and_swap(self):
        """Checks that the current version of a key permits exactly one conditional put."""
        key = random.choice(self.KEYS)
        consistency = random.choice(("lease", "linearizable"))
        found = self.call(lambda client: client.get(key=key, consistency=consistency, timeout=2))
        self._expect(key, found)
        fields = {"key": key, "value": b"swapped",
                  "if_match": (found.version.term, found.version.index)}

        def put():
            request_id = self.case.new_id()
            return self.call(
                lambda client: client.put(idempotency_key=request_id, timeout=2, **fields))
        self._record(key, b"swapped", put().version)
        with self.case.assertRaises(grpc.RpcError) as raised:
            put()
        self.case.assertEqual(raised.exception.code().name, "FAILED_PRECONDITION"
                              if found.HasField("version") else "ALREADY_EXISTS")

    def expect_scan(self, expected_keys, reverse=False):
        """Compares a paginated scan of a contiguous part of KEYS with the model."""
        fields = {"range": {"start": expected_keys[0], "end": expected_keys[-1] + b"\0"},
                  "reverse": reverse, "limit": len(expected_keys) // 2}
        items = []
        while True:
            page = self.call(lambda client: client.scan(timeout=2, **fields))
            items += page.items
            fields["page_token"] = page.next_page_token
            if not page.next_page_token:
                break
        self.case.assertEqual([item.key for item in items],
                              sorted(self.model.keys() & expected_keys, reverse=reverse))
        for item in items:
            self._expect(item.key, item)

    def step(self):
        self.write_batch()
        self.read_batch()
        self.compare_and_swap()
        start = random.randrange(len(self.KEYS) - self.SCAN_KEYS)
        self.expect_scan(self.KEYS[start:start + self.SCAN_KEYS], random.choice((False, True)))
