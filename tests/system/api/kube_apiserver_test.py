"""Runs kube-apiserver with a client certificate on a keyspace of a secured cluster, through faults,
restores, a recovery and a migration from etcd and back. The commands and flags are taken from the
guides. The tests run only in `tests/run long`."""

import os
import re
import shutil
import unittest
import unittest.mock

import grpc
import yaml

from support import apiserver, clients, etcd, harness, keys, sharding
from support.apiserver import CONFIG_MAPS, EVENTS, config_map, version_of, versions_of
from support.cluster import Cluster
from support.commands import command, report

STORAGE_GUIDE = "kubernetes-storage.md"
MIGRATION_GUIDE = "migrate-from-etcd.md"
# The names that the guides use.
KEYSPACE = "prod"
USER = "prod-apiserver"


def code_block(guide, heading, language):
    """Returns the only code block in this language under a heading of a guide."""
    text = (harness.SOURCE / "deploy/docs/how-to" / guide).read_text("utf-8")
    blocks = [block for section in re.split("\n###? ", text) if section.startswith(f"{heading}\n")
              for block in re.findall(rf"(?ms)^```{language}\n(.*?)^```", section)]
    assert len(blocks) == 1, f"{guide} has {len(blocks)} {language} blocks under {heading!r}"
    return blocks[0]


@harness.long_only("etcd-apiserver")
@unittest.skipUnless(shutil.which("kube-apiserver"),
                     'requires kube-apiserver; see "Kubernetes" in tests/README.md')
class ApiServerTest(unittest.TestCase):
    def start_cluster(self, size=3):
        """Starts a secured cluster, and creates the user as the guide describes."""
        name = self._testMethodName[5:45]
        report(self._testMethodName)
        self.keys = keys.Keys()
        self.directory = harness.make_directory(name)
        (self.directory / "deploy").symlink_to(harness.SOURCE / "deploy")
        (self.directory / "secrets").symlink_to(self.keys.directory)
        (self.directory / "backups").mkdir()
        certificate, key = self.keys.issue("client", "operator")
        self.enterContext(unittest.mock.patch.dict(
            os.environ, NORIKVCTL_CERT_FILE=str(certificate), NORIKVCTL_KEY_FILE=str(key)))

        # The backups are encrypted, so that a full restore includes the users.
        self.cluster = Cluster(
            self, *self.keys.backup_key("5a" * 32),
            *keys.settings(tls__client_ca_file=self.keys.ca,
                           backup__target=self.directory / "backups"),
            size=size, shards=4, credentials=self.keys)
        self.shard = sharding.shard_of(KEYSPACE.encode(), self.cluster.shards)
        # The values that take the place of the guides' examples.
        self.replacements = {"/etc/kubernetes/pki/norikv": str(self.keys.directory)}
        for number, node in enumerate(self.cluster.bootstrap(), 1):
            self.replacements[f"10.0.0.{number}:7447"] = node.endpoint

        self.follow(STORAGE_GUIDE, "Create a user")
        for node in self.cluster.nodes:
            self.wait_for_access(node)
        # The server publishes its address, which must not be a loopback address, but never uses it.
        self.server = apiserver.ApiServer(f"{name}-apiserver", "--advertise-address", "192.0.2.1")
        self.addCleanup(self.server.kill)

    def localize(self, text):
        for example, actual in self.replacements.items():
            text = text.replace(example, actual)
        return text

    def follow(self, guide, heading, preamble="", **variables):
        """Runs the commands under a heading of a guide as root, and returns their output."""
        script = self.localize(preamble + code_block(guide, heading, "sh"))
        result = command("bash", "-e", "-o", "pipefail", "-c", script, cwd=self.directory, env={
            **os.environ, "PATH": f"{harness.CTL.parent}:{os.environ['PATH']}",
            "NORIKV_ADDR": ",".join(self.cluster.addresses()), "NORIKVCTL_CA_FILE": self.keys.ca,
            "NORIKVCTL_TOKEN_FILE": self.keys.root_file, **variables})
        return result.stdout + result.stderr

    def start_server(self):
        self.server.start(*self.localize(
            code_block(STORAGE_GUIDE, "Configure the API servers", "text")).split())
        report("kube-apiserver is ready")

    def client(self, node=None):
        """Returns an etcd.Client that has the API server's certificate."""
        files = [self.keys.directory / f"{USER}.{suffix}" for suffix in ("pem", "key")]
        return etcd.Client(self, (node or self.cluster.running()[0]).endpoint,
                           connect=lambda address: self.keys.channel(address, cert_and_key=files))

    def wait_for_access(self, node):
        """Waits until the node knows the user, and can read the keyspace."""
        client = self.client(node)
        clients.retry(lambda: client.call("Range", key=b"k"),
                      (*clients.TRANSIENT_CODES, grpc.StatusCode.UNAUTHENTICATED))

    def create_objects(self, prefix):
        return self.server.create_all(
            CONFIG_MAPS, [config_map(f"{prefix}-{number}") for number in range(40)])

    def listed_versions(self, **query):
        return versions_of(self.server.first_list(CONFIG_MAPS, **query)["items"])

    def expect_expired(self, version):
        """Checks that a client cannot resume a watch at this version, and thus lists again."""
        watch = apiserver.Watch(self.server, CONFIG_MAPS, version)
        self.addCleanup(watch.close)
        first = harness.wait_for(lambda: watch.events, f"the watch at {version} to fail")[0]
        self.assertEqual((first["type"], first["object"].get("code")), ("ERROR", 410), first)

    def expect_watched_write(self, after_version):
        """Checks that a new object has a version above `after_version`, and reaches a watch."""
        watch = apiserver.Watch(self.server, CONFIG_MAPS,
                                version_of(self.server.call("GET", CONFIG_MAPS)))
        self.addCleanup(watch.close)
        version = version_of(self.server.call("POST", CONFIG_MAPS, config_map("new")))
        self.assertGreater(version, after_version)
        watch.wait_for_version(version)
        self.assertEqual([(each["type"], version_of(each["object"])) for each in watch.events],
                         [("ADDED", version)])
        # An open watch would delay the shutdown of the server by a minute.
        watch.close()


