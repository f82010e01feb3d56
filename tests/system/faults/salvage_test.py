"""Tests nodes whose corrupt data no peer can repair. A node must serve correct data, or report the
fault and name a command after which it serves its intact shards."""

import json
import random
import re
import shutil
import subprocess
import time
import unittest

from support import harness
from support.cluster import Cluster

SHARDS = 8
TRIALS = 200 if harness.LONG else 10

# Each trial corrupts a file of the next kind.
PATTERNS = ("raft/*.log", "lsm/shard-*/*.sst", "lsm/shard-*/manifest", "meta/shardhost/data.mdb",
            "raft/*.log", "registry", "raft/*.log", "lsm/shard-*/*.sst", "meta/*/data.mdb", "**/*")


def run_salvage(node):
    return subprocess.run([*node.command(), "--salvage"], check=True, stdout=subprocess.PIPE,
                          text=True).stdout


def salvage(node):
    """Runs the command that the node's log names, and returns its output."""
    program, flag = re.search(r'run \\"(norikv-\w+) (--\S+)\\"',
                              node.log_path.read_text("utf-8")).groups()
    return subprocess.run([harness.program(program.removeprefix("norikv-")), flag,
                           *node.command()[1:]], check=True, stdout=subprocess.PIPE,
                          text=True).stdout


def wait_joining(*nodes):
    harness.wait_for(lambda: all(node.readyz_state() == "joining" and node.readyz("gateway")
                                 for node in nodes), "new stores")


def recover(*lost):
    """Runs the command that the plan prints, once the plan lists the nodes as surviving."""
    node = lost[0]
    names = [other.node_id for other in lost]

    def plan():
        output = node.ctl("recover", "--lost", ",".join(names)).stdout
        return (re.search("Surviving nodes: .*" + ".*".join(names), output)
                and re.search(r"recover --lost .* --confirm", output))
    result = node.ctl(*harness.wait_for(plan, "a recovery plan")[0].split())
    assert result.returncode == 0, result


def status_of(node):
    return node.ctl("status").stdout


def release(case, node, directory):
    """Deletes a directory with the command that status prints for it. A node offers the directory
    only while gossip reports a leader for every shard, which is briefly untrue during each of the
    leader transfers that follow a recovery."""
    def has_notice():
        problems = json.loads(node.ctl("status", "--json").stdout)["problems"]
        return any(problem["code"] == f"{directory.upper()}_DATA_LEFT"
                   and node.node_id in problem["nodes"] for problem in problems)

    def is_recommended():
        status = node.ctl("status")
        return (status.returncode == 0
                and re.search(rf"norikvctl release-data \S+ {directory}", status.stdout))

    def release_data(data):
        return node.ctl("release-data", "--yes", node.node_id, data).stdout
    harness.wait_for(lambda: has_notice() and is_recommended(), "a notice in a healthy cluster")
    case.assertIn("no data", release_data("tables"))
    harness.wait_for(lambda: f"deleting data_dir/{directory}" in release_data(directory),
                     "the node to offer the directory")
    harness.wait_for(lambda: not (node.data_dir / directory).exists(), "the deletion")
    harness.wait_for(lambda: not has_notice(), "the notice to disappear")


def flip_written_bit(path, rng):
    """Flips a random bit before the zeros that are preallocated at the end of a file."""
    data = bytearray(path.read_bytes())
    offset = rng.randrange(len(data.rstrip(b"\0")) or len(data))
    data[offset] ^= 1 << rng.randrange(8)
    path.write_bytes(data)
    return offset


