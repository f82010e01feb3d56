"""A fixture for tests of users and permissions."""

import contextlib
import http.client
import unittest

from support import clients, harness
from support.keys import Keys, bearer

SHARDS = ("--total-shards", "4")


class UsersTest(unittest.TestCase):
    def setUp(self):
        self.keys = Keys()
        self.name = self._testMethodName[5:25]

    def start(self, *flags, name="", node_class=harness.Node):
        node = node_class(harness.make_directory(self.name + name), *SHARDS, *flags)
        self.addCleanup(node.kill)
        return node.start()

    def client(self, node):
        return clients.connect(self, node.rpc_address)

    @staticmethod
    def call(client, token, service, method, **fields):
        return client.method(service, method)(client.request(service, method, fields), timeout=60,
                                              metadata=bearer(token).items())

    @staticmethod
    def get(node, token, path="/kv/a"):
        return node.http("gateway", "GET", path, headers=bearer(token)).status

    def wait_for_status(self, node, token, status, path="/kv/a"):
        harness.wait_for(lambda: self.get(node, token, path) == status, f"{status} for {path}")

    def is_live(self, node):
        with contextlib.suppress(OSError, http.client.HTTPException):
            return self.get(node, None, "/healthz") == 200
        return False
