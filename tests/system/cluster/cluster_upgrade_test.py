"""Tests upgrades of a three-node cluster, both from the recorded data of each release and as a
rolling upgrade from version 0.5.0.

capture_cluster.py describes the recorded data. previous_release.py explains how the 0.5.0 binaries
are obtained."""

import json
import tarfile
import time
import unittest

from google.protobuf import json_format

from support import clients, harness, keys, network, operated_cluster, previous_release
from support.operated_cluster import page, request

GOLDEN = harness.SOURCE / "tests/golden/cluster"
CURRENT_VERSION = harness.version()
HOUR_MS = 60 * 60 * 1000


def cluster_version(node):
    return page(node, "gateway", "/health").get("cluster_version")


def wait_for_cluster_version(version, nodes):
    harness.wait_for(lambda: all(cluster_version(node) == version for node in nodes),
                     f"cluster version {version}")


def file_contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*")
            if path.is_file() and path.parent.name != "run"}


class Fixture(unittest.TestCase):
    """Base class for the tests of one release's recorded data."""

    def unpack(self, version):
        self.manifest = json.loads((GOLDEN / f"{version}.json").read_text("utf-8"))
        self.recorded = harness.make_directory(f"{self._testMethodName}-recorded")
        with tarfile.open(GOLDEN / f"{version}.tar.xz") as archive:
            archive.extractall(self.recorded)
        self.keys = keys.Keys()
        self.flags = (*self.keys.secret, *keys.settings(backup__target=self.recorded / "backups"))

    def shift_clock(self, node):
        """Sets the clock of the node's shardhost to one hour after the capture."""
        shift_s = self.manifest["captured_at"] + HOUR_MS // 1000 - int(time.time())
        node.environment = {"LD_PRELOAD": str(harness.BUILD / "tests/system/libshifted_clock.so"),
                            "NK_CLOCK_SHIFT_SECONDS": str(shift_s),
                            "ASAN_OPTIONS": "verify_asan_link_order=0"}

    def start_recorded_nodes(self):
        cluster = operated_cluster.Cluster(self, *self.flags, shards=self.manifest["total_shards"])
        for number in range(3):
            node = cluster.add_node(number)
            (self.recorded / node.node_id).rename(node.data_dir)
            self.shift_clock(node)
        cluster.start(*cluster.nodes)
        wait_for_cluster_version(CURRENT_VERSION, cluster.nodes)
        cluster.wait_healthy()
        return cluster

    def expect_keys(self, node, entries, elapsed_ms, same_versions=True):
        """Checks the keys of the manifest. At least `elapsed_ms` have passed since the capture."""
        for key, entry in entries.items():
            node.value_of(key)
            response = node.http("gateway", "GET", f"/kv/{key}")
            if entry is None or 0 < entry["ttl_ms"] <= elapsed_ms:
                self.assertEqual(response.status, 404, key)
                continue
            self.assertEqual(response.body, entry["text"].encode() * entry["repeat"], key)
            if same_versions:
                self.assertEqual(response.headers["ETag"], '"{}.{}"'.format(*entry["version"]), key)
            remaining_ms = response.headers["Norikv-Ttl-Ms"]
            if entry["ttl_ms"]:
                self.assertIn(int(remaining_ms), range(1, entry["ttl_ms"] - elapsed_ms + 1), key)
            else:
                self.assertIsNone(remaining_ms, key)

    def expect_users(self, node, *further_requests):
        """Checks the permissions. A request is a user, a method, a key and the expected status."""
        key = next(key for key in self.manifest["keys"] if key.startswith("app/"))
        for user, method, path, expected in (("operator", "GET", "missing", 404),
                                             ("reader", "GET", key, 200),
                                             ("reader", "GET", "missing", 403),
                                             ("reader", "DELETE", key, 403),
                                             ("removed", "GET", key, 401), *further_requests):
            status, body = request(node, method, path,
                                   headers=keys.bearer(self.manifest["tokens"][user]))
            self.assertEqual(status, expected, (user, method, path, body))

    def restore_into_new_cluster(self, elapsed_ms, prepare=lambda node: None):
        """Restores the backup, checks the keys, and returns the cluster."""
        cluster = operated_cluster.Cluster(self, *self.flags, shards=4)
        node, = cluster.bootstrap([0], prepare)
        self.assertEqual(cluster.ctl("restore", self.manifest["backup_id"],
                                     "--secret-file", self.keys.secret_file)[0], 0,
                         cluster.last_command)
        backed_up = self.manifest["backup_keys"]
        later = dict.fromkeys(self.manifest["keys"].keys() - backed_up.keys())
        self.expect_keys(node, {**backed_up, **later}, elapsed_ms, same_versions=False)
        return cluster


