"""Checks deploy/docs/troubleshooting.md. Each symptom must be reproduced here, in the test listed
in ELSEWHERE, or in the tests of its alert, and the guide must quote the programs accurately."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import unittest

from support import harness, namespaces
from support.cluster import Cluster
from support.slow_disk import BROKEN, HANG, SlowDisk

GUIDE = (harness.SOURCE / "deploy/docs/troubleshooting.md").read_text("utf-8")

# Maps each symptom that is tested elsewhere to the test file and a string in that file.
ELSEWHERE = {
    "Requests are slow": ("faults/degraded_node_test.py", "test_tolerates_a_slow_disk"),
    "One shard is much larger": ("api/hash_tags_test.py", "listed_first_by_size"),
    "data.mdb: corrupt": ("faults/metadata_test.py", ": corrupt"),
    "DISK_FULL": ("faults/full_disk_test.py", "DISK_FULL"),
    "disk full; rejecting puts": ("faults/full_disk_test.py", "disk-full"),
    "catching-up": ("cluster/replication_test.py", "catching-up"),
    "Old data leaves no disk space for a repair":
        ("../unit/shardhost/repair/release_check_test.c", "SHARD_OP_RELEASE_DATA"),
    "cannot-replicate": ("cluster/ok_to_stop_test.py", "cannot-replicate"),
    "loopback-only": ("cluster/addresses_test.py", "loopback-only"),
    "another cluster expects a member":
        ("cluster/former_peers_test.py", "another cluster expects a member"),
    "The client sent no token": ("security/anonymous_test.py", "no user has the certificate"),
    "from the intermediate authority": ("security/issuers_test.py", "the intermediate authority"),
    "A user is unconfirmed": ("security/revived_users_test.py", "USERS_UNCONFIRMED"),
    "joining": ("cluster/replication_test.py", "joining"),
    "disk-full": ("../unit/shardhost/lifecycle/readiness_test.c", "disk-full"),
    "The cluster does not bootstrap": ("cluster/replication_test.py", "(no response)"),
    "missing: 10.0.0.3:7447 (no response)": ("cluster/replication_test.py", "(no response)"),
    "the cluster has 16 shards, but 32 are configured":
        ("cluster/replication_test.py", "the cluster has 16 shards"),
    "this node was removed from the cluster":
        ("cluster/decommission_test.py", "this node was removed from the cluster"),
    "this node was declared lost": ("backup/disaster_recovery_test.py", "declared lost"),
    "written by a newer version":
        ("../unit/shardhost/lifecycle/startup_test.c", "written by a newer version"),
    "the shard is quarantined": ("node/misconfiguration_test.py", "the shard is quarantined"),
    "slow event loop iteration": ("node/ops_test.py", "slow event loop iteration"),
    "shutdown timed out waiting for reads, flushes and compactions":
        ("../unit/shardhost/shardhost_test.c", "shutdown timed out waiting"),
    "grpc-port": ("security/malformed_http2_test.py", "grpc-port"),
    "NOT_LEADER": ("api/contract_test.py", "NOT_LEADER"),
    "A clock is wrong": ("faults/clocks_test.py", "shardhost_clock_offset_seconds"),
    "this port requires TLS": ("security/tls_test.py", "this port requires TLS"),
    "Requests fail with unknown token": ("security/users_test.py", "unknown token"),
    "no-users": ("security/users_test.py", "no-users"),
    "the cluster is not empty": ("backup/backup_test.py", "the cluster is not empty"),
    "backup.await_restore is set": ("backup/backup_test.py", "backup.await_restore is set"),
    "QUORUM_UNAVAILABLE": ("faults/failover_test.py", "QUORUM_UNAVAILABLE"),
}


def sections():
    """Returns the text of each symptom's section, including its heading."""
    return GUIDE.split("\n### ")[1:]


