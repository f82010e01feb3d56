"""Tests a rolling upgrade, and upgrades and restores from the recorded data of each release.

capture_cluster.py describes the recorded data."""

import concurrent.futures
import functools
import random
import subprocess
import time
import unittest

import grpc
from google.protobuf import json_format

from support import clients, etcd, harness, keys, network, releases
from support.cluster import Cluster

CURRENT_VERSION = harness.version()
NEXT_SERVER = harness.BUILD / "tests/system/next/norikv-server"
NEXT_VERSION = "255.0.0"
HOUR_MS = 60 * 60 * 1000
DAY_S = 24 * 60 * 60

# A remaining TTL may be shorter than expected by the durations of the capture and of the test.
TOLERANCE_MS = 15 * 60 * 1000


def cluster_version(node):
    return node.page("gateway", "/health").get("cluster_version")


def wait_for_cluster_version(version, nodes):
    harness.wait_for(lambda: all(cluster_version(node) == version for node in nodes),
                     f"cluster version {version}")


def live_keys(entries, elapsed_ms):
    return sorted(key for key, entry in entries.items()
                  if entry and not 0 < entry["ttl_ms"] <= elapsed_ms)


class Fixture(unittest.TestCase):
    """Base class for the tests of one release's recorded data."""

    def unpack(self, version, name="recorded"):
        self.version = version
        self.recorded, self.manifest = releases.unpack(version, f"{self._testMethodName}-{name}")
        self.keys = keys.Keys()
        self.flags = (*self.keys.secret, *keys.settings(backup__target=self.recorded / "backups",
                                                        etcd__history_ms=0))

    def shift_clock(self, node):
        """Sets the clock of the node's shardhost to one hour after the capture."""
        shift_s = self.manifest["captured_at"] + HOUR_MS // 1000 - int(time.time())
        node.shift_clock(shift_s)

    def load_recorded_nodes(self):
        """Returns a cluster whose nodes have the recorded data, and have not been started."""
        cluster = Cluster(self, *self.flags, shards=self.manifest["total_shards"],
                          network=network.Network(self))
        for node in cluster.nodes:
            (self.recorded / node.node_id).rename(node.data_dir)
            self.shift_clock(node)
        return cluster

    def release_hold(self, cluster):
        cluster.wait_for_success("cluster-version", "release", "--yes", "--secret-file",
                                 self.keys.secret_file)

    def bind_users(self, cluster):
        """Names an issuer for the recorded certificate user, without which the version remains."""
        cluster.wait_for_success("user", "bind", self.keys.ca, "--secret-file",
                                 self.keys.secret_file)

    def start_recorded_nodes(self):
        cluster = self.load_recorded_nodes().start()

        def is_held():
            status = self.status(cluster)
            return (status.get("version"), status.get("version_held")) == (self.version, True)
        harness.wait_for(is_held, f"the hold at {self.version}")
        self.release_hold(cluster)
        self.grant_anonymous(cluster)
        self.bind_users(cluster)
        wait_for_cluster_version(CURRENT_VERSION, cluster.nodes)
        cluster.wait_healthy()
        return cluster

    def ctl(self, cluster, *words):
        return cluster.json(*words, "--secret-file", self.keys.secret_file)

    def status(self, cluster):
        return cluster.json("status", "--secret-file", self.keys.secret_file, code=None)

    def grant_anonymous(self, cluster):
        """Before version 0.13.0, anonymous was an administrator beside the recorded users without
        a grant. Checks that this role has ended, and grants it."""
        if tuple(map(int, self.version.split("."))) < (0, 13):
            harness.wait_for(lambda: cluster.nodes[0].request("GET", "missing")[0] == 401,
                             "anonymous to be denied")
            cluster.wait_for_success("user", "set", "anonymous", "--admin",
                                     "--secret-file", self.keys.secret_file)

    def expect_keys(self, node, entries, elapsed_ms, same_versions=True, headers=None):
        """Checks the keys of the manifest. At least `elapsed_ms` have passed since the capture."""
        for key, entry in entries.items():
            node.value_of(key, headers)
            response = node.http("gateway", "GET", f"/kv/{key}", headers=headers)
            if entry is None or 0 < entry["ttl_ms"] <= elapsed_ms:
                self.assertEqual(response.status, 404, key)
                continue
            self.assertEqual(response.body, entry["text"].encode() * entry["repeat"], key)
            if same_versions:
                self.assertEqual(response.headers["ETag"], '"{}.{}"'.format(*entry["version"]), key)
            remaining_ms = response.headers["Norikv-Ttl-Ms"]
            if entry["ttl_ms"]:
                expected_ms = entry["ttl_ms"] - elapsed_ms
                self.assertIn(int(remaining_ms), range(expected_ms - TOLERANCE_MS, expected_ms + 1),
                              key)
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
            status, body = node.request(method, path,
                                        headers=keys.bearer(self.manifest["tokens"][user]))
            self.assertEqual(status, expected, (user, method, path, body))

    def restore_into_new_cluster(self, backup_id, elapsed_ms, *flags):
        """Restores a backup, checks the keys, and returns the cluster."""
        cluster = Cluster(self, *self.flags, *flags, size=1, shards=4)
        node, = cluster.bootstrap(self.shift_clock)
        self.ctl(cluster, "restore", backup_id, "--restore-users", "--yes",
                 "--assume-anonymous-access")
        self.grant_anonymous(cluster)
        backed_up = self.manifest["backup_keys"]
        later = dict.fromkeys(self.manifest["keys"].keys() - backed_up.keys())
        self.expect_keys(node, {**backed_up, **later}, elapsed_ms, same_versions=False)
        page = clients.connect(self, node.rpc_address).scan(keys_only=True, limit=1000)
        self.assertEqual([item.key.decode() for item in page.items],
                         live_keys(backed_up, elapsed_ms))
        return cluster