class RecordedReleases(Fixture):
    """Tests the fixture of every release after 0.5.0."""

    # The shifted clocks are accurate only to a few seconds.
    ELAPSED_MS = HOUR_MS - 60 * 1000

    def for_each_release(self, check):
        versions = sorted({path.stem for path in GOLDEN.glob("*.json")} - {"0.5.0"})
        self.assertIn("0.9.0", versions)
        for version in versions:
            with self.subTest(version):
                self.unpack(version)
                check()
            self.doCleanups()

    def ctl(self, cluster, *words):
        status, output = cluster.ctl(*words, "--secret-file", self.keys.secret_file)
        self.assertEqual(status, 0, cluster.last_command)
        return output

    def expect_retries_to_be_detected(self, node, calls):
        client = clients.connect(self, node.rpc_address)
        for call in calls:
            message = json_format.ParseDict(call["request"],
                                            client.request("Kv", call["method"], {}))
            response = client.method("Kv", call["method"])(message, timeout=harness.TIMEOUT_S)
            self.assertEqual(response, json_format.ParseDict(call["response"], type(response)()),
                             call)

    def expect_users_and_schedules(self, cluster):
        self.assertCountEqual([user["name"] for user in self.ctl(cluster, "user", "list")["users"]],
                              ["anonymous", "certified", "operator", "reader", "writer"])
        node = cluster.nodes[0]
        harness.wait_for(lambda: request(node, "GET", "missing", headers=keys.bearer(
            self.manifest["tokens"]["operator"]))[0] == 404, "the gateway to load the users")
        self.expect_users(node, ("writer", "DELETE", "missing", 403),
                          ("writer", "PUT", "scratch/key", 200),
                          ("revoked", "PUT", "scratch/key", 401))
        schedule, = self.ctl(cluster, "backup", "schedule")["schedules"]
        self.assertEqual((schedule["name"], schedule["paused"]), ("weekly", True))

    def check_recorded_nodes(self):
        cluster = self.start_recorded_nodes()
        node, entries = cluster.nodes[0], self.manifest["keys"]

        # The expiration index must find these keys before any client reads them.
        expired = [key for key, entry in entries.items()
                   if entry and 1 < entry["ttl_ms"] <= self.ELAPSED_MS]
        harness.wait_for(lambda: node.metric("kv_expired_keys_total") >= len(expired),
                         "the keys to expire")
        self.expect_keys(node, entries, self.ELAPSED_MS)
        self.expect_retries_to_be_detected(node, self.manifest["idempotent_calls"])
        self.expect_keys(node, entries, self.ELAPSED_MS)
        page = clients.connect(self, node.rpc_address).scan(keys_only=True, limit=1000)
        self.assertEqual([item.key.decode() for item in page.items],
                         sorted(key for key, entry in entries.items()
                                if entry and not 0 < entry["ttl_ms"] <= self.ELAPSED_MS))
        self.expect_users_and_schedules(cluster)
        plan = self.ctl(cluster, "placement", "plan", "--only-nodes", "n0,n1,n2")
        self.assertTrue(plan["paused"], plan)
        self.assertIn(self.manifest["backup_id"],
                      [operation.get("backup_id")
                       for operation in self.ctl(cluster, "operations")["operations"]])
        cluster.write_every_shard()
        cluster.expect_acknowledged_writes()

        # The cluster still owns its backup.
        self.ctl(cluster, "backup", "delete", self.manifest["backup_id"])

    def check_backup(self):
        cluster = self.restore_into_new_cluster(self.ELAPSED_MS, self.shift_clock)
        self.expect_retries_to_be_detected(
            cluster.nodes[0], self.manifest["idempotent_calls"][:self.manifest["backup_calls"]])
        self.expect_users_and_schedules(cluster)

    def test_all_state_survives(self):
        self.for_each_release(self.check_recorded_nodes)

    def test_the_backup_is_restored_into_a_new_cluster(self):
        self.for_each_release(self.check_backup)


