"""Tests health, readiness, log events and `norikvctl ok-to-stop` during node and network
failures."""

import json
import shutil
import subprocess
import unittest

from support import harness, namespaces, network
from support.cluster import Cluster
from support.keys import Keys

SHARDS = 64


class OkToStop(unittest.TestCase):
    def setUp(self):
        self.nodes = Cluster(self, shards=SHARDS, network=network.Network(self)).start().nodes
        harness.wait_healthy(*self.nodes)

    def expect_allowed(self, node_id, via=0):
        result = self.nodes[via].ctl("ok-to-stop", "--wait", "30s", node_id)
        self.assertEqual((result.returncode, result.stdout),
                         (0, f"ok to stop {node_id}: every shard keeps a quorum\n"), result.stderr)

    def expect_rejected(self, *node_ids, via=0):
        """Returns the response after checking that it lists every shard."""
        result = self.nodes[via].ctl("ok-to-stop", "--json", *node_ids)
        self.assertEqual(result.returncode, 1, result.stdout + result.stderr)
        response = json.loads(result.stdout)
        self.assertFalse(response["ok"])
        listed = [shard for group in response["at_risk"] for shard in group["shards"]]
        self.assertEqual(sorted(listed), list(range(SHARDS)))
        self.assertTrue(any(group["system_shard"] for group in response["at_risk"]))
        return response

    def test_a_healthy_cluster_allows_one_node_to_stop(self):
        for node in self.nodes:
            self.expect_allowed(node.node_id)
        self.assertIn("any one node may fail", self.nodes[0].ctl("status").stdout)
        self.expect_rejected("n1", "n2")
        self.assertIn(f"system, 0-{SHARDS - 1}\n",
                      self.nodes[0].ctl("ok-to-stop", "n1", "n2").stdout)
        for words, error in ((("n1", "n7"), "unknown node: n7"), (("n 1",), "valid node IDs"),
                             ((), "at least one"), (("--self",), "requires NORIKV_NODE_ID"),
                             (("--retry-errors", "n1"), "requires --wait")):
            result = self.nodes[0].ctl("ok-to-stop", *words)
            self.assertEqual(result.returncode, 2, words)
            self.assertIn(error, result.stderr)
        result = self.nodes[0].ctl("ok-to-stop", "--self", "--wait", "30s", NORIKV_NODE_ID="n2")
        self.assertEqual(result.stdout, "ok to stop n2: every shard keeps a quorum\n")

    def test_a_node_that_was_just_killed_does_not_count(self):
        first, second, victim = self.nodes
        victim.kill()
        self.assertIn("n2", self.expect_rejected("n1")["lagging_nodes"])
        self.expect_allowed("n2")
        self.assertEqual([first.readyz_state(), second.readyz_state()], ["ok", "ok"])
        lost = harness.wait_for(lambda: first.log_fields("redundancy lost"),
                                "the loss to be logged")
        self.assertEqual(lost[-1]["nodes"], "n2")
        harness.wait_for(lambda: sum(node.log_fields("shard leaders changed")[-1]["leading"]
                                     for node in (first, second)
                                     if node.log_fields("shard leaders changed")) == SHARDS + 1,
                         "the new leaders to be logged")
        victim.start(wait=False)
        self.expect_allowed("n1")
        harness.wait_for(lambda: first.log_fields("redundancy restored"),
                         "the recovery to be logged")
        self.assertLess(len(first.log_fields("shard leaders changed")), SHARDS / 8)

    def test_a_partial_partition_protects_the_node_that_reaches_both_sides(self):
        first, second, third = self.nodes
        network.cut(second, third)
        self.expect_rejected("n0")
        harness.wait_for(lambda: first.page("gateway", "/health")["status"] == "degraded",
                         "a degraded cluster")
        network.heal(second, third)
        self.expect_allowed("n0")

    def test_an_idle_cluster_detects_a_path_that_drops_jumbo_frames(self):
        first, second, isolated = self.nodes
        for node in self.nodes:
            network.ip("link", "set", node.machine.veth, "mtu", "9000")
            node.machine.run("ip", "link", "set", "eth0", "mtu", "9000")
        network.ip("link", "set", network.BRIDGE, "mtu", "9000")
        network.drop_large_packets(isolated, first, second, max_bytes=8000)

        # Restart the node, because TCP negotiates the segment size only when a connection is
        # opened.
        isolated.stop()
        isolated.start(wait=False)
        self.expect_isolated(isolated)

    def test_an_idle_cluster_detects_a_path_that_drops_large_packets(self):
        first, second, isolated = self.nodes
        network.drop_large_packets(isolated, first, second)
        self.expect_rejected("n1")
        self.expect_isolated(isolated)

    def expect_isolated(self, isolated):
        harness.wait_for(lambda: isolated.readyz_state() == "cannot-replicate", "n2 to be unready")
        self.assertEqual([node.readyz_state() for node in self.nodes[:2]], ["ok", "ok"])
        status = self.nodes[0].ctl("status")
        self.assertEqual(status.returncode, 1, status.stdout)
        self.assertNotIn("any one node may fail", status.stdout)
        self.expect_rejected("n1")
        self.expect_allowed("n2")
        network.pass_large_packets(*self.nodes)
        self.expect_allowed("n1")
        isolated.wait_ready()
        harness.wait_healthy(*self.nodes)