class Faults(ApiServerTest):
    def replicas(self):
        """Returns the IDs of the nodes that have a replica of the keyspace."""
        shards = self.cluster.wait_for_success("shards")["shards"]
        return shards[self.shard]["replicas"]

    def test_failures_a_move_and_a_rolling_restart_cause_no_list(self):
        self.start_cluster(size=4)
        self.start_server()
        self.assertIn(KEYSPACE, self.follow(STORAGE_GUIDE, "Configure the API servers").split())
        workload = apiserver.Workload(self, self.server)
        workload.wait_for_progress()
        initializations = self.server.cache_initializations()
        lists = self.server.storage_lists("configmaps")
        self.assertGreater(lists, 0)

        def expect_no_list(step):
            workload.wait_for_progress()
            self.assertEqual(self.server.cache_initializations(), initializations, step)
            self.assertEqual(self.server.storage_lists("configmaps"), lists, step)
            report(step)

        for node in self.cluster.nodes:
            self.cluster.wait_ok_to_stop(node)
            if node.node_id in self.replicas():
                self.cluster.wait_for_success("transfer", self.shard, node.node_id)
            node.kill()
            workload.wait_for_progress()
            self.cluster.start(node)
            expect_no_list(f"killed and started {node.node_id}")

        self.cluster.wait_healthy()
        replicas = self.replicas()
        target, = (node.node_id for node in self.cluster.nodes if node.node_id not in replicas)
        self.cluster.wait_for_success("transfer", self.shard, replicas[0])
        self.cluster.json("move", self.shard, replicas[0], target)
        expect_no_list(f"moved the leading replica from {replicas[0]} to {target}")

        for node in self.cluster.nodes:
            self.cluster.stop(node)
            self.cluster.start(node)
            expect_no_list(f"restarted {node.node_id}")
        workload.finish(self.client())
        self.assertEqual(self.server.cache_initializations(), initializations)
        self.server.expect_only_transient_errors()


@unittest.skipUnless(shutil.which("kubeadm"),
                     'requires kubeadm; see "Kubernetes" in tests/README.md')