class RecordedCluster(Fixture):
    """Tests the fixture of version 0.5.0, which creates a shard's Raft group on first use. The
    fixture therefore has shards that were written, a shard that was only read, unused shards, and
    abandoned shards. An abandoned shard has a record in the system shard but no group, because its
    first request timed out."""

    def setUp(self):
        self.unpack("0.5.0")

    def expect_recorded_state(self, node):
        for original in self.manifest["idempotent_requests"]:
            node.value_of(original["key"])
            status, body = request(node, "PUT", original["key"], original["value"],
                                   {"Idempotency-Key": original["idempotency_key"]})
            self.assertEqual(status, 200, body)
            version = json.loads(body)["version"]
            self.assertEqual([version["term"], version["index"]], original["version"])

        # Data from version 0.5.0 has no information that distinguishes a one-hour outage from an
        # incorrect clock. The outage therefore does not count toward TTLs, and the key with a
        # ten-minute TTL still exists.
        self.expect_keys(node, self.manifest["keys"], elapsed_ms=1)

        self.expect_users(node)

    def test_all_state_survives_and_every_shard_becomes_writable(self):
        cluster = self.start_recorded_nodes()

        # Raft groups are created for the unused and abandoned shards without any client request.
        cluster.wait_replicas_on(*cluster.nodes)
        self.expect_recorded_state(cluster.nodes[0])
        cluster.write_every_shard()

        for node in cluster.nodes:
            node.kill()
        cluster.start(*cluster.nodes)
        cluster.wipe(cluster.nodes[1])
        cluster.start(cluster.nodes[1])
        cluster.wait_healthy()
        self.expect_recorded_state(cluster.nodes[1])
        cluster.expect_acknowledged_writes()
        self.assertEqual(cluster.ctl("backup", "create")[0], 0, cluster.last_command)
        self.assertEqual(cluster.ctl("backup", "verify")[0], 0, cluster.last_command)

        # The upgraded cluster owns the backup that version 0.5.0 created.
        self.assertEqual(cluster.ctl("backup", "delete", self.manifest["backup_id"])[0], 0,
                         cluster.last_command)

    def test_the_backup_is_restored_into_a_new_cluster(self):
        self.restore_into_new_cluster(elapsed_ms=1)

    def test_the_previous_release_rejects_an_upgraded_directory_without_modifying_it(self):
        previous_server = previous_release.server()
        cluster = self.start_recorded_nodes()
        node = cluster.nodes[0]
        cluster.stop(node)

        def shardhost_files():
            return [file_contents(node.data_dir / part)
                    for part in ("raft", "lsm", "meta/shardhost")]
        before = shardhost_files()
        node.command_path = previous_server
        node.start(wait=False)
        self.assertEqual(node.wait_for_exit(), 78, node.log_tail())
        self.assertTrue(shardhost_files() == before, "the previous release modified the data")

        node.command_path = None
        node.start()
        cluster.wait_healthy()
        self.expect_recorded_state(node)


