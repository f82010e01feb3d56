"""Checks that Scan, Batch, Txn, Increment and Watch stay within a user's permissions.

Users with random permissions send random requests. A model predicts whether each request is
allowed and what it returns, and the store must equal the model after every round."""

import collections
import hashlib
import json
import random
import urllib.parse
from base64 import b64decode, b64encode

import grpc

from support import harness
from support.keys import bearer, settings
from support.users import UsersTest

ROUNDS = 200 if harness.LONG else 4
REQUESTS_PER_ROUND = 400

# The keys share prefixes and hash tags, and include the extreme byte values. The prefixes b"a" and
# b"b" are adjacent, so together they permit ranges that neither permits alone.
PREFIXES = (b"", b"a", b"b", b"a\0", b"a\xff", b"{t}", b"{t}a", b"{t}b", b"\xff", b"\xff\xff")
SUFFIXES = (b"", b"\0", b"a", b"\xff")
KEYS = sorted({prefix + suffix for prefix in PREFIXES for suffix in SUFFIXES} - {b""})
TAGGED_KEYS = [key for key in KEYS if key.startswith(b"{t}")]

NEEDS = {"get": {"read"}, "check": {"read"}, "put": {"write"}, "delete": {"write"},
         "increment": {"read", "write"}}
DENIED = grpc.StatusCode.PERMISSION_DENIED


def successor(prefix):
    """Returns the first key after all keys with this prefix, or b"" if there is no such key."""
    stem = prefix.rstrip(b"\xff")
    return stem and stem[:-1] + bytes([stem[-1] + 1])


def in_range(key, prefix=b"", start=b"", end=b""):
    return key.startswith(prefix) and key >= start and (not end or key < end)


# Every bound of a range or a permission is in this set. A range that includes a forbidden key
# therefore includes a forbidden key from this set.
BOUNDS = sorted({*KEYS, *map(successor, KEYS), b"", b"\0"})


class User:
    def __init__(self, rng, token):
        self.token = token
        self.prefixes = {right: rng.sample(PREFIXES, rng.choice((0, 1, 2, 4)))
                         for right in ("read", "write")}

    def __repr__(self):
        return repr(self.prefixes)

    def may(self, kind, key):
        return all(key.startswith(tuple(self.prefixes[right])) for right in NEEDS[kind])

    def may_read_range(self, key_range):
        return all(self.may("get", key) for key in BOUNDS if in_range(key, **key_range))