class HostedControlPlanes(ApiServerTest):
    def test_three_servers_keep_the_certificates_of_kubeadm(self):
        credentials = keys.Keys()
        cluster = Cluster(self, size=3, shards=4, credentials=credentials).start()
        directory = harness.make_directory("planes")
        names = ("a", "b", "c")
        for name in names:
            for phase in ("etcd-ca", "apiserver-etcd-client"):
                command("kubeadm", "init", "phase", "certs", phase, "--cert-dir", directory / name,
                        "--kubernetes-version",
                        command("kubeadm", "version", "-o", "short").stdout.strip())
        example = code_block(STORAGE_GUIDE, "Keep the certificates of kubeadm", "yaml")
        description = {"keyspaces": {}, "users": {}}
        for name in names:
            for section, entries in yaml.safe_load(example.replace("prod", name)).items():
                description[section].update(entries)
        (directory / "tenants.yaml").write_text(yaml.safe_dump(description), "utf-8")
        self.assertEqual(len(cluster.json("apply", directory / "tenants.yaml")["changes"]), 6)

        servers = {}
        for name in names:
            servers[name] = apiserver.ApiServer(f"plane-{name}", "--advertise-address", "192.0.2.1")
            self.addCleanup(servers[name].kill)
            pair = directory / name / "apiserver-etcd-client"
            servers[name].start(
                "--etcd-servers", ",".join(f"https://{each}" for each in cluster.addresses()),
                "--etcd-cafile", credentials.ca, "--etcd-certfile", f"{pair}.crt",
                "--etcd-keyfile", f"{pair}.key")
            servers[name].call("POST", CONFIG_MAPS, config_map("same", name))
        for name, server in servers.items():
            self.assertEqual(server.call("GET", f"{CONFIG_MAPS}/same")["data"], {"text": name})


class Rollbacks(ApiServerTest):
    """Each test loses writes that the API server has already added to its watch cache."""

    def setUp(self):
        self.start_cluster()
        self.start_server()
        self.kept = versions_of(self.create_objects("kept"))
        self.initializations = self.server.cache_initializations()

    def make_lost_changes(self):
        self.create_objects("lost")
        self.server.call("DELETE", f"{CONFIG_MAPS}/kept-0")
        self.lost_version = version_of(
            self.server.call("PUT", f"{CONFIG_MAPS}/kept-1", config_map("kept-1", "lost")))
        self.watch = apiserver.Watch(self.server, CONFIG_MAPS, self.lost_version - 1)
        self.addCleanup(self.watch.close)
        self.watch.wait_for_version(self.lost_version)

    def expect_rollback(self):
        report("the keyspace has been rolled back")
        self.wait_for_access(self.cluster.running()[0])
        apiserver.expect_same_versions(apiserver.stored_versions(self.client()), self.kept,
                                       "NoriKV has the wrong keys")
        apiserver.expect_same_versions(self.listed_versions(), self.kept,
                                       "the first consistent list is wrong")

        # A list at version 0 is served by the watch cache, and may be stale until that is refilled.
        harness.wait_for(lambda: not self.watch.is_open(), "the earlier watch to end")
        apiserver.expect_same_versions(self.listed_versions(resourceVersion=0), self.kept,
                                       "the watch cache is wrong")
        self.expect_expired(self.lost_version)
        self.expect_watched_write(self.lost_version)
        self.assertNotIn("lost", self.server.call("GET", f"{CONFIG_MAPS}/kept-1")["data"].values())
        report("kube-apiserver lists and watches the stored objects")

        self.cluster.restore_redundancy()
        harness.wait_for(lambda: not self.initializations.items() &
                         self.server.cache_initializations().items(),
                         "the watch caches of all resources to be refilled", interval_s=1)
        self.server.wait_ready()

    def test_a_restore_of_the_keyspace(self):
        backup = self.cluster.back_up()
        self.make_lost_changes()
        self.follow(STORAGE_GUIDE, "Restore a control plane", backup=backup)
        self.expect_rollback()

    def test_a_restore_of_the_whole_cluster(self):
        backup = self.cluster.back_up()
        self.make_lost_changes()
        self.cluster.destroy()
        for node in self.cluster.nodes:
            node.flags += keys.settings(backup__await_restore="true")
            node.start(wait=False)
        self.cluster.wait_for_success("backup", "list")
        self.cluster.json("restore", backup)
        self.expect_rollback()

    def test_a_recovery_from_an_outdated_replica(self):
        survivor, *lost = self.cluster.nodes
        # Only a replica that has every write can become the leader.
        self.cluster.wait_for_success("transfer", self.shard, survivor.node_id)
        self.cluster.stop(survivor)
        self.make_lost_changes()
        for node in lost:
            node.kill()
            shutil.rmtree(node.data_dir)
        survivor.start(wait=False)
        recover = ("recover", "--lost", ",".join(node.node_id for node in lost))
        self.cluster.wait_for_success(*recover)
        result = self.cluster.json(*recover, "--confirm")
        self.assertEqual(result["closed_shards"], [])

        # Every object has the revision of the recovery as its version.
        self.wait_for_access(survivor)
        floor, = {*apiserver.stored_versions(self.client()).values()}
        self.assertGreater(floor, self.lost_version)
        self.kept = dict.fromkeys(self.kept, floor)
        self.expect_rollback()