class Symptoms(unittest.TestCase):
    def node(self, name, *flags, **options):
        node = harness.Node(harness.make_directory(name), "--total-shards", "4", *flags,
                            keep_ports=True, **options)
        node.node_id = name.rsplit("-", 1)[-1]
        self.addCleanup(node.kill)
        return node

    def expect_reported(self, node, symptom, *more):
        """Checks that the guide contains `symptom`, and waits for it in the log or in /readyz."""
        self.assertTrue(symptom in GUIDE or symptom.split(":")[0] in GUIDE, symptom)

        def is_reported():
            text = node.log_path.read_text("utf-8").replace('","fields":{"reason":"', ": ")
            text += node.readyz()
            return all(words in text for words in (symptom, *more))
        harness.wait_for(is_reported, f"{node.log_path} to have: {symptom}")

    def test_every_symptom_has_a_test(self):
        here = pathlib.Path(__file__).read_text("utf-8").split("class Symptoms", 1)[1]
        self.assertGreater(len(sections()), 30)
        for section in sections():
            heading = section.split("\n")[0]
            # Single words and commands are too common to identify a symptom.
            messages = re.findall(r"`((?!norikvctl)[^`\s]+ [^`]+)`", section)
            with self.subTest(heading):
                self.assertTrue("\n\nAlert" in section or heading in here
                                or any(symptom in section for symptom in ELSEWHERE)
                                or any(message in here for message in messages),
                                "no test covers this symptom")
        for symptom, (test, words) in ELSEWHERE.items():
            with self.subTest(symptom):
                self.assertTrue(symptom in GUIDE, "the guide does not mention this symptom")
                source = (harness.SOURCE / "tests/system" / test).read_text("utf-8")
                self.assertTrue(words in source, f"{test} does not contain {words}")

    def test_an_excessive_reserve(self):
        disk = shutil.disk_usage(harness.BUILD)
        node = self.node("reserve-n0", "--set", f"disk.reserve_bytes={disk.total * 3 // 4}")
        node.start()
        self.expect_reported(node, "disk.reserve_bytes is more than half of the disk")
        self.assertIn(disk.total // 4,
                      [line.get("fields", {}).get("reserve_bytes") for line in node.log()])
        # This machine may not have a quarter of its disk free. Other tests change the free space
        # meanwhile, so either result is correct near that limit.
        share = disk.free / disk.total
        expected = [200] if share > 0.3 else [507] if share < 0.2 else [200, 507]
        self.assertIn(node.http("gateway", "PUT", "/kv/key", "value").status, expected)

    def test_a_single_node(self):
        node = self.node("one-n0")
        disk = SlowDisk(node)
        node.start()
        self.expect_reported(node, "bootstrapped a new cluster", "data_dir was empty")
        self.assertEqual(node.http("gateway", "PUT", "/kv/key", "value").status, 200)
        shutil.rmtree(node.data_dir / "run")
        self.expect_reported(node, "deleted files in data_dir/run")
        harness.wait_for(lambda: all((node.data_dir / f"run/{role}.json").exists()
                                     for role in (*harness.ROLES, "server")),
                         "run/ to be recreated")

        disk.set(HANG)
        waiting = subprocess.Popen([harness.CTL, "put", "key", "more", "--addr", node.rpc_address,
                                    "--timeout", "60s"], stdout=subprocess.DEVNULL)
        self.addCleanup(waiting.kill)
        self.expect_reported(node, "disk stalled: an I/O call has not returned")

        def is_rejected():
            put = subprocess.run([harness.CTL, "put", "other", "x", "--addr", node.rpc_address,
                                  "--timeout", "1s"], capture_output=True, text=True, check=False)
            return "OVERLOADED" in put.stderr
        harness.wait_for(is_rejected, "a put to be rejected")
        disk.set(0)
        self.assertEqual(waiting.wait(harness.TIMEOUT_S), 0)
        disk.set(BROKEN)
        with contextlib.suppress(OSError):
            node.http("gateway", "PUT", "/kv/key", "lost")
        self.expect_reported(node, "exiting after a fatal error: failed to write the Raft log")
        self.assertIn("A node restarts repeatedly or cannot open its data", GUIDE)
        harness.wait_for(lambda: sum(line["level"] == "ERROR" and line["target"].startswith(
            "shardhost") for line in node.log()) >= 3, "each start to fail with a reason")
        disk.set(0)
        node.kill()
        with open(sorted(node.data_dir.glob("raft/*.log"))[0], "r+b") as log:
            log.seek(600)
            log.write(b"broken")
        node.start(wait=False)
        self.expect_reported(node, "the raft log cannot be opened")
        self.assertNotEqual(node.wait_for_exit(), 0)
        self.assertIn("The server exits with status 78", GUIDE)
        node.flags = ("--set", "raft.lease_ms=1")
        node.start(wait=False)
        self.assertEqual(node.wait_for_exit(), 78)
        self.assertIn("raft.lease_ms", node.log_tail(3))

    def test_advertised_client_address(self):
        self.assertIn("Clients dial an unreachable address", GUIDE)
        node = self.node("advertise-n0", "--set", "advertise_rpc_addr=db.example:7447").start()
        self.assertIn(b'"db.example:7447"', node.http("gateway", "GET", "/meta/cluster").body)

    def test_different_secrets(self):
        nodes = Cluster(self, size=2, shards=4).nodes
        for number, node in enumerate(nodes):
            secret = node.directory / "cluster.secret"
            secret.touch(mode=0o600)
            secret.write_text(f"{number}" * 64)
            node.flags += ("--set", f"cluster.secret_file={secret}")
            node.start(wait=False)
        self.expect_reported(nodes[0], "a key from cluster.secret_file")

    def test_seeds(self):
        one = self.node("seeds-n0").start()
        other = self.node("seeds-n1").start()
        other.stop()
        other.flags += ("--seed-nodes", f"127.0.0.1:{one.rpc_port}")
        other.start(wait=False)
        self.expect_reported(other, "rejected peer: cluster ID mismatch")
        other.kill()
        other.node_id = "n0"
        shutil.rmtree(other.data_dir)
        other.start(wait=False)
        self.expect_reported(other, "node_id is already in use by a live node")
        other.wait_for_exit()
        self.expect_reported(other.start(wait=False), "this data directory was rejected")
        isolated = self.node("seeds-n2")
        isolated.flags += ("--seed-nodes", f"127.0.0.1:{isolated.rpc_port}")
        isolated.start(wait=False)
        self.expect_reported(isolated,
                             "missing: another store, because this node is the only seed",
                             "to start a single-node cluster, set cluster.bootstrap_expect to 1")
        isolated.kill()
        isolated.flags += ("--set", "cluster.bootstrap_expect=1")
        isolated.start()

    def test_seed_name_resolves_to_several_nodes(self):
        """The seed name resolves to several nodes, as that of a headless Service does."""
        hosts = harness.make_directory("hosts") / "hosts"
        hosts.write_text("127.0.0.1 localhost\n127.0.0.1 db.example\n127.0.0.2 db.example\n")
        nodes = [self.node(f"several-n{i}") for i in range(2)]
        port, http = nodes[0].rpc_port, nodes[0].http_port
        for i, node in enumerate(nodes):
            node.wrapper = namespaces.bind_mount(hosts, "/etc/hosts")
            node.address_flags = lambda i=i: ("--rpc-addr", f"127.0.0.{i + 1}:{port}",
                                              "--http-addr", f"127.0.0.{i + 1}:{http}")
            node.flags += ("--seed-nodes", f"db.example:{port}")
            node.start(wait=False)
        self.expect_reported(nodes[0], "several nodes: set cluster.bootstrap_expect")

    def test_standalone_process_cannot_find_gossip(self):
        # The resolver rejects a name with an empty label without sending a query.
        seeds = {"no seed name resolves to an address": "gossip..example:7447",
                 "no seed responds": f"127.0.0.1:{harness.free_port()}"}
        processes = {reason: harness.Role(harness.make_directory(f"search-{i}"), "admin",
                                          "--seed-nodes", seed)
                     for i, (reason, seed) in enumerate(seeds.items())}
        for process in processes.values():
            self.addCleanup(process.kill)
            process.start(wait=False)
        for reason, process in processes.items():
            self.expect_reported(process, "no gossip process is reachable", reason, seeds[reason])

    def test_shard_count_mismatch_and_unreachable_seed(self):
        one, other = Cluster(self, size=2, shards=4).nodes
        correct_flags, one.flags = one.flags, (*one.flags[:-1], "8")
        for node in (one, other):
            node.start(wait=False)
        for node in (one, other):
            self.expect_reported(node, "cluster.total_shards differs")
        one.kill()
        one.flags = correct_flags
        one.start()
        other.wait_ready()
        self.assertEqual(other.http("gateway", "PUT", "/kv/key", "value").status, 200)
        other.stop()
        one.stop()
        self.expect_reported(one.start(wait=False), "no seed is reachable",
                             f"127.0.0.1:{other.rpc_port}")

    def test_bootstrapping_node_dies(self):
        """Starts only two of the three nodes, so that one of them commits to joining the cluster
        that the other is bootstrapping."""
        nodes = Cluster(self, size=3, shards=4).nodes
        for node in nodes[:2]:
            node.start(wait=False)

        def have_agreed():
            return all(f"{node.node_id}, " in node.readyz() for node in nodes[:2])
        harness.wait_for(have_agreed, "both nodes to agree on the bootstrapping node")
        logs = "".join(node.log_path.read_text("utf-8") for node in nodes[:2])
        bootstrapper = nodes[int(re.search(r'"bootstrap_node":"n(\d)"', logs)[1])]
        bootstrapper.kill()
        self.expect_reported(nodes[1] if bootstrapper is nodes[0] else nodes[0],
                             "which must bootstrap the cluster")

    def test_three_nodes(self):
        nodes = Cluster(self, "--set", "lsm.memtable_bytes=65536", shards=4).start().nodes
        # Write enough data to flush tables to disk.
        for i in range(80):
            self.assertEqual(nodes[0].http("gateway", "PUT", f"/kv/{i}", f"{i}" * 8000).status, 200)
        victim = nodes[2]
        logs = "".join(node.log_path.read_text("utf-8") for node in nodes)
        self.assertIn("joined a cluster because data_dir was empty", logs)
        with victim.paused("gossip"):
            self.assertIn("is responding, but its gossip process is not", GUIDE)
            harness.wait_for(
                lambda: "is responding, but its gossip process is not"
                in nodes[0].ctl("status").stdout,
                "norikvctl status to report the gossip failure")
        for corrupt, symptom in (
                (lambda: shutil.rmtree(victim.data_dir / "raft"),
                 "other nodes have copies, so the data was moved to data_dir/lost/"),
                (lambda: os.truncate(victim.data_dir / "meta/gossip/data.mdb", 5000),
                 "renamed corrupt metadata file")):
            victim.kill()
            corrupt()
            victim.start(wait=False)
            self.expect_reported(victim, symptom)
            victim.wait_ready()
            shards = json.loads(victim.http("shardhost", "GET", "/health").body)["shards"]
            self.assertEqual(len(shards), 4, "the node became ready without its replicas")
        victim.kill()
        nodes[1].kill()
        self.assertIn("Shards have no leader", GUIDE)

        def shards():
            done = nodes[0].ctl("shards")
            return done.returncode == 1 and "unavailable" in done.stdout
        harness.wait_for(shards, "norikvctl shards to report the lost quorum")
        nodes[0].kill()
        for manifest in victim.data_dir.glob("lsm/shard-*/manifest*"):
            manifest.write_bytes(b"broken" * 300)
        victim.start(wait=False)
        self.expect_reported(victim, "replicas-corrupt")
        victim.kill()
        shutil.rmtree(victim.data_dir)
        # The symptom lasts only until the replicas have been copied, which can take less time than
        # one poll. Stall the copies by forcing the use of snapshots and throttling them.
        flags = victim.flags
        for node in nodes:
            node.flags += ("--set", "raft.retained_log_bytes=0",
                           "--set", "raft.snapshot_rate_limit_bytes_per_s=1")
            node.start(wait=False)
        self.expect_reported(victim, "replicas-lost")
        victim.kill()
        victim.flags = flags
        victim.start()


if __name__ == "__main__":
    namespaces.main()