class Model(UsersTest):
    def setUp(self):
        super().setUp()
        self.node = self.start(*self.keys.secret,
                               *settings(auth__admin_token_file=self.keys.root_file))
        self.stub = self.client(self.node)
        self.rng = random.Random(harness.SEED)
        self.store = {}
        self.seen = collections.Counter()
        harness.print_replay_command()

    def send(self, user, method, **fields):
        """Returns the response, or None if permission was denied."""
        try:
            return self.call(self.stub, user.token, "Kv", method, **fields)
        except grpc.RpcError as error:
            self.assertEqual(error.code(), DENIED, (user, method, fields, error.details()))
            return None

    def expect_access(self, name, was_allowed, is_allowed, *context):
        self.assertEqual(was_allowed, is_allowed, (name, *context))
        self.seen[name, is_allowed] += 1

    def add_users(self, number):
        users = [User(self.rng, f"{number:016}{i:016}") for i in range(8)]
        for i, user in enumerate(users):
            if number > 0:
                self.call(self.stub, self.keys.root, "Admin", "RemoveUser", name=f"user{i}")
            self.call(self.stub, self.keys.root, "Admin", "AddUser", name=f"user{i}",
                      token_sha256=hashlib.sha256(user.token.encode()).digest(), **user.prefixes)
        self.wait_for_status(self.node, users[-1].token, 200, "/meta/cluster")
        return users

    def random_operations(self, kinds, keys):
        """Returns a list of (kind, fields) pairs with distinct keys."""
        operations = []
        for key in self.rng.sample(keys, self.rng.randint(1, 3)):
            kind = self.rng.choice(kinds)
            extra = {"put": {"value": b"%d" % self.rng.randrange(10**9)}, "increment": {"delta": 1}}
            operations.append((kind, {"key": key, **extra.get(kind, {})}))
        return operations

    def random_range(self):
        """Returns a range that is not empty."""
        while True:
            key_range = {name: self.rng.choice(choices)
                         for name, choices in (("prefix", PREFIXES), ("start", BOUNDS),
                                               ("end", BOUNDS)) if self.rng.random() < 0.6}
            if any(in_range(key, **key_range) for key in KEYS):
                return key_range

    def items_in(self, key_range):
        return sorted(item for item in self.store.items() if in_range(item[0], **key_range))

    def apply(self, kind, fields, response):
        """Applies a successful operation to the model and checks its response."""
        key = fields["key"]
        if kind == "get":
            self.assertEqual(response.value, self.store.get(key, b""))
        elif kind == "put":
            self.store[key] = fields["value"]
        elif kind == "delete":
            self.store.pop(key, None)
        elif kind == "increment":
            self.store[key] = b"%d" % (int(self.store.get(key, 0)) + 1)
            self.assertEqual(response.value, int(self.store[key]))

    def increment(self, user):
        kind, fields = self.random_operations(["increment"], KEYS)[0]
        response = self.send(user, "Increment", **fields)
        self.expect_access(kind, response is not None, user.may(kind, fields["key"]), user, fields)
        if response is not None:
            self.apply(kind, fields, response)

    def batch(self, user):
        operations = self.random_operations(["get", "put", "delete", "increment"], KEYS)
        response = self.send(user, "Batch", ops=[{kind: fields} for kind, fields in operations])
        for (kind, fields), result in zip(operations, response.results, strict=True):
            self.expect_access(f"batch {kind}", result.code == 0, user.may(kind, fields["key"]),
                               user, fields, result)
            if result.code == 0:
                self.apply(kind, fields, getattr(result, kind))
            else:
                self.assertEqual(result.code, DENIED.value[0])
                self.assertEqual([field.name for field, _ in result.ListFields()],
                                 ["code", "message"])

    def txn(self, user):
        kinds = self.rng.choice((["get"], ["put", "delete", "increment", "check"]))
        operations = self.random_operations(kinds, TAGGED_KEYS)
        response = self.send(user, "Txn", ops=[{kind: fields} for kind, fields in operations])
        self.expect_access(f"txn {kinds[0]}", response is not None,
                           all(user.may(kind, fields["key"]) for kind, fields in operations),
                           user, operations)
        if response is None:
            return
        self.assertEqual(response.succeeded, all(fields["key"] in self.store
                                                 for kind, fields in operations if kind == "check"))
        for (kind, fields), result in zip(operations, response.results, strict=True):
            if response.succeeded:
                self.apply(kind, fields, getattr(result, kind))

    def scan(self, user):
        fields = {"range": self.random_range(), "reverse": self.rng.random() < 0.5, "limit": 3}
        page = self.send(user, "Scan", **fields)
        self.expect_access("scan", page is not None, user.may_read_range(fields["range"]),
                           user, fields)
        if page is None:
            return
        items = list(page.items)
        while page.next_page_token:
            page = self.send(user, "Scan", **fields, page_token=page.next_page_token)
            items += page.items
        self.assertEqual([(item.key, item.value) for item in items],
                         sorted(self.items_in(fields["range"]), reverse=fields["reverse"]))

    def scan_with_foreign_token(self, user):
        """Continues an administrator's scan of all keys, with a range that the user chooses."""
        fields = {"reverse": self.rng.random() < 0.5}
        fields["page_token"] = self.call(self.stub, self.keys.root, "Kv", "Scan", **fields,
                                         limit=self.rng.randint(1, 8)).next_page_token
        try:
            page = self.call(self.stub, user.token, "Kv", "Scan", **fields,
                             range=self.rng.choice(({}, self.random_range())))
        except grpc.RpcError as error:
            self.assertIn(error.code(), (DENIED, grpc.StatusCode.INVALID_ARGUMENT))
            return
        self.assertEqual([item.key for item in page.items if not user.may("get", item.key)], [])

    def watch(self, user):
        """Checks the initial state, and then writes to keys inside and outside the target."""
        key = self.rng.choice(KEYS)
        if self.rng.random() < 0.3:
            target, key_range = {"key": key}, {"start": key, "end": key + b"\0"}
            is_allowed = user.may("get", key)
        else:
            key_range = self.random_range()
            target, is_allowed = {"range": key_range}, user.may_read_range(key_range)
        stream = self.stub.watch(timeout=60, metadata=bearer(user.token).items(),
                                 send_initial_state=True, **target)
        self.addCleanup(stream.cancel)
        copy = {}

        def read_until(is_done):
            for response in stream:
                for event in response.events:
                    self.assertTrue(in_range(event.kv.key, **key_range), (target, event))
                    copy[event.kv.key] = event.kv.value
                    if event.type != event.PUT:
                        del copy[event.kv.key]
                if is_done(response):
                    return
        try:
            read_until(lambda response: response.synced)
        except grpc.RpcError as error:
            self.assertEqual((error.code(), copy), (DENIED, {}))
            self.expect_access("watch", False, is_allowed, user, target)
            return
        self.expect_access("watch", True, is_allowed, user, target)
        self.assertEqual(sorted(copy.items()), self.items_in(key_range))
        inside = self.rng.choice([key for key in KEYS if in_range(key, **key_range)])
        for key in (*self.rng.sample(KEYS, 3), inside):
            self.store[key] = b"%d" % self.rng.randrange(10**9)
            self.call(self.stub, self.keys.root, "Kv", "Put", key=key, value=self.store[key])
        read_until(lambda _: sorted(copy.items()) == self.items_in(key_range))
        stream.cancel()

    def scan_over_http(self, user):
        key_range = self.random_range()
        query = urllib.parse.urlencode(key_range, quote_via=urllib.parse.quote)
        response = self.node.http("gateway", "GET", f"/kv?{query}", headers=bearer(user.token))
        self.assertIn(response.status, (200, 403))
        self.expect_access("HTTP scan", response.status == 200, user.may_read_range(key_range),
                           user, key_range)
        if response.status == 200:
            keys = [item["key"].encode() if "key" in item else b64decode(item["key_base64"])
                    for item in json.loads(response.body)["items"]]
            self.assertEqual(keys, [key for key, _ in self.items_in(key_range)])

    def txn_over_http(self, user):
        keys = self.rng.sample(TAGGED_KEYS, 2)
        body = {"ops": [{"put": {"key_base64": b64encode(key).decode(), "value": "7"}}
                        for key in keys]}
        response = self.node.http("gateway", "POST", "/txn", json.dumps(body),
                                  {**bearer(user.token), "Content-Type": "application/json"})
        self.assertIn(response.status, (200, 403))
        self.expect_access("HTTP txn", response.status == 200,
                           all(user.may("put", key) for key in keys), user, keys)
        if response.status == 200:
            self.store.update(dict.fromkeys(keys, b"7"))

    def test_random_requests_neither_reveal_nor_change_forbidden_keys(self):
        requests = (self.increment, self.batch, self.batch, self.txn, self.txn, self.scan,
                    self.scan_with_foreign_token, self.watch, self.scan_over_http,
                    self.txn_over_http)
        for number in range(ROUNDS):
            users = self.add_users(number)
            for _ in range(REQUESTS_PER_ROUND):
                self.rng.choice(requests)(self.rng.choice(users))
            stored = self.call(self.stub, self.keys.root, "Kv", "Scan").items
            self.assertEqual({item.key: item.value for item in stored}, self.store)
        print(f"{self.seen.total()} decisions: {dict(self.seen)}")

        # Every kind of request must have been both allowed and denied.
        self.assertEqual([name for name, allowed in self.seen if not self.seen[name, not allowed]],
                         [])


if __name__ == "__main__":
    harness.main()
