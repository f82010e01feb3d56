"""Checks `norikvctl recover` after the permanent loss of a majority of the nodes."""

import os
import re
import shlex
import shutil
import unittest

from support import harness, keys, network, sharding
from support.cluster import Cluster

SHARDS = 1024 if harness.LONG else 16
BANNED = "declared lost"


class DisasterRecovery(unittest.TestCase):
    def create_cluster(self, count, *flags):
        self.cluster = Cluster(self, *flags, size=count, shards=SHARDS,
                               network=network.Network(self))
        nodes = self.cluster.bootstrap()
        self.cluster.write_every_shard()
        return nodes

    @staticmethod
    def text_output(node, *words):
        result = node.ctl(*words)
        return result.stdout + result.stderr

    def expect_rejected(self, lost, text, code=1):
        result = self.cluster.ctl("recover", "--lost", lost, "--confirm", "--json")
        self.assertEqual(result.returncode, code, result)
        self.assertIn(text, result.stderr)

    def lose(self, *nodes):
        """Kills the nodes once every replica is up to date. Returns the plan of the recovery."""
        for node in self.cluster.running():
            self.cluster.wait_ok_to_stop(node)
        for node in nodes:
            node.kill()
        return self.wait_for_plan(",".join(node.node_id for node in nodes))

    def wait_for_plan(self, lost):
        """Waits until gossip has detected the failures and the elections have finished."""
        def settled_plan():
            plan = self.cluster.wait_for_success("recover", "--lost", lost)
            return not self.shards_with(plan, "await_election") and plan
        return harness.wait_for(settled_plan, "the plan of the recovery")

    @staticmethod
    def shards_with(plan, action):
        return [shard["shard"] for shard in plan["unavailable"] if shard["action"] == action]

    @staticmethod
    def version(node, key):
        node.value_of(key)
        tag = node.http("gateway", "GET", f"/kv/{key}").headers["ETag"]
        return tuple(map(int, tag.strip('"').split(".")))

    def follow_advice(self, lost=None):
        """Runs the commands that `recover` prints, and returns them without the options that
        select the cluster."""
        options = ("--lost", lost, "--confirm") if lost else ()
        output = self.text_output(self.cluster.running()[0], "recover", *options)
        commands = re.findall(r"(?m)^  norikvctl (.*)", output)
        for command in commands:
            self.cluster.json(*shlex.split(command), "--yes")
        return [command.split(" --cluster ")[0] for command in commands]

    def printed_command(self, lost):
        """Returns the arguments of the command that the preview prints."""
        output = self.text_output(self.cluster.running()[0], "recover", "--lost", lost)
        return shlex.split(re.search(r"(?m)^  norikvctl (.* --confirm)$", output)[1])

    def expect_banned(self, *nodes):
        earlier_counts = [node.log_path.read_text().count(BANNED) for node in nodes]
        for node in nodes:
            node.start(wait=False)
        for node, count in zip(nodes, earlier_counts):
            self.assertEqual(node.wait_for_exit(), os.EX_CONFIG)
            self.assertGreater(node.log_path.read_text().count(BANNED), count)

    def test_sole_survivor_keeps_all_keys_and_users(self):
        secret = harness.make_directory("secret") / "secret"
        secret.write_text("5a" * 32 + "\n")
        credentials = ("--secret-file", secret)
        *lost, survivor = self.create_cluster(3, *keys.settings(cluster__secret_file=secret))
        self.cluster.json("user", "set", "anonymous", "--admin", *credentials)
        token = self.cluster.json("user", "add", "reader", "--read", "key", *credentials)["token"]
        self.expect_rejected("n0,n1", "n0 is listed as lost, but it is reachable")
        self.cluster.wait_ok_to_stop(lost[0])
        self.cluster.wait_ok_to_stop(lost[1])

        # The survivor misses one write. After its restart, it cannot load the users.
        survivor.kill()
        missed_key = self.cluster.create(0)
        missed_version = self.version(lost[0], missed_key)
        del self.cluster.acknowledged[missed_key]
        for node in lost:
            node.kill()
        survivor.start(wait=False)
        recover = ("recover", "--lost", "n0,n1", *credentials)
        plan = self.cluster.wait_for_success(*recover)
        self.assertEqual(self.shards_with(plan, "promote"), list(range(SHARDS + 1)))
        self.assertEqual(self.cluster.json(*recover), plan)

        for _ in range(2):
            self.assertEqual(self.cluster.json(*recover, "--confirm"), {
                "total_shards": SHARDS, "unavailable": [], "recreated_shards": [], "banned": True,
                "surviving_nodes": [survivor.node_id], "closed_shards": [], "backup_error": "",
                "has_backup": False, "plan_id": "", "lost_stores": [], "version_held": True,
                "suspends_deletion": False, "denies_anonymous": False, "set_aside": []})
        self.cluster.wait_for_success("user", "set", "anonymous", "--admin", *credentials)
        self.cluster.wait_too_few_nodes()
        key = self.cluster.create(0)
        self.assertGreater(self.version(survivor, key), missed_version)
        reader = {"Authorization": f"Bearer {token}"}
        self.assertEqual(survivor.request("GET", key, None, reader)[0], 200)
        self.assertEqual(survivor.request("PUT", key, b"", reader)[0], 403)

        # The ban is durable on the survivor, and then on the lost nodes, which have a quorum.
        survivor.kill()
        survivor.start()
        self.expect_banned(*lost)
        self.assertEqual(survivor.request("GET", missed_key)[0], 404)
        survivor.kill()
        self.expect_banned(*lost)

        for node in lost:
            shutil.rmtree(node.data_dir)
        self.cluster.start(survivor)
        self.cluster.start(*lost)
        self.cluster.wait_replicas_on(survivor, *lost)
        self.cluster.stop(survivor)
        self.cluster.expect_acknowledged_writes()

    def create_cluster_with_secret(self):
        """Returns the nodes, and the options with which norikvctl authenticates."""
        secrets = keys.Keys()
        return self.create_cluster(3, *secrets.secret), ("--secret-file", secrets.secret_file)

    def test_survivor_with_outdated_users_denies_anonymous_access(self):
        (*lost, survivor), credentials = self.create_cluster_with_secret()
        self.cluster.json("user", "set", "anonymous", "--admin", *credentials)
        self.cluster.wait_ok_to_stop(lost[0])
        self.cluster.stop(survivor)
        self.cluster.wait_for_success("user", "remove", "anonymous", *credentials)
        for node in lost:
            node.kill()
        survivor.start(wait=False)
        self.cluster.wait_for_success("recover", "--lost", "n0,n1", "--confirm", *credentials)

        def settled_status():
            status = survivor.request("GET", "key")[0]
            return status != 503 and status
        self.assertEqual(harness.wait_for(settled_status, "the gateway to load the users"), 401)

    def test_survivor_that_was_online_denies_anonymous_access_until_it_is_granted(self):
        (*lost, survivor), credentials = self.create_cluster_with_secret()
        self.lose(*lost)
        output = self.text_output(survivor, "recover", "--lost", "n0,n1", "--confirm", *credentials)
        self.assertIn("The recovery is complete", output)
        for command in ("user set anonymous --admin", "cluster-version release"):
            self.assertEqual(output.count(command), 1, output)
        harness.wait_for(lambda: survivor.request("GET", "key")[0] == 401, "the denial")
        users = self.cluster.wait_for_success("user", "list", *credentials)["users"]
        self.assertEqual([(user["name"], user["admin"]) for user in users], [("anonymous", False)])
        self.cluster.json("user", "set", "anonymous", "--admin", *credentials)
        harness.wait_for(lambda: survivor.request("GET", "key")[0] == 404, "the grant")

    def test_recreated_system_shard_denies_anonymous_access(self):
        nodes, credentials = self.create_cluster_with_secret()
        self.cluster.json("placement", "pause", "--for", "1h")
        survivor = self.cluster.add_node()
        self.cluster.start(survivor)
        self.cluster.wait_for_success("move", "0", "n0", "n3")
        harness.wait_for(lambda: self.cluster.replicas()[0] == ["n1", "n2", "n3"], "the move")
        self.lose(*nodes[:3])
        result = self.cluster.wait_for_success("recover", "--lost", "n0,n1,n2", "--confirm",
                                               *credentials)
        self.assertIn(SHARDS, result["recreated_shards"])
        harness.wait_for(lambda: survivor.request("GET", "key")[0] == 401, "the denial")

    def test_shards_without_survivors_are_refilled_from_a_backup(self):
        target = harness.make_directory("backups")
        nodes = self.create_cluster(5, *keys.settings(backup__target=target))
        self.cluster.json("placement", "pause", "--for", "1h")
        backup = self.cluster.back_up()
        backed_up = set(self.cluster.acknowledged)
        self.cluster.write_every_shard()
        replicas = self.cluster.replicas()
        lost_ids = replicas[0]
        lost = [node for node in nodes if node.node_id in lost_ids]
        versions = {key: self.version(nodes[0], key) for key in self.cluster.acknowledged}

        def shards_with_survivors(count):
            return [shard for shard in range(SHARDS)
                    if len(set(replicas[shard]) - set(lost_ids)) == count]

        plan = self.lose(*lost)
        self.assertEqual(plan["surviving_nodes"],
                         sorted(node.node_id for node in self.cluster.running()))
        empty = shards_with_survivors(0)
        self.assertEqual(self.shards_with(plan, "recreate"), empty)
        self.assertEqual(self.shards_with(plan, "promote"), shards_with_survivors(1) + [SHARDS])
        self.expect_rejected(",".join(lost_ids[:2]), f"{lost_ids[2]} is down but is not listed")
        self.expect_rejected(",".join(lost_ids[:2] + ["n9"]), "n9 is listed as lost, but it is not")
        self.expect_rejected(",".join(lost_ids + ["n9"]), "not a member of the cluster")
        self.expect_rejected("n0,,n1", "valid node IDs", code=2)
        for _ in range(2):
            result = self.cluster.json("recover", "--lost", ",".join(lost_ids), "--confirm")
            self.assertEqual(result["recreated_shards"], empty)
            self.assertEqual([(shard["shard"], shard["remedy"], shard["backup_id"])
                              for shard in result["closed_shards"]],
                             [(shard, "restore", backup) for shard in empty])
        restored = self.cluster.json("restore", backup, "--shards", ",".join(map(str, empty)))
        self.assertEqual(restored["keys"], len(empty))
        self.assertRegex(self.text_output(self.cluster.running()[0], "restore", backup),
                         r"the cluster is not empty.*--shards\n$")
        self.cluster.wait_too_few_nodes()

        survivors = self.cluster.running()
        self.expect_banned(*lost)
        for key, version in versions.items():
            if sharding.shard_of(key.encode(), SHARDS) not in empty:
                self.assertEqual(self.version(survivors[0], key), version)
            elif key in backed_up:
                self.assertGreater(self.version(survivors[0], key), max(versions.values()))
            else:
                del self.cluster.acknowledged[key]
        self.cluster.wait_replicas_on(*survivors)
        self.cluster.write_every_shard()
        self.cluster.expect_acknowledged_writes()

    def back_up_with_shard_0_on_a_fourth_node(self, directory):
        """Puts shard 0 on n1 to n3, and all others on n0 to n2. Returns the nodes and a backup."""
        self.target = harness.make_directory(directory)
        self.create_cluster(3, *keys.settings(backup__target=self.target))
        self.cluster.json("placement", "pause", "--for", "1h")
        self.cluster.start(self.cluster.add_node())
        self.cluster.wait_for_success("move", "0", "n0", "n3")
        harness.wait_for(lambda: self.cluster.replicas()[0] == ["n1", "n2", "n3"], "the move")
        return self.cluster.nodes, self.cluster.back_up()

    def test_restores_and_backups_work_after_the_system_shard_is_lost(self):
        nodes, backup = self.back_up_with_shard_0_on_a_fourth_node("earlier-backups")
        restore = ("restore", backup, "--keep-existing", "--shards")
        earlier_id = self.cluster.json(*restore, "0")["id"]
        directory, = self.target.iterdir()
        later, later_objects = self.back_up_a_lost_write()
        self.lose(*nodes[:3])
        result = self.cluster.json("recover", "--lost", "n0,n1,n2", "--confirm")
        self.assertEqual(result["recreated_shards"], list(range(1, SHARDS + 1)))
        self.assertTrue(self.cluster.json("backup", "list")["deletion_suspended"])

        # Operation IDs start at 1 again, but shard 0 has recorded the ID of the first restore.
        self.assertLess(self.cluster.json(*restore, f"0-{SHARDS - 1}")["id"], earlier_id)
        self.cluster.json(*restore, "0")
        self.cluster.expect_acknowledged_writes()
        self.cluster.json("backup", "verify", self.cluster.back_up())

        # The earlier backups are in a directory that the cluster no longer uses.
        later_objects[0].write_bytes(b"corrupt")
        self.cluster.json("backup", "verify", later, code=1)
        self.assertEqual(self.cluster.json("backup", "show", later, code=1)["state"], "corrupt")
        self.assertIn("suspended", self.cluster.json("backup", "delete", later, code=1)["message"])
        self.cluster.json("backup", "resume-deletion")
        self.cluster.json("backup", "delete", self.cluster.back_up())
        self.cluster.json("backup", "delete", later)
        self.cluster.json("backup", "verify", backup)
        self.assertIn(f"remove directory {directory.name}",
                      self.cluster.json("backup", "delete", backup)["warning"])
        self.assertEqual(list(directory.glob("backups/*")), [])

    def back_up_a_lost_write(self):
        """Writes a key to shard 0 that need not survive, and creates a backup. Returns the backup
        and the objects that it has added."""
        del self.cluster.acknowledged[self.cluster.create(0)]
        earlier = set(self.target.glob("*/objects/*"))
        backup = self.cluster.back_up()
        return backup, sorted(set(self.target.glob("*/objects/*")) - earlier)

    def test_second_recovery_recommends_an_intact_backup_for_a_closed_shard(self):
        nodes, intact = self.back_up_with_shard_0_on_a_fourth_node("second-recovery")
        self.assertIn("no earlier recovery", self.text_output(nodes[0], "recover"))
        corrupt, objects = self.back_up_a_lost_write()
        for path in objects:
            path.write_bytes(b"corrupt")
        self.lose(*nodes[1:])
        self.cluster.json("recover", "--lost", "n1,n2,n3", "--confirm")
        self.assertIn(f"backup verify {corrupt} --cluster ",
                      self.cluster.json("restore", corrupt, "--shards", "0", code=1)["warning"])
        self.cluster.json("backup", "verify", corrupt, code=1)
        for node in nodes[1:3]:
            shutil.rmtree(node.data_dir)
        self.cluster.start(*nodes[1:3])
        self.cluster.wait_replicas_on(*nodes[:3])

        # After a restart, the survivor has applied only the entries that it had flushed.
        self.lose(*nodes[1:3])
        nodes[0].kill()
        nodes[0].start(wait=False)
        shard = self.wait_for_plan("n1,n2")["closed_shards"][0]
        self.assertEqual([shard[field] for field in ("shard", "remedy", "backup_id",
                                                     "corrupt_backup_id")],
                         [0, "restore", intact, corrupt])
        self.expect_rejected("n1,n2", "is a replacement")
        self.cluster.json(*self.printed_command("n1,n2"))
        harness.wait_for(lambda: " recover --cluster " in self.text_output(nodes[0], "status"),
                         "the advice")
        self.assertIn(f"Backup {corrupt} has newer data", self.text_output(nodes[0], "recover"))
        self.assertIn(f"restore {intact} --shards 0", self.follow_advice())
        self.cluster.expect_acknowledged_writes()

    def test_closed_shard_is_replicated_but_is_neither_served_nor_backed_up(self):
        nodes, manual = self.back_up_with_shard_0_on_a_fourth_node("closed-shard")
        self.cluster.json("backup", "delete", manual)
        schedule = ("backup", "schedule")
        self.cluster.json(*schedule, "set", "often", "@every 1s", "--keep-last", "1")

        def backups():
            return self.cluster.wait_for_success("backup", "list")["backups"]

        def wait_for_backups(*expected):
            harness.wait_for(lambda: expected == tuple((each["state"], each["retained"])
                                                       for each in backups()), str(expected))

        wait_for_backups(("good", False))
        self.lose(*nodes[1:])
        self.cluster.json("recover", "--lost", "n1,n2,n3", "--confirm")
        harness.wait_for(lambda: self.cluster.wait_for_success("backup", "list")[
            "deletion_suspended"], "the suspension")
        self.cluster.json("backup", "resume-deletion")
        for node in nodes[1:3]:
            shutil.rmtree(node.data_dir)
        self.cluster.start(*nodes[1:3])
        self.cluster.wait_replicas_on(*nodes[:3])
        self.cluster.wait_ok_to_stop(nodes[0])
        nodes[0].wait_ready()
        key = next(key for key in self.cluster.acknowledged
                   if sharding.shard_of(key.encode(), SHARDS) == 0)
        for method, body in (("GET", None), ("PUT", b"value")):
            status, text = nodes[1].request(method, key, body)[:2]
            self.assertEqual(status, 503)
            self.assertIn(b"AWAITING_RESTORE", text)

        wait_for_backups(("good", True), ("incomplete", False))
        complete = backups()[0]["id"]
        incomplete = self.cluster.back_up()
        self.assertIn("is incomplete and lacks shard 0",
                      self.cluster.json("restore", incomplete, "--shards", "0", code=1)["message"])
        self.cluster.json("backup", "delete", incomplete)
        self.assertIn("cannot delete the newest backup of shard 0",
                      self.cluster.json("backup", "delete", complete, code=1)["message"])
        self.assertEqual(self.follow_advice("n1,n2,n3"), [f"restore {complete} --shards 0"])
        self.cluster.expect_acknowledged_writes()
        wait_for_backups(("good", True), ("good", False))

    def test_survivor_that_is_behind_a_backup_is_replaced(self):
        target = harness.make_directory("behind-backup")
        *lost, survivor = self.create_cluster(3, *keys.settings(backup__target=target))
        self.cluster.wait_ok_to_stop(lost[0])
        self.cluster.wait_ok_to_stop(survivor)
        survivor.kill()
        key = self.cluster.create(0)
        version = self.version(lost[0], key)
        backup = self.cluster.back_up()
        for node in lost:
            node.kill()
        survivor.start(wait=False)
        self.wait_for_plan("n0,n1")
        self.assertRegex(self.text_output(survivor, "recover", "--lost", "n0,n1"),
                         r"survivor is behind the backup +\d+s ago +\d+s ago +restore +0")

        # Without the backups, no survivor is known to be the best copy.
        hidden = target.rename(harness.make_directory("hidden") / "backups")
        plan = self.cluster.json("recover", "--lost", "n0,n1")
        self.assertEqual([shard["reason"] for shard in plan["closed_shards"]],
                         ["backups_unreadable"] * SHARDS)
        hidden.rename(target)

        command, = self.follow_advice("n0,n1")
        self.assertRegex(command, rf"restore {backup} --shards 0\S* --replace")
        self.cluster.expect_acknowledged_writes()
        self.assertGreater(self.version(survivor, key), version)

    def test_survivor_that_is_known_to_have_missed_a_write_is_closed(self):
        (_, outdated, *lost), _ = self.back_up_with_shard_0_on_a_fourth_node("missed-write")
        self.cluster.wait_ok_to_stop(outdated)
        outdated.kill()

        # Only a plan shows whether the leader's report has arrived, and a plan needs the loss.
        def plan_after_a_missed_write():
            del self.cluster.acknowledged[self.cluster.create(0)]
            harness.wait_for(lambda: self.cluster.json("recover", "--lost", "n1", code=None),
                             "gossip to detect the failure")
            for node in lost:
                node.kill()
            outdated.start(wait=False)
            closed = self.wait_for_plan("n2,n3")["closed_shards"]
            if not closed:
                outdated.kill()
                self.cluster.start(*lost)
            return closed
        closed = harness.wait_for(plan_after_a_missed_write, "the shard to be closed")
        self.assertEqual([(shard["shard"], shard["reason"]) for shard in closed],
                         [(0, "missed_writes")])
        self.assertNotIn("anonymous", self.text_output(outdated, "recover", "--lost", "n2,n3"))
        result = self.cluster.ctl(*self.printed_command("n2,n3"))
        self.assertEqual(result.returncode, 0, result)
        self.assertNotIn("can lose acknowledged writes", result.stdout)
        self.assertRegex(self.text_output(outdated, "recover"),
                         "These shards remain closed.*\nSURVIVOR'S LAST WRITE")
        self.assertEqual(self.follow_advice(), ["accept --shards 0"])
        self.cluster.expect_acknowledged_writes()

    def test_restore_that_spans_a_recovery_fails_and_can_be_repeated(self):
        nodes, backup = self.back_up_with_shard_0_on_a_fourth_node("interrupted-restore")

        # The system shard keeps its quorum, so the restore starts and then waits for shard 0.
        self.lose(*nodes[2:])
        restore = ("restore", backup, "--prefix", "key")
        operation = str(self.cluster.json(*restore, "--no-wait")["id"])
        harness.wait_for(lambda: any(each.get("step") == "restoring shards"
                                     for each in self.cluster.json("operations")["operations"]),
                         "the import")
        queued = self.cluster.json("restore", backup, "--shards", "1", "--replace", "--yes",
                                   "--no-wait")
        self.cluster.create(1)
        self.cluster.json("recover", "--lost", "n2,n3", "--confirm")
        self.assertIn("a recovery may have discarded",
                      self.cluster.json("operations", operation, code=1)["message"])
        self.assertIn("requested before a recovery",
                      self.cluster.json("operations", str(queued["id"]), code=1)["message"])
        self.assertEqual(self.cluster.json(*restore)["keys"], SHARDS)
        self.cluster.expect_acknowledged_writes()

    def test_nodes_may_already_be_running_with_empty_disks(self):
        survivor, *lost = self.create_cluster(3)
        self.lose(*lost)
        harness.wait_for(lambda: "keys    unknown: no shard has a leader" in
                         self.text_output(survivor, "status"), "the outage to be reported")
        self.assertRegex(self.text_output(survivor, "status"),
                         r"(?s)usage unknown.*Start the nodes.*norikvctl recover --lost n")
        self.assertIn("with commas", self.text_output(survivor, "recover", "--lost", "n1", "n2"))
        for node in lost:
            shutil.rmtree(node.data_dir)
            node.start(wait=False)
        harness.wait_for(lambda: "n2 is running without its previous" in
                         self.cluster.ctl("recover", "--lost", "n1").stderr,
                         "the new store to report")
        self.wait_for_plan("n1,n2")
        self.cluster.json("recover", "--lost", "n1,n2", "--confirm")
        self.cluster.wait_replicas_on(survivor, *lost)
        self.cluster.wait_healthy()
        harness.wait_for(lambda: self.text_output(survivor, "recover", "--lost", "n1,n2") ==
                         "The recovery is already complete, and every shard is available.\n",
                         "every shard to have a leader")
        self.cluster.expect_acknowledged_writes()

    def test_corrupt_survivor_is_discarded_only_on_request(self):
        survivor, *lost = self.create_cluster(3, *keys.settings(raft__retained_log_bytes=0))
        self.cluster.json("flush", "3")
        self.lose(*lost)
        self.assertEqual(survivor.stop(), 0)
        manifest = survivor.data_dir / "lsm/shard-3/manifest"
        manifest.write_bytes(b"corrupt" * 100)
        survivor.start(wait=False)
        self.assertEqual(self.shards_with(self.wait_for_plan("n1,n2"), "skip_corrupt"), [3])
        self.assertIn("No backup of this cluster was found",
                      self.text_output(survivor, "recover", "--lost", "n1,n2"))
        self.expect_rejected("n1,n2", "add --discard-corrupt")
        self.assertTrue(manifest.exists())
        self.cluster.create(2)
        result = self.cluster.json("recover", "--lost", "n1,n2", "--confirm", "--discard-corrupt")
        self.assertEqual(result["recreated_shards"], [3])
        self.assertIn("No backup of this cluster contains shards 3.",
                      self.text_output(survivor, "recover", "--lost", "n1,n2", "--confirm"))
        self.assertEqual(self.follow_advice("n1,n2"), ["accept --shards 3"])
        self.cluster.create(3)
        self.cluster.wait_too_few_nodes()

    def test_shard_with_a_corrupt_quorum_restarts_from_a_lagging_replica(self):
        lagging, *corrupt = self.create_cluster(3, *keys.settings(
            raft__retained_log_bytes=0, raft__segment_bytes="4MiB", lsm__memtable_bytes="1MiB"))
        self.cluster.stop(lagging)

        def first_segment_deleted():
            del self.cluster.acknowledged[self.cluster.create(3, bytes(500_000))]
            return not any((node.data_dir / "raft/0000000000000001.log").exists()
                           for node in corrupt)
        harness.wait_for(first_segment_deleted, "the first log segment to be deleted")
        for node in corrupt:
            self.assertEqual(node.stop(), 0)
        for node in corrupt:
            (node.data_dir / "lsm/shard-3/manifest").write_bytes(b"corrupt" * 100)
        for node in (lagging, *corrupt):
            node.start(wait=False)

        def only_shard_3_is_unavailable():
            plan = self.cluster.wait_for_success("recover")
            return self.shards_with(plan, "skip_corrupt") == [3] and len(plan["unavailable"]) == 1
        harness.wait_for(only_shard_3_is_unavailable, "the plan of the recovery")
        result = self.cluster.json("recover", "--confirm", "--discard-corrupt")
        self.assertEqual(result["recreated_shards"], [])
        self.assertEqual([each["shard"] for each in result["closed_shards"]], [3])
        self.follow_advice()
        self.cluster.wait_replicas_on(lagging, *corrupt)
        self.cluster.expect_acknowledged_writes()


if __name__ == "__main__":
    network.main()