def lasting_keys(kvs):
    """Omits the addresses of the API servers, whose leases end within seconds."""
    return [each for each in kvs if not each.key.startswith(b"/registry/masterleases/")]


class Migration(ApiServerTest):
    def test_a_control_plane_moves_from_etcd_and_back(self):
        self.start_cluster()
        address = etcd.start_server(self, "etcd")
        self.replacements["10.0.1.1:2379"] = address
        for name in ("etcdctl", "etcdutl"):
            self.replacements[f"{name} "] = f"'{etcd.program('3.5', name)}' "
        self.server.start(f"--etcd-servers=http://{address}")
        created = self.create_objects("old")
        self.server.call("PUT", f"{CONFIG_MAPS}/old-0", config_map("old-0", "changed"))
        self.server.call("POST", EVENTS, apiserver.event("expiring"))
        before = self.server.call("GET", CONFIG_MAPS)
        namespaces = self.server.call("GET", "/api/v1/namespaces")["items"]

        self.server.stop()
        self.follow(MIGRATION_GUIDE, "Save a snapshot")
        report(self.follow(MIGRATION_GUIDE, "Import the keys").strip())
        self.assertEqual(self.follow(MIGRATION_GUIDE, "Verify the copy"), "")
        self.start_server()

        # The comparisons include the UIDs and the resource versions.
        self.assertEqual(self.server.first_list(CONFIG_MAPS)["items"], before["items"])
        self.assertEqual(self.server.first_list("/api/v1/namespaces")["items"], namespaces)
        client = self.client()
        stored, = client.call("Range", key=b"/registry/events/default/expiring").kvs
        lease = client.call("LeaseTimeToLive", ID=stored.lease, keys=True)
        ttl_s = etcd.Client(self, address).call("LeaseTimeToLive", ID=stored.lease).grantedTTL
        self.assertEqual((lease.grantedTTL, stored.key in lease.keys), (ttl_s, True), lease)

        # Clients can still make conditional updates with the versions that they read from etcd.
        self.assertEqual(self.server.request("PUT", f"{CONFIG_MAPS}/old-0", created[0])[0], 409)
        self.server.call("PUT", f"{CONFIG_MAPS}/old-1", {**created[1], "data": {"text": "changed"}})
        self.expect_expired(version_of(before))
        self.expect_watched_write(version_of(before))
        apiserver.expect_same_versions(self.listed_versions(), apiserver.stored_versions(client),
                                       "the list differs from the keys in NoriKV")
        self.server.expect_only_transient_errors()
        self.return_to_etcd(client)

    def return_to_etcd(self, client):
        self.server.call("DELETE", f"{CONFIG_MAPS}/old-2")
        before = self.server.call("GET", CONFIG_MAPS)
        self.server.stop()
        stored = client.call("Range", **etcd.ALL_KEYS)

        self.follow(MIGRATION_GUIDE, "Return to etcd")
        member = etcd.Member(self, "new-etcd", data_dir=self.directory / "restored.etcd")
        copied = member.client.call("Range", **etcd.ALL_KEYS).kvs
        self.assertEqual(lasting_keys(copied), lasting_keys(stored.kvs))
        event, = member.client.call("Range", key=b"/registry/events/default/expiring").kvs
        self.assertEqual(*(each.call("LeaseTimeToLive", ID=event.lease).grantedTTL
                           for each in (client, member.client)))
        report(f"etcd has {len(copied)} keys")

        self.server.start(f"--etcd-servers=http://{member.address}")
        self.assertEqual(self.server.first_list(CONFIG_MAPS)["items"], before["items"])
        self.expect_expired(version_of(before))
        self.server.call("PUT", f"{CONFIG_MAPS}/new", {**before["items"][0], "data": {"a": "b"}})
        self.server.call("DELETE", f"{CONFIG_MAPS}/new")
        self.expect_watched_write(stored.header.revision)
        self.server.expect_only_transient_errors()


if __name__ == "__main__":
    harness.main()