class RecordedReleases(Fixture):
    """Tests the fixture of every release."""

    # The shifted clocks are accurate only to a few seconds.
    ELAPSED_MS = HOUR_MS - 60 * 1000

    def recorded_versions(self):
        """Returns the versions of all fixtures, and checks that every release has one."""
        versions = releases.versions()
        recorded = {path.stem for path in releases.GOLDEN.glob("*.json")}
        self.assertEqual(recorded - {CURRENT_VERSION}, set(versions) - {CURRENT_VERSION})
        return versions + sorted(recorded - set(versions))

    def expect_retries_to_be_detected(self, node, calls):
        client = clients.connect(self, node.rpc_address)
        for call in calls:
            message = json_format.ParseDict(call["request"],
                                            client.request("Kv", call["method"], {}))
            response = client.method("Kv", call["method"])(message, timeout=harness.TIMEOUT_S)
            self.assertEqual(response, json_format.ParseDict(call["response"], type(response)()),
                             call)

    def expect_users_and_schedules(self, cluster, restored=False):
        users = self.ctl(cluster, "user", "list")["users"]
        if self.version == "0.9.0":
            self.assertCountEqual([user["name"] for user in users],
                                  ["anonymous", "certified", "operator", "reader", "writer"])
            rotated = ()
        else:
            for user, recorded in zip(users, self.manifest["users"], strict=True):
                if restored:
                    recorded.pop("overlap_ends_ms", None)
                self.assertEqual({field: user.get(field) for field in recorded}, recorded)
            # A restore omits the tokens that a rotation has replaced.
            rotated = (("rotated", "GET", "app/missing", 404),
                       ("overlapping", "GET", "app/missing", 401 if restored else 404))
        node = cluster.nodes[0]
        harness.wait_for(lambda: node.request("GET", "missing", headers=keys.bearer(
            self.manifest["tokens"]["operator"]))[0] == 404, "the gateway to load the users")
        self.expect_users(node, ("writer", "DELETE", "missing", 403),
                          ("writer", "PUT", "scratch/key", 200),
                          ("revoked", "PUT", "scratch/key", 401), *rotated)
        schedule, = self.ctl(cluster, "backup", "schedule")["schedules"]
        schedule.pop("next_ms", None)
        self.assertEqual({field: value for field, value in schedule.items() if value},
                         {"name": "weekly", "cron": "@weekly", "keep_last": 3, "paused": True})

    def expect_events(self, client, recorded):
        """Watches the retained history, in which each revision has changed one key."""
        watch = client.open("Watch")
        watch.send(create_request={**etcd.ALL_KEYS, "start_revision": recorded["compacted"] + 1})
        state, *later_states = recorded["keys"]
        for event, expected in zip(watch.receive_events(len(later_states)), later_states,
                                   strict=True):
            changed = json_format.MessageToDict(event.kv)
            state = [each for each in state if each["key"] != changed["key"]]
            state += [changed] if event.type == event.PUT else []
            self.assertCountEqual(state, expected)

    def expect_keyspace(self, node, restored=False):
        """A restore keeps the keys and leases, but not the history."""
        if self.version in ("0.9.0", "0.10.0"):
            # Keyspaces were introduced in 0.11.0.
            return
        recorded = self.manifest["backup_keyspace" if restored else "keyspace"]
        client = etcd.Client(self, node.rpc_address, [("token", self.manifest["tokens"]["tenant"])])

        def read(revision):
            response = clients.retry(
                lambda: client.call("Range", **etcd.ALL_KEYS, revision=revision))
            return [json_format.MessageToDict(each) for each in response.kvs]
        self.assertEqual(read(0), recorded["keys"][-1])
        if not restored:
            revisions = range(recorded["compacted"], recorded["revision"] + 1)
            self.assertEqual([*map(read, revisions)], recorded["keys"])
            self.expect_events(client, recorded)
        with self.assertRaisesRegex(grpc.RpcError, "has been compacted"):
            read(recorded["revision" if restored else "compacted"] - 1)
        leased = {each.lease: each.key for each in client.call("Range", **etcd.ALL_KEYS).kvs
                  if each.key.endswith(b"/leased")}
        self.assertCountEqual([each.ID for each in client.call("LeaseLeases").leases], leased)
        for lease_id, key in leased.items():
            lease = client.call("LeaseTimeToLive", ID=lease_id, keys=True)
            self.assertEqual((lease.grantedTTL, lease.keys), (DAY_S, [key]))

            # An outage restarts every TTL.
            self.assertIn(lease.TTL, range(DAY_S - TOLERANCE_MS // 1000, DAY_S + 1))
        self.assertGreater(client.call("Put", key=b"new").header.revision, recorded["revision"])

    def check_recorded_nodes(self, cluster):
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
                         live_keys(entries, self.ELAPSED_MS))
        self.expect_users_and_schedules(cluster)
        self.expect_keyspace(node)
        self.assertEqual(self.ctl(cluster, "idempotency"), self.manifest["idempotency"])
        plan = self.ctl(cluster, "placement", "plan", "--only-nodes", "n0,n1,n2")
        self.assertTrue(plan["paused"], plan)
        self.assertIn(self.manifest["backup_id"],
                      [operation.get("backup_id")
                       for operation in self.ctl(cluster, "operations")["operations"]])
        cluster.write_every_shard()
        cluster.expect_acknowledged_writes()

        # This grant restores the access that anonymous etcd clients had in 0.11.0.
        self.ctl(cluster, "user", "set", "anonymous", "--admin", "--keyspace", "default")
        anonymous = etcd.Client(self, node.rpc_address)
        clients.retry(lambda: anonymous.call("Put", key=b"key"),
                      (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED,
                       grpc.StatusCode.INVALID_ARGUMENT))
        listed = {each["name"]: (each["state"], each["quota_bytes"])
                  for each in self.ctl(cluster, "keyspace", "list")["keyspaces"]}
        self.assertEqual(listed["default"], ("ready", 0))
        if self.version != "0.10.0":
            self.assertEqual(listed["tenant"], ("ready", 1 << 30))
            self.ctl(cluster, "user", "add", "second", "--keyspace", "tenant")

        # The cluster still owns its backup.
        self.ctl(cluster, "backup", "delete", self.manifest["backup_id"])

    def check_backup(self, backup_id, *flags):
        cluster = self.restore_into_new_cluster(backup_id, self.ELAPSED_MS, *flags)
        self.expect_retries_to_be_detected(
            cluster.nodes[0], self.manifest["idempotent_calls"][:self.manifest["backup_calls"]])
        self.expect_users_and_schedules(cluster, restored=True)
        self.expect_keyspace(cluster.nodes[0], restored=True)

    def test_all_state_survives(self):
        # The data of 0.9.0 is migrated through its backup.
        for version in self.recorded_versions()[1:]:
            with self.subTest(version):
                self.unpack(version)
                self.check_recorded_nodes(self.start_recorded_nodes())
            self.doCleanups()

    def test_old_data_is_served_but_not_rewritten_while_the_version_is_held(self):
        self.unpack("0.10.0")
        cluster = self.load_recorded_nodes()

        def describe_tables():
            return {path: path.read_bytes() for node in cluster.nodes
                    for path in node.data_dir.glob("lsm/*/*")}
        tables = describe_tables()
        node = cluster.start().nodes[0]
        self.expect_keys(node, self.manifest["keys"], self.ELAPSED_MS,
                         headers=keys.bearer(self.manifest["tokens"]["operator"]))
        harness.wait_for(lambda: "MIGRATION_HELD" in str(self.status(cluster).get("problems")),
                         "status to report the hold")
        result = cluster.ctl("put", "key", "value", "--secret-file", self.keys.secret_file)
        self.assertEqual(result.returncode, 2, result)
        self.assertIn("the cluster is read-only", result.stderr)
        for node in cluster.nodes:
            self.assertEqual(node.stop(), 0)
        self.assertEqual(describe_tables(), tables)

    def test_old_keyspaces_gain_inline_values_only_after_the_version_has_risen(self):
        self.unpack("0.12.0")
        cluster = self.load_recorded_nodes().start()

        def total(name):
            return sum(node.metric(name) for node in cluster.nodes)
        harness.wait_for(lambda: total("kv_leader_keyspaces_not_inlined"),
                         "a leader to examine its keyspaces")
        self.grant_anonymous(cluster)
        self.bind_users(cluster)
        cluster.wait_healthy()
        self.assertEqual(total("shardhost_inlining_steps_total"), 0)
        self.release_hold(cluster)
        harness.wait_for(lambda: total("shardhost_inlining_steps_total") and
                         total("kv_leader_keyspaces_not_inlined") == 0, "inline values")
        self.expect_keyspace(cluster.nodes[0])

    def test_a_migration_survives_crashes(self):
        self.unpack("0.11.0")
        cluster = self.load_recorded_nodes().start()

        # The kills fall into the release of the hold, and into the restarts that follow it.
        def release_or_kill(node):
            if node is None:
                cluster.ctl("cluster-version", "release", "--yes", "--secret-file",
                            self.keys.secret_file, via=cluster.nodes[0])
            else:
                time.sleep(random.uniform(0, limit_s))
                node.kill()
        limit_s = 0.1
        harness.concurrently(release_or_kill, [None, *cluster.nodes])
        self.release_hold(cluster.start())
        for limit_s in (0.1, 1, 3):
            harness.concurrently(release_or_kill, cluster.nodes)
            for node in cluster.nodes:
                node.start(wait=False)
        for node in cluster.nodes:
            node.wait_ready()
        self.grant_anonymous(cluster)
        self.bind_users(cluster)
        cluster.wait_healthy()
        wait_for_cluster_version(CURRENT_VERSION, cluster.nodes)
        self.expect_keys(cluster.nodes[0], self.manifest["keys"], self.ELAPSED_MS)
        self.expect_retries_to_be_detected(cluster.nodes[0], self.manifest["idempotent_calls"])
        self.expect_users_and_schedules(cluster)
        self.expect_keyspace(cluster.nodes[0])

    def test_a_majority_migrates_without_a_hold_and_the_other_node_follows(self):
        self.unpack("0.10.0")
        cluster = self.load_recorded_nodes()
        *majority, late = cluster.nodes
        self.release_hold(cluster.start(*majority))
        self.grant_anonymous(cluster)
        self.bind_users(cluster)
        wait_for_cluster_version(releases.versions()[-1], majority)

        # The next release finds a cluster version that needs a migration, and no hold.
        cluster.kill()
        for node in cluster.nodes:
            node.command_path = NEXT_SERVER
        cluster.start(*majority).write_every_shard()
        wait_for_cluster_version(CURRENT_VERSION, majority)

        cluster.start(late).wait_healthy()
        wait_for_cluster_version(NEXT_VERSION, cluster.nodes)
        majority[0].kill()
        cluster.expect_acknowledged_writes()
        self.expect_keys(late, self.manifest["keys"], self.ELAPSED_MS)

    def test_the_old_data_of_a_single_survivor_can_be_recovered(self):
        self.unpack("0.10.0")
        self.recover_first_node(self.load_recorded_nodes(), "n1,n2", self.manifest["keys"])

    def test_the_old_data_of_a_single_survivor_can_be_salvaged(self):
        self.unpack("0.10.0")
        cluster = self.load_recorded_nodes()
        node = cluster.nodes[0]
        (node.data_dir / "meta/shardhost/data.mdb").unlink()
        subprocess.run([*node.command(), "--salvage"], check=True, capture_output=True)

        # The metadata held the clock readings that measure an outage, so the TTLs are extended.
        self.recover_first_node(cluster, "n0,n1,n2",
                                {key: entry for key, entry in self.manifest["keys"].items()
                                 if entry is None or not entry["ttl_ms"]})

    def recover_first_node(self, cluster, lost, entries):
        cluster.nodes[0].start(wait=False)
        secret = ("--secret-file", self.keys.secret_file)
        cluster.wait_for_success("recover", "--lost", lost, "--confirm", *secret)
        cluster.wait_for_success("accept", "--shards", f"0-{cluster.shards - 1}", "--yes", *secret)
        cluster.wait_for_success("put", "key", "value", *secret)
        self.expect_keys(cluster.nodes[0], entries, self.ELAPSED_MS,
                         headers=keys.bearer(self.manifest["tokens"]["operator"]))

    def test_every_backup_is_restored_into_a_new_cluster(self):
        # Release 0.9.0 cannot encrypt a backup.
        versions = self.recorded_versions()
        backups = [*((version, "plain") for version in versions),
                   *((version, "encrypted") for version in versions[1:])]

        # The restores run concurrently, because they mostly wait for their clusters to start.
        cases = []
        for version, kind in backups:
            case = RecordedReleases(self._testMethodName)
            self.addCleanup(case.doCleanups)
            case.unpack(version, f"{version}-{kind}")
            backup = case.manifest.get("encrypted_backup")
            cases.append(functools.partial(case.check_backup, case.manifest["backup_id"])
                         if kind == "plain" else
                         functools.partial(case.check_backup, backup["id"],
                                           *case.keys.backup_key(backup["key"])))
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            for backup, result in zip(backups, [*map(pool.submit, cases)]):
                with self.subTest(backup):
                    result.result()


class RollingUpgrade(unittest.TestCase):
    """Upgrades to programs that are linked from the same objects, but have a higher version."""

    def test_the_cluster_version_rises_after_the_last_node_and_prevents_a_downgrade(self):
        target = harness.make_directory("upgrade-backups")
        cluster = Cluster(self, *keys.settings(backup__target=target))
        *others, last = nodes = cluster.bootstrap()

        def restart(node, server):
            cluster.stop(node)
            node.command_path = server
            cluster.start(node)

        with cluster.load():
            for node in others:
                restart(node, NEXT_SERVER)
            cluster.wait_healthy()
            self.assertEqual({cluster_version(node) for node in nodes}, {CURRENT_VERSION})

            # A rollback is possible as long as one node has not been upgraded.
            restart(others[0], None)
            restart(last, NEXT_SERVER)
            cluster.wait_healthy()
            self.assertEqual({cluster_version(node) for node in nodes}, {CURRENT_VERSION})

            restart(others[0], NEXT_SERVER)
            wait_for_cluster_version(NEXT_VERSION, nodes)
        cluster.expect_acknowledged_writes()

        # The upgraded cluster survives a crash, and can be backed up.
        cluster.wait_ok_to_stop(last)
        last.kill()
        cluster.write_every_shard()
        cluster.start(last).wait_healthy()
        cluster.expect_acknowledged_writes(via=[last])
        cluster.json("backup", "verify", cluster.back_up())

        harness.wait_for(
            lambda: len({node.metric("shardhost_registry_index", "shardhost")
                         for node in nodes}) == 1, "every node to have the new registry")
        cluster.stop(last)
        last.command_path = None
        for node in (last, cluster.add_node()):
            node.start(wait=False)
            self.assertEqual(node.wait_for_exit(), 78)
            self.assertIn(f"the cluster runs version {NEXT_VERSION}", node.log_tail(100))

    def test_status_shows_a_hold_and_a_release_immediately_on_every_node(self):
        cluster = Cluster(self, shards=1)
        nodes = cluster.bootstrap()
        harness.wait_for(lambda: "placement" in cluster.json("status"), "an active admin process")
        for node in nodes:
            for words, held in ((["hold"], True), (["release", "--yes"], False)):
                cluster.json("cluster-version", *words, via=nodes[0])
                self.assertEqual(cluster.json("status", code=None, via=node)["version_held"], held)

    def test_a_held_version_allows_a_rollback_after_the_last_node(self):
        target = harness.make_directory("hold-backups")
        cluster = Cluster(self, *keys.settings(backup__target=target), shards=4)
        nodes = cluster.bootstrap()

        def install(server):
            for node in nodes:
                cluster.stop(node)
                node.command_path = server
                cluster.start(node)
            cluster.wait_healthy()

        def expect_state(version, held, pending):
            def matches(node):
                status = cluster.json("status", code=None, via=node)
                return (status["version"], status["version_held"],
                        node.metric("shardhost_cluster_version_held"),
                        node.metric("shardhost_upgrade_pending")) == (version, held, held, pending)
            harness.wait_for(lambda: all(map(matches, nodes)), f"version {version}, held: {held}")

        held = {"version": CURRENT_VERSION, "held": True}
        self.assertEqual(cluster.json("cluster-version", "hold"), held)
        with cluster.load():
            install(NEXT_SERVER)
            backup_id = cluster.back_up()
            expect_state(CURRENT_VERSION, held=True, pending=True)
            self.assertIn(f"version {CURRENT_VERSION} (held)\n", cluster.ctl("status").stdout)
            install(None)
        expect_state(CURRENT_VERSION, held=True, pending=False)
        cluster.expect_acknowledged_writes()
        cluster.json("backup", "verify", backup_id)

        # The hold survives a crash of all nodes, and the recovery from the loss of two of them.
        cluster.kill()
        for node in nodes:
            node.command_path = NEXT_SERVER
        cluster.start().wait_healthy()
        self.assertEqual(cluster.json("cluster-version", "hold"), held)
        survivor, *lost = nodes
        for node in lost:
            node.kill()
        nodes = [survivor]
        cluster.wait_for_success("recover", "--lost", ",".join(node.node_id for node in lost),
                                 "--confirm")
        expect_state(CURRENT_VERSION, held=True, pending=True)
        self.assertEqual(cluster.json("cluster-version", "hold"), held)

        self.assertFalse(cluster.json("cluster-version", "release", "--yes").get("held"))
        expect_state(NEXT_VERSION, held=False, pending=False)


if __name__ == "__main__":
    network.main()
