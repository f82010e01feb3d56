"""Tests paginated scans during kills, partitions, leader transfers and replica moves. Every page is
requested from a random gateway."""

import itertools
import random
import unittest

from support import faults, harness, network

STABLE = {b"data/%03d" % number: b"value %d" % number for number in range(120)}


class ScanFaults(unittest.TestCase):
    def setUp(self):
        self.driver = faults.Driver(self, shards=8)
        self.numbers = itertools.count()

        # The keys with a TTL whose put has been acknowledged, and the keys that are known to have
        # been deleted or to have expired. No key is written twice.
        self.expiring = set()
        self.deleted = set()
        self.expired = set()

    def put(self, key, value=b"temporary", **fields):
        # The idempotency key prevents a delayed attempt from recreating a key that is gone.
        self.driver.call(lambda client: client.put(key=key, value=value, idempotency_key=key.hex(),
                                                   **fields))

    def new_key(self):
        """Returns an unused key that lies between the stable keys."""
        return random.choice(list(STABLE)) + b"/%d" % next(self.numbers)

    def put_and_delete(self):
        key = self.new_key()
        self.put(key)
        self.driver.call(lambda client: client.delete(key=key))
        self.deleted.add(key)

    def put_with_ttl(self):
        key = self.new_key()
        self.put(key, ttl_ms=random.randint(1, 300))
        self.expiring.add(key)

    def check_scan(self, reverse):
        expiring = self.expiring.copy()
        fields = {"range": {"prefix": b"data/"}, "reverse": reverse,
                  "limit": random.randint(10, 70),
                  "consistency": random.choice(("", "linearizable"))}
        items = []
        while True:
            gone = self.deleted.copy() | self.expired.copy()
            page = self.driver.call(lambda client: client.scan(**fields))
            self.assertLessEqual(len(page.items), fields["limit"])
            self.assertEqual({item.key for item in page.items} & gone, set())
            items += page.items
            fields["page_token"] = page.next_page_token
            if not page.next_page_token:
                break
        keys = [item.key for item in items]
        self.assertEqual(keys, sorted(set(keys), reverse=reverse))
        self.assertEqual({item.key: item.value for item in items if item.key in STABLE}, STABLE)

        # A key that one scan has reported as expired must never appear again, on any leader.
        self.expired.update(expiring - set(keys))

    def test_scans_return_every_stable_key_once_and_no_key_that_is_gone(self):
        for key, value in {**STABLE, b"data": b"before", b"data0": b"after"}.items():
            self.put(key, value)
        with faults.Workers(self.put_and_delete, self.put_with_ttl,
                            lambda: self.check_scan(reverse=False),
                            lambda: self.check_scan(reverse=True), interval_s=0.03) as workers:
            self.driver.run(lambda: workers.wait_for_progress(calls=2),
                            rounds=3 if harness.LONG else 1)

        def all_expired():
            self.check_scan(reverse=False)
            return self.expired == self.expiring
        harness.wait_for(all_expired, "every key with a TTL to expire")


if __name__ == "__main__":
    network.main()