class OneNode(unittest.TestCase):
    """The node has keys that are only in tables, in tables and the log, and only in the log."""

    @classmethod
    def setUpClass(cls):
        cls.template = cls.make_node("template").start()
        rng = random.Random(1)
        cls.history = {f"key{i}": [] for i in range(48)}
        while len(list(cls.template.data_dir.glob("raft/*.log"))) < 2:
            assert cls.template.request("PUT", "filler", rng.randbytes(60000))[0] == 200
        for step, share in (("old", 1), ("flushed", 2), ("logged", 6)):
            for key in list(cls.history)[::share]:
                value = f"{step} {key} ".encode() + rng.randbytes(200)
                assert cls.template.request("PUT", key, value)[0] == 200
                cls.history[key].append(value)
            if step != "logged":
                assert cls.template.ctl("flush", "--all").returncode == 0
        first_segment = cls.template.data_dir / "raft/0000000000000001.log"
        harness.wait_for(lambda: not first_segment.exists(), "the log to be truncated")
        assert cls.template.stop() == 0

    @staticmethod
    def make_node(name):
        return harness.Node(harness.make_directory(name), "--total-shards", str(SHARDS),
                            "--set", "raft.segment_bytes=4MiB")

    def copy_node(self, name):
        node = self.make_node(name)
        self.addCleanup(node.kill)
        shutil.copytree(self.template.data_dir, node.data_dir,
                        ignore=shutil.ignore_patterns("*.bus*"))
        return node

    def start(self, node):
        """Starts the node, and returns False if its shardhost rejects the data directory."""
        def outcome():
            if "--salvage" in node.log_path.read_text("utf-8"):
                return "rejected"
            return all(map(node.is_ready, node.roles)) and "ready"
        node.log_path.write_text("")
        node.start(wait=False)
        try:
            if harness.wait_for(outcome, "the node to start or fail") == "ready":
                return True
        except AssertionError:
            if outcome() != "rejected":
                raise
        node.kill()
        return False

    def start_salvaged(self, node, report):
        """Follows the instructions in the report of a salvage."""
        if "recover --lost" in report:
            node.start(wait=False)
            wait_joining(node)
            recover(node)
            node.wait_ready()
        else:
            self.assertTrue(self.start(node), report)

    def read_keys(self, node):
        """Checks every value that the node serves, and returns the error of each other key."""
        def read(key):
            status, body = node.request("GET", key)
            if status != 200 and status not in harness.RETRYABLE_STATUSES:
                self.assertNotEqual(status, 404, key)
            error = re.search(rb"SHARD_QUARANTINED|AWAITING_RESTORE", body)
            return (status == 200 or error) and (status, error[0] if status != 200 else body)
        errors = {}
        for key, values in self.history.items():
            status, body = harness.wait_for(lambda key=key: read(key), f"a response for {key}")
            if status == 200:
                self.assertEqual(body, values[-1], key)
            else:
                errors[key] = body.decode()
        return errors

    def expect_closed_shards(self, node, errors):
        """Checks that the unavailable keys are reported, and that their shards can be reopened."""
        self.assertEqual(set(errors.values()), {"AWAITING_RESTORE"})
        harness.wait_for(lambda: node.ctl("status").returncode == 1, "status to report the shards")
        harness.wait_for(lambda: node.ctl("accept", "--yes", "--shards",
                                          f"0-{SHARDS - 1}").returncode == 0, "the shards to open")
        for key in errors:
            body = node.value_of(key)
            self.assertTrue(body in self.history[key] or b"NOT_FOUND" in body.upper(), key)

    def run_trial(self, node):
        """Returns how the node has handled its corrupt file."""
        outcome = "served"
        if not self.start(node):
            report = salvage(node)
            self.start_salvaged(node, report)
            outcome = "salvaged"
        elif "skipped corrupt raft log records" in node.log_path.read_text("utf-8"):
            outcome = "skipped"
        errors = self.read_keys(node)
        if outcome == "salvaged" and errors:
            self.assertRegex(report, "are closed|recover --lost")
        elif errors or node.metric("shardhost_quarantined_shards") > 0:
            self.assertLess(len(errors), len(self.history) / 2)
            harness.wait_for(lambda: "recover --discard-corrupt" in status_of(node), "advice")
            self.assertEqual(node.ctl("status").returncode, 1)
            self.assertEqual(node.stop(), 0)
            self.assertTrue(self.start(node))
            self.assertEqual(node.metric("shardhost_quarantined_shards"), 1, "after a restart")
            node.ctl("recover", "--discard-corrupt", "--confirm")
            outcome = "discarded"
            errors = self.read_keys(node)
        if errors:
            self.expect_closed_shards(node, errors)
        self.assertEqual(node.request("PUT", "key0", "new")[0], 200)
        return outcome + (" with closed shards" if errors else "")

    def test_random_bit_flips(self):
        harness.print_replay_command()

        def trial(number):
            rng = random.Random(harness.SEED + number)
            node = self.copy_node(f"trial{number}")
            path = rng.choice(sorted(path for path in node.data_dir.glob(PATTERNS[number % 10])
                                     if path.is_file() and path.stat().st_size > 0))
            offset = flip_written_bit(path, rng)
            try:
                outcome = self.run_trial(node)
            except AssertionError as error:
                raise AssertionError(f"offset {offset} of {path}") from error
            node.kill()
            shutil.rmtree(node.data_dir)
            return outcome
        outcomes = list(harness.concurrently(trial, range(TRIALS), threads=6))
        print({outcome: outcomes.count(outcome) for outcome in sorted(set(outcomes))})

    def test_flushed_log_record_is_skipped(self):
        node = self.copy_node("flushed")
        path = max(node.data_dir.glob("raft/*.log"))
        path.write_bytes(path.read_bytes().replace(b"flushed key2 ", b"Flushed key2 "))
        self.assertEqual(self.run_trial(node), "skipped")

    def test_salvage_closes_the_shard_of_a_lost_write_and_raises_versions(self):
        node = self.copy_node("logged")
        path = max(node.data_dir.glob("raft/*.log"))
        path.write_bytes(path.read_bytes().replace(b"logged key6 ", b"Logged key6 "))
        self.assertFalse(self.start(node))
        self.assertIn(f"{SHARDS - 1} of {SHARDS} shards are intact", salvage(node))
        self.assertTrue(self.start(node))
        errors = self.read_keys(node)
        self.assertIn("key6", errors)
        self.assertIn("norikvctl accept --shards", node.ctl("recover").stdout)
        self.expect_closed_shards(node, errors)
        self.assertEqual(node.value_of("key6"), self.history["key6"][-2])
        version = json.loads(node.request("PUT", "key6", "new")[1])["version"]
        self.assertGreater(int(version["term"]), 1 << 30)
        harness.wait_healthy(node)
        release(self, node, "salvaged")

    def test_salvage_without_a_log_keeps_the_tables(self):
        node = self.copy_node("missing")
        shutil.rmtree(node.data_dir / "raft")
        self.assertFalse(self.start(node))
        self.start_salvaged(node, salvage(node))
        errors = self.read_keys(node)
        self.assertEqual(set(errors), set(self.history))
        self.expect_closed_shards(node, errors)
        self.assertEqual(node.value_of("key2"), self.history["key2"][-1])
        harness.wait_healthy(node)

    def test_salvage_without_the_system_shard_suspends_deletion(self):
        node = self.copy_node("system")
        shutil.rmtree(node.data_dir / f"lsm/shard-{SHARDS}")
        (node.data_dir / "meta/shardhost/data.mdb").unlink()
        self.assertFalse(self.start(node))
        self.assertIn("The system shard may have lost changes", salvage(node))
        self.assertTrue(self.start(node))
        self.assertEqual(self.read_keys(node), {})
        harness.wait_for(lambda: "resume-deletion" in status_of(node), "the suspension")

    def test_salvage_rejects_a_running_node(self):
        node = self.copy_node("running").start()
        result = subprocess.run([*node.command(), "--salvage"], check=False, capture_output=True)
        self.assertEqual(result.returncode, 78)
        self.assertFalse((node.data_dir / "salvaged").exists())


