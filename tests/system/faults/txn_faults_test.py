"""Runs transactions and increments while nodes are killed and partitioned, leaders are transferred
and replicas are moved.

Concurrent transfers between the accounts of a bank must preserve the bank's total in every
read-only transaction and every scan. A write that is retried with an idempotency key must take
effect exactly once, and a write without one at most once."""

import functools
import unittest

from support import faults, harness, network, sharding
from support.bank import Bank

ROUNDS = 6 if harness.LONG else 1
SHARDS = 4
TAGS = (b"north", b"south") if harness.LONG else (b"north",)


class Faults(unittest.TestCase):
    def test_transfers_preserve_the_total_and_increments_count_once(self):
        driver = faults.Driver(self, shards=SHARDS)
        driver.shards = [sharding.shard_of(tag, SHARDS) for tag in TAGS]
        banks = [Bank(self, driver, tag) for tag in TAGS]
        with faults.Workers(*(worker for bank in banks for worker in bank.workers()),
                            interval_s=0.02) as workers:
            driver.run(functools.partial(workers.wait_for_progress, 10), ROUNDS)
        for bank in banks:
            bank.expect_each_write_counted_once()


if __name__ == "__main__":
    network.main()