class RollingUpgrade(unittest.TestCase):
    """Tests rolling upgrades. The first half of the shards is in use before the upgrade."""

    SHARDS = 16
    USED_SHARDS = range(SHARDS // 2)

    def start_previous_release(self, replication_factor=3):
        previous_server = previous_release.server()
        self.cluster = operated_cluster.Cluster(
            self, *keys.settings(limits__request_timeout_ms=2000), shards=self.SHARDS)
        for number in range(3):
            node = self.cluster.add_node(number, "--replication-factor", str(replication_factor))
            node.command_path = previous_server
        self.cluster.start(*self.cluster.nodes)
        self.write_used_shards()
        wait_for_cluster_version(previous_release.VERSION, self.cluster.nodes)
        return list(self.cluster.nodes)

    def write_used_shards(self):
        for node in self.cluster.running():
            for shard in self.USED_SHARDS:
                self.cluster.create(shard, via=[node])

    def restart(self, node, server=None):
        """Restarts a node with the given program, or with the current release. Waits for readiness
        instead of running ok-to-stop, which version 0.5.0 does not support."""
        self.assertEqual(node.stop(), 0, node.log_tail())
        node.command_path = server
        node.start()
        self.write_used_shards()

    def expect_not_upgraded(self):
        for node in self.cluster.running():
            self.assertIn(cluster_version(node), (None, previous_release.VERSION))

    def expect_upgrade_to_finish(self):
        wait_for_cluster_version(CURRENT_VERSION, self.cluster.nodes)
        self.cluster.wait_healthy()
        self.cluster.wait_replicas_on(*self.cluster.nodes)
        self.cluster.write_every_shard()
        self.cluster.expect_acknowledged_writes()

    def expect_first_use_to_succeed_or_explain(self, node, shard):
        status, body = self.cluster.try_create(node, self.cluster.new_key(shard), b"first use")
        if status != 200:
            self.assertEqual(status, 503, body)
            self.assertIn("upgrade", json.loads(body)["error"])

    def test_clients_see_no_failure_on_shards_in_use(self):
        nodes = self.start_previous_release()
        unused_shards = iter(range(len(self.USED_SHARDS), self.SHARDS))
        with self.cluster.load(self.USED_SHARDS):
            for node in nodes[:-1]:
                self.restart(node)
                for gateway in nodes:
                    self.expect_first_use_to_succeed_or_explain(gateway, next(unused_shards))
                self.expect_not_upgraded()
            self.restart(nodes[-1])
            self.expect_upgrade_to_finish()
        self.cluster.expect_acknowledged_writes()

    def test_access_control_holds_while_the_users_move_to_their_own_key(self):
        secrets = keys.Keys()
        cluster = operated_cluster.Cluster(self, *secrets.secret, shards=2)
        for number in range(3):
            cluster.add_node(number).command_path = previous_release.server()
        cluster.start(*cluster.nodes)
        tokens = {}
        expected = {"anonymous": 401}

        def change_user(*words):
            code, user = cluster.ctl("user", *words, "--secret-file", secrets.secret_file)
            self.assertEqual(code, 0, cluster.last_command)
            return user

        def status(node, name):
            headers = keys.bearer(tokens[name]) if name in tokens else None
            return request(node, "GET", "missing", headers=headers)[0]

        def replace_user(old, new):
            change_user("remove", old)
            tokens[new] = change_user("add", new, "--read", "")["token"]
            expected.update({old: 401, new: 404})
            for node in cluster.nodes:
                for name, code in expected.items():
                    harness.wait_for(lambda n=node, u=name, c=code: status(n, u) == c,
                                     f"status {code} for {name}")

        def users_have_moved():
            for node in cluster.nodes:
                for name, code in expected.items():
                    self.assertIn(status(node, name), (code, 503, 504), name)
            return any("migrated the user list to a separate key" in node.log_tail(1000)
                       for node in cluster.nodes)

        replace_user("anonymous", "permanent")
        tokens["user0"] = change_user("add", "user0", "--read", "")["token"]
        for number, node in enumerate(cluster.nodes):
            self.assertFalse(users_have_moved())
            replace_user(f"user{number}", f"user{number + 1}")
            self.assertEqual(node.stop(), 0, node.log_tail())
            node.command_path = None
            node.start()
        harness.wait_for(users_have_moved, "the users to move")
        replace_user("user3", "user4")

    def test_nodes_can_be_downgraded_until_the_last_one_is_upgraded(self):
        nodes = self.start_previous_release()
        with self.cluster.load(self.USED_SHARDS):
            for node in nodes[1:]:
                self.restart(node)
            for node in nodes[1:]:
                self.restart(node, previous_release.server())
            self.expect_not_upgraded()
            self.cluster.write_every_shard()
        self.cluster.expect_acknowledged_writes()

    def test_the_upgrade_finishes_after_a_dead_node_is_removed(self):
        for upgraded_count in (1, 2):
            with self.subTest(upgraded_count=upgraded_count):
                self.remove_dead_node(upgraded_count)
            self.doCleanups()

    def remove_dead_node(self, upgraded_count):
        *survivors, dead = self.start_previous_release()
        for node in survivors[:upgraded_count]:
            self.restart(node)
        dead.kill()
        self.write_used_shards()

        # The upgrade must not finish yet, because the dead node could return with the old release.
        self.expect_not_upgraded()
        self.cluster.remove(dead, via=survivors[0])
        self.cluster.start(self.cluster.add_node(3))
        for node in survivors[upgraded_count:]:
            self.restart(node)
        self.expect_upgrade_to_finish()

    def test_the_highest_configured_replication_factor_wins(self):
        # Change the configuration only at the upgrade, because a 0.5.0 node with a higher
        # replication factor than its peers may never become ready.
        nodes = self.start_previous_release(replication_factor=1)
        nodes[1].flags = (*nodes[1].flags[:-1], "3")
        for node in nodes:
            self.restart(node)
        self.expect_upgrade_to_finish()


if __name__ == "__main__":
    network.main()