class Clusters(unittest.TestCase):
    """Salvages the nodes of a cluster."""

    def salvage_first_node(self, cluster):
        for i in range(40):
            cluster.put(f"key{i}", f"value {i}")
        node = next(node for node in cluster.nodes if node.node_id == cluster.leaders()[0])
        for i in range(40):
            self.assertEqual(node.request("PUT", f"expiring{i}?ttl_ms=900000", "value")[0], 200)
        expiry = time.monotonic() + 900
        self.assertEqual(node.stop(), 0)
        (node.data_dir / "meta/shardhost/data.mdb").unlink()
        self.assertEqual(node.start(wait=False).wait_for_exit(), 78)
        self.assertIn(f"recover --lost {node.node_id}", salvage(node))

        # The outage counts toward TTLs. It must be longer than their error of two seconds.
        time.sleep(3)
        node.start(wait=False)
        cluster.wait_for_success("recover", "--lost", node.node_id)
        harness.wait_for(lambda: cluster.ctl("recover", "--lost", node.node_id, "--confirm")
                         and len(cluster.leaders()) >= SHARDS, "the recovery to finish")
        cluster.wait_for_success("accept", "--yes", "--shards", f"0-{SHARDS - 1}")
        harness.wait_healthy(*cluster.nodes)
        cluster.expect_acknowledged_writes(via=[node])
        for i in range(40):
            remaining = expiry - time.monotonic()
            response = node.http("gateway", "GET", f"/kv/expiring{i}")
            self.assertLess(int(response.headers["Norikv-Ttl-Ms"]) / 1000, remaining + 2)

    def test_only_replicas_of_a_node_are_recovered(self):
        self.salvage_first_node(
            Cluster(self, "--set", "cluster.replication_factor=1", size=3, shards=SHARDS).start())

    def test_voter_of_two_nodes_is_recovered(self):
        self.salvage_first_node(Cluster(self, size=2, shards=SHARDS).start())

    def test_outdated_registry_and_lost_log_do_not_roll_back_the_cluster(self):
        cluster = Cluster(self, size=1, shards=SHARDS)
        first, = cluster.bootstrap()
        cluster.write_every_shard()
        self.assertEqual(cluster.ctl("flush", "--all").returncode, 0)
        registry = (first.data_dir / "registry").read_bytes()
        cluster.start(cluster.add_node(), cluster.add_node())
        cluster.wait_replicas_on(*cluster.nodes)
        cluster.stop(first)
        cluster.write_every_shard()
        (first.data_dir / "registry").write_bytes(registry)
        shutil.rmtree(first.data_dir / "raft")
        self.assertIn("recover --lost", run_salvage(first))
        cluster.start(first).wait_healthy()
        cluster.expect_acknowledged_writes()

    def test_old_copy_of_a_single_node_does_not_roll_back_the_cluster(self):
        cluster = Cluster(self, size=1, shards=SHARDS)
        first, = cluster.bootstrap()
        cluster.write_every_shard()
        self.assertEqual(first.stop(), 0)
        copy = shutil.copytree(first.data_dir, first.directory / "copy",
                               ignore=shutil.ignore_patterns("*.bus*"))
        cluster.start(first)
        others = [cluster.add_node(), cluster.add_node()]
        cluster.start(*others).wait_replicas_on(*cluster.nodes)
        cluster.write_every_shard()
        cluster.wipe(first)
        copy.rename(first.data_dir)
        (first.data_dir / "meta/shardhost/data.mdb").unlink()
        report = run_salvage(first)
        self.assertIn(f"{SHARDS} of {SHARDS} shards are intact", report)
        store = re.search(r"new store (\w+)", report)[1]

        def logs():
            return "".join(node.log_path.read_text("utf-8") for node in others)
        cluster.start(first)
        harness.wait_for(lambda: store in logs() or "cluster ID mismatch" in
                         logs() + first.log_path.read_text("utf-8"), "the nodes to meet")
        cluster.write_every_shard(via=others)
        cluster.expect_acknowledged_writes(via=others)

        first.kill()
        shutil.rmtree(first.data_dir)
        first.flags = (*cluster.seed_flags(others), *cluster.flags)
        cluster.start(first).wait_healthy()
        cluster.expect_acknowledged_writes()

    def test_single_node_keeps_its_backups(self):
        cluster = Cluster(self, size=1, shards=SHARDS)
        node, = cluster.bootstrap()
        cluster.write_every_shard()
        before = cluster.back_up()
        cluster.put("key", "a lost write")
        for _ in range(2):
            cluster.write_every_shard()
        self.assertEqual(node.stop(), 0)
        path = max(node.data_dir.glob("raft/*.log"))
        path.write_bytes(path.read_bytes().replace(b"a lost write", b"A lost write"))
        self.assertIn("are closed", run_salvage(node))
        cluster.start()
        harness.wait_for(lambda: "accept --shards" in cluster.ctl("recover").stdout, "the advice")
        self.assertNotIn("No backup of this cluster", cluster.ctl("recover").stdout)
        harness.wait_for(lambda: "data_dir/salvaged" in status_of(node), "the notice")
        self.assertNotIn("release-data", status_of(node))
        cluster.wait_for_success("accept", "--yes", "--shards", f"0-{SHARDS - 1}")
        after = cluster.back_up()
        backups = cluster.backups()
        self.assertEqual(backups[before]["cluster_id"], backups[after]["cluster_id"])
        self.assertTrue(backups[before]["own"] and backups[after]["own"])
        self.assertIn("resume-deletion", status_of(node))

    def bootstrap_replaceable(self):
        """Returns a cluster whose nodes may reset themselves, with keys in its tables and logs."""
        cluster = Cluster(self, shards=SHARDS)
        cluster.bootstrap()
        cluster.write_every_shard()
        self.assertEqual(cluster.ctl("flush", "--all").returncode, 0)
        cluster.write_every_shard()
        for node in cluster.nodes:
            cluster.wait_ok_to_stop(node)
            harness.wait_for((node.data_dir / "replaceable").exists, "the marker file")
        return cluster

    def reopen(self, cluster):
        cluster.wait_for_success("accept", "--yes", "--shards", f"0-{SHARDS - 1}")
        cluster.wait_healthy()
        cluster.expect_acknowledged_writes()

    def test_all_logs_are_unusable(self):
        cluster = self.bootstrap_replaceable()
        cluster.kill()
        for node in cluster.nodes:
            segment = min(node.data_dir.glob("raft/*.log"))
            segment.write_bytes(b"?" + segment.read_bytes()[1:])
            node.start(wait=False)
        wait_joining(*cluster.nodes)
        recover(*cluster.nodes)
        self.reopen(cluster)
        release(self, cluster.nodes[0], "lost")

    def test_writes_that_only_reset_nodes_have_survive(self):
        cluster = self.bootstrap_replaceable()
        outdated, *reset = cluster.nodes
        cluster.stop(outdated)
        cluster.write_every_shard(via=reset)
        for value in ("a corrupt write", "a later write", "the last write"):
            harness.wait_for(lambda value=value: reset[0].request("PUT", "other", value)[0] == 200,
                             "a write")
        cluster.kill()
        for node in reset:
            path = max(node.data_dir.glob("raft/*.log"))
            path.write_bytes(path.read_bytes().replace(b"a corrupt write", b"A corrupt write"))
        for node in cluster.nodes:
            node.start(wait=False)
        wait_joining(*reset)
        harness.wait_for(lambda: re.search(r"intact data.*\s+norikvctl recover --lost n1,n2",
                                           status_of(outdated)), "the advice to recover")
        self.assertNotIn("release-data", status_of(outdated))
        warning = r"follow corrupt data on n1\b.*\n.*\n  1 of 8 data shards"
        command = ("recover", "--lost", "n1,n2")
        harness.wait_for(lambda: re.search(warning, cluster.ctl(*command).stdout),
                         "the plan to name the shard that loses writes")
        recover(*reset)
        self.reopen(cluster)

    def start_without_logs(self):
        """Returns a cluster whose nodes have reset themselves because a volume was not mounted."""
        cluster = self.bootstrap_replaceable()
        cluster.kill()
        for node in cluster.nodes:
            (node.data_dir / "raft").rename(node.directory / "volume")
            node.start(wait=False)
        wait_joining(*cluster.nodes)
        return cluster

    def test_logs_that_are_put_back_are_salvaged(self):
        cluster = self.start_without_logs()
        for node in cluster.nodes:
            self.assertEqual(node.stop(), 0)
            shutil.rmtree(node.data_dir / "raft")
            (node.directory / "volume").rename(node.data_dir / "raft")
            run_salvage(node)
            node.start(wait=False)
        wait_joining(*cluster.nodes)
        recover(*cluster.nodes)
        self.reopen(cluster)

    def test_plan_recommends_a_salvage_for_logs_that_appear_in_lost(self):
        cluster = self.start_without_logs()
        for node in cluster.nodes:
            self.assertEqual(node.stop(), 0)
            (node.directory / "volume").rename(node.data_dir / "lost/1/raft")
            node.start(wait=False)
        wait_joining(*cluster.nodes)
        command = ("recover", "--lost", "n0,n1,n2")
        harness.wait_for(lambda: 'stop n2, run "norikv-server --salvage"'
                         in cluster.ctl(*command).stdout, "the advice to salvage")
        self.assertIn("has set aside newer data", cluster.ctl(*command, "--confirm").stderr)
        for node in cluster.nodes:
            self.assertEqual(node.stop(), 0)
            run_salvage(node)
            node.start(wait=False)
        wait_joining(*cluster.nodes)
        recover(*cluster.nodes)
        self.reopen(cluster)
        release(self, cluster.nodes[0], "salvaged")

    def test_lost_data_is_released_after_a_recovery(self):
        cluster = self.bootstrap_replaceable()
        reset = cluster.nodes[1:]
        cluster.kill()
        for node in reset:
            shutil.rmtree(node.data_dir / "raft")
        for node in cluster.nodes:
            node.start(wait=False)
        wait_joining(*reset)
        recover(*reset)
        self.reopen(cluster)
        release(self, reset[0], "lost")
        self.assertTrue((reset[1].data_dir / "lost").exists())
        cluster.expect_acknowledged_writes()


if __name__ == "__main__":
    harness.main()