class RetryErrors(unittest.TestCase):
    def expect_retried(self, error, repair, *words):
        """Checks that the command reports the error, and succeeds after repair() has run."""
        with subprocess.Popen([harness.CTL, "ok-to-stop", "--wait", f"{harness.TIMEOUT_S}s",
                               "--retry-errors", "n1", *words], text=True,
                              stdout=subprocess.PIPE, stderr=subprocess.PIPE) as check:
            self.assertRegex(check.stderr.readline(), f"{error}.*; retrying$")
            repair()
            output, errors = check.communicate()
        self.assertEqual((check.returncode, output),
                         (0, "ok to stop n1: every shard keeps a quorum\n"), errors)

    def test_the_check_outlasts_wrong_credentials_and_a_stopped_gateway(self):
        keys, wrong = Keys(), Keys()
        node = Cluster(self, *keys.secret, "--set", "auth.required=true", shards=4,
                       network=network.Network(self)).start().nodes[0]
        words = ("--addr", node.rpc_address, "--secret-file", wrong.secret_file)
        self.expect_retried("cluster secret",
                            lambda: shutil.copy(keys.secret_file, wrong.secret_file), *words)
        node.stop()
        self.expect_retried("cannot connect", node.start, *words)

    def test_a_missing_host_name_ends_the_wait_but_a_dns_outage_does_not(self):
        network.require_private_namespace()

        def last_error(name_service, wait):
            config = harness.make_directory(name_service) / "nsswitch.conf"
            config.write_text(f"hosts: {name_service}\n", "utf-8")
            result = subprocess.run(
                [*namespaces.bind_mount(config, "/etc/nsswitch.conf"), harness.CTL,
                 "ok-to-stop", "--addr", "norikv.example:7447", "--wait", wait, "--retry-errors",
                 "n1"],
                capture_output=True, text=True, check=False, timeout=harness.TIMEOUT_S)
            self.assertEqual(result.returncode, 2, result.stderr)
            self.assertIn("; retrying\n", result.stderr)
            return result.stderr.splitlines()[-1]
        self.assertIn("the host name does not exist", last_error("files", "1h"))

        # No DNS server is reachable from the test's network namespace.
        self.assertNotIn("does not exist", last_error("dns", "3s"))


class Authorization(unittest.TestCase):
    def test_only_operators_and_administrators_may_run_the_check(self):
        keys = Keys()
        directory = harness.make_directory("authorization")
        node = harness.Node(directory, "--total-shards", "4", *keys.secret).start()
        self.addCleanup(node.kill)
        for name, rights in (("reader", ("--read", "")), ("operator", ("--operator",)),
                             ("admin", ("--admin",))):
            (directory / name).write_text(keys.user(node, "add", name, *rights))
            (directory / name).chmod(0o600)

        def check(*credentials):
            return node.ctl("ok-to-stop", node.node_id, *credentials)
        harness.wait_for(lambda: check().returncode == 2, "anonymous callers to be rejected")
        self.assertIn("may not operate", check("--token-file", directory / "reader").stderr)

        # The only node of a cluster can never stop safely.
        for name in ("operator", "admin"):
            self.assertEqual(check("--token-file", directory / name).returncode, 1)


if __name__ == "__main__":
    network.main()
