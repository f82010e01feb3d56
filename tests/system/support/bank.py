"""A workload of transfers and increments whose results remain verifiable during faults."""

import collections
import itertools
import random

import grpc

from support import faults

ACCOUNTS = 6
OPENING_BALANCE = 100
CONSISTENCY_LEVELS = ("lease", "linearizable", "bounded_staleness", "stale_ok")


class Bank:
    """The keys with one hash tag, and the clients that use them. Each method is called repeatedly
    by worker threads."""

    def __init__(self, case, driver, tag):
        self.case = case
        self.driver = driver
        self.prefix = b"bank/{%s}/account/" % tag
        self.accounts = [self.prefix + b"%d" % i for i in range(ACCOUNTS)]
        self.counter = b"bank/{%s}/counter" % tag
        self.unkeyed_counter = b"bank/{%s}/unkeyed" % tag
        self.request_numbers = itertools.count()

        # The transfers that succeeded, as (source, target, amount).
        self.transfers = []
        # The values that the increments returned.
        self.counter_values = []
        self.unkeyed_outcomes = collections.Counter()
        self.write("txn", ops=[{"put": {"key": key, "value": b"%d" % OPENING_BALANCE}}
                               for key in self.accounts])

    def write(self, method, **fields):
        """Retries a write until it is acknowledged. Short deadlines cause retries of writes that
        have taken effect, and some writes are repeated even after they were acknowledged."""
        fields["idempotency_key"] = f"{self.prefix} {next(self.request_numbers)}"

        def send(client):
            return getattr(client, method)(timeout=random.choice((0.002, 0.5, 2)), **fields)
        response = self.driver.call(send)
        if random.random() < 0.2:
            self.case.assertEqual(self.driver.call(send), response)
        return response

    def read(self, keys, consistency="lease"):
        ops = [{"get": {"key": key, "consistency": consistency}} for key in keys]
        return [each.get for each in
                self.driver.call(lambda client: client.txn(ops=ops, timeout=1)).results]

    def transfer_with_conditions(self):
        source, target = keys = random.sample(self.accounts, 2)
        amount = random.randrange(1, 20)
        ops = [{"put": {"key": key, "value": b"%d" % (int(found.value) + change),
                        "if_match": found.version}}
               for key, found, change in zip(keys, self.read(keys), (-amount, amount))]
        if self.write("txn", ops=ops).succeeded:
            self.transfers.append((source, target, amount))

    def transfer_with_increments(self):
        source, target = random.sample(self.accounts, 2)
        amount = random.randrange(1, 20)
        response = self.write("txn", ops=[{"increment": {"key": source, "delta": -amount}},
                                          {"increment": {"key": target, "delta": amount}}])
        self.case.assertTrue(response.succeeded, response)
        self.transfers.append((source, target, amount))

    def increment(self):
        self.counter_values.append(self.write("increment", key=self.counter, delta=1).value)

    def increment_without_retries(self):
        try:
            random.choice(self.driver.gateways).increment(key=self.unkeyed_counter, delta=1,
                                                          timeout=2)
            self.unkeyed_outcomes["acknowledged"] += 1
        except grpc.RpcError as error:
            self.case.assertIn(error.code(), faults.RETRYABLE)
            rejected = error.details().startswith(("NOT_LEADER", "QUORUM_UNAVAILABLE"))
            self.unkeyed_outcomes["rejected" if rejected else "unknown"] += 1

    def expect_total(self, values, consistency):
        # A stale replica may not have applied the transaction that opened the accounts.
        if any(values) or consistency in ("lease", "linearizable"):
            self.case.assertEqual((len(values), sum(map(int, values))),
                                  (ACCOUNTS, ACCOUNTS * OPENING_BALANCE), (consistency, values))

    def audit_with_txn(self):
        consistency = random.choice(CONSISTENCY_LEVELS)
        self.expect_total([each.value for each in self.read(self.accounts, consistency)],
                          consistency)

    def audit_with_scan(self):
        consistency = random.choice(CONSISTENCY_LEVELS)
        page = self.driver.call(lambda client: client.scan(range={"prefix": self.prefix},
                                                           consistency=consistency, timeout=1))
        self.case.assertEqual(page.next_page_token, b"")
        self.expect_total([item.value for item in page.items], consistency)

    def audit_with_pages(self):
        """Lists the accounts from one snapshot, unless the shardhost does not retain it."""
        consistency = random.choice(CONSISTENCY_LEVELS)
        fields = {"range": {"prefix": self.prefix}, "consistency": consistency, "limit": 2,
                  "prefer_snapshot": True}
        values = []
        try:
            while True:
                page = self.driver.call(lambda client: client.scan(**fields, timeout=1))
                if not page.is_snapshot:
                    self.case.assertNotIn("page_token", fields)
                    return
                values += [item.value for item in page.items]
                fields["page_token"] = page.next_page_token
                if not page.next_page_token:
                    break
        except grpc.RpcError as error:
            self.case.assertIn("page_token", fields)
            self.case.assertRegex(error.details(), "^SNAPSHOT_LOST")
            return
        self.expect_total(values, consistency)

    def workers(self):
        return (self.transfer_with_conditions, self.transfer_with_increments, self.increment,
                self.increment, self.increment_without_retries, self.audit_with_txn,
                self.audit_with_scan, self.audit_with_pages)

    def expect_each_write_counted_once(self):
        balances = dict.fromkeys(self.accounts, OPENING_BALANCE)
        for source, target, amount in self.transfers:
            balances[source] -= amount
            balances[target] += amount
        self.case.assertEqual([int(each.value) for each in self.read(self.accounts)],
                              list(balances.values()))
        counter, unkeyed = (int(each.value)
                            for each in self.read((self.counter, self.unkeyed_counter)))
        self.case.assertEqual(sorted(self.counter_values), list(range(1, counter + 1)))
        outcomes = self.unkeyed_outcomes
        self.case.assertIn(unkeyed - outcomes["acknowledged"], range(outcomes["unknown"] + 1))
        print(f"{len(self.transfers)} transfers, {counter} increments with retries, and "
              f"{unkeyed} without: {dict(outcomes)}")
