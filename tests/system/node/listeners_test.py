"""Tests where a node listens if its addresses are not set, and that this default never cuts off its
clients or peers silently.

The nodes use the default ports, so this program runs in its own network namespace."""

import shutil
import unittest

from support import harness, keys, network, releases

EXIT_CONFIG = 78
WILDCARDS = ("--rpc-addr", "0.0.0.0:7447", "--http-addr", "0.0.0.0:8080")
LOOPBACK = ("--rpc-addr", "127.0.0.1:7447", "--http-addr", "127.0.0.1:8080")


class Listeners(unittest.TestCase):
    def setUp(self):
        network.require_private_namespace()
        self.node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1][:30]))
        self.node.address_flags = lambda: ("--total-shards", "2")
        self.addCleanup(self.node.kill)

    def start(self, *flags):
        self.node.flags = flags
        return self.node.start()

    def reason_for_exit(self, *flags):
        self.node.flags = flags
        self.assertEqual(self.node.start(wait=False).wait_for_exit(), EXIT_CONFIG)
        return self.node.log_fields("cannot start")[-1]["reason"]

    def test_unsecured_node_listens_on_loopback_and_restarts(self):
        self.assertEqual(self.start().request("PUT", "key", "value")[0], 200)
        self.assertEqual(network.listening_hosts(), {"127.0.0.1"})
        self.node.kill()
        shutil.rmtree(self.node.data_dir / "run")
        self.assertEqual(self.start().value_of("key"), b"value")

    def test_secret_alone_does_not_open_the_ports(self):
        self.start(*keys.Keys().secret)
        self.assertEqual(network.listening_hosts(), {"127.0.0.1"})

    def test_node_that_stops_requiring_authentication_exits(self):
        secret = keys.Keys().secret
        self.start(*secret, "--set", "auth.required=true")
        self.assertNotIn("127.0.0.1", network.listening_hosts())
        self.assertEqual(self.node.stop(), 0)
        self.assertIn("rpc_addr and http_addr default to loopback", self.reason_for_exit(*secret))

    def test_exposed_node_exits_until_each_address_is_chosen(self):
        self.assertEqual(self.start(*WILDCARDS).request("PUT", "key", "value")[0], 200)
        self.assertEqual(self.node.stop(), 0)
        self.assertIn("but rpc_addr and http_addr default", self.reason_for_exit())
        self.assertIn("but http_addr defaults", self.reason_for_exit(*WILDCARDS[:2]))
        self.assertIn("but rpc_addr defaults", self.reason_for_exit(*WILDCARDS[2:]))
        self.assertEqual(self.start(*LOOPBACK).stop(), 0)
        self.assertEqual(self.start().value_of("key"), b"value")

    def test_data_directory_of_an_earlier_release_counts_as_exposed(self):
        recorded, _ = releases.unpack("0.12.0", "recorded")
        self.node.node_id = "n0"
        (recorded / "n0").rename(self.node.data_dir)
        self.assertIn("but rpc_addr and http_addr default", self.reason_for_exit())

    def test_new_node_with_a_remote_seed_exits(self):
        remote = f"{network.address_of(1)}:7447"
        reason = self.reason_for_exit("--seed-nodes", f"127.0.0.1:7447,{remote}")
        self.assertIn(f"remote address {remote}, but rpc_addr", reason)
        self.start("--seed-nodes", "127.0.0.1:7447", "--set", "cluster.bootstrap_expect=1")
        self.assertEqual(network.listening_hosts(), {"127.0.0.1"})


if __name__ == "__main__":
    network.main()
