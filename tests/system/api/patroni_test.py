"""Runs two unmodified clients of etcd's JSON interface: Patroni with PostgreSQL, and the tests of
OpenStack's tooz library.

The programs come from Debian 13's packages. Each of them runs in namespaces in which these packages
replace /usr, so that they need no installation, and in which the user is not root, because
PostgreSQL rejects root."""

import collections
import contextlib
import json
import re
import subprocess
import time
import unittest
import urllib.request

import yaml

from support import etcd, harness, namespaces
from support.cluster import Cluster
from support.keys import Keys

GUIDE = harness.SOURCE / "deploy/docs/how-to/patroni.md"
PACKAGES = ("patroni", "postgresql-17", "python3-etcd", "python3-testtools", "python3-fixtures",
            "python3-tooz", "dash", "util-linux")

# Patroni accepts no shorter TTL, and requires loop_wait + 2 * retry_timeout <= ttl.
TIMEOUTS = {"ttl": 20, "loop_wait": 1, "retry_timeout": 9}

# The second node restores the quorum, so one interval must be well within retry_timeout.
RESTART_INTERVAL_S = 4

# This test of tooz fails with any server, because its mock calls a Boolean value.
BROKEN_TOOZ_TEST = "TestAPI.test_lock_context_manager_acquire_argument"


def debian_command(*command):
    """Wraps a command of the packages. Killing the result also kills all processes that the command
    has started."""
    script = ('mount -t tmpfs tmpfs /dev/shm; mount --rbind "$0" /usr; '
              'exec unshare --map-user=65534 --map-group=65534 "$@"')
    # Mounts never propagate out of a new user namespace.
    return harness.with_parent_death_signal(
        *namespaces.unshare("--map-root-user", "--ipc", "--pid", "--mount-proc", "--kill-child"),
        "sh", "-ec", script, etcd.fetch("3.5", *PACKAGES) / "usr", *command)


def environment(**variables):
    return {"PATH": "/usr/lib/postgresql/17/bin:/usr/bin", "LC_ALL": "C.UTF-8", **variables}


def run(*command, **variables):
    return subprocess.run(debian_command(*command), env=environment(**variables), text=True,
                          capture_output=True, check=False, timeout=2 * harness.TIMEOUT_S)


def add_user(cluster):
    """Creates Patroni's user, and returns its token."""
    cluster.json("keyspace", "create", "postgres")
    result = cluster.ctl("user", "add", "patroni", "--keyspace", "postgres")
    assert result.returncode == 0, result
    return result.stdout.strip()


class Member:
    """A Patroni process and its PostgreSQL server."""

    def __init__(self, case, name, etcd3):
        self.name = name
        directory = harness.make_directory(name)
        self.config = directory / "patroni.yml"
        self.log = directory / "patroni.txt"
        self.api, self.port = f"127.0.0.1:{harness.free_port()}", harness.free_port()
        address = f"127.0.0.1:{self.port}"
        self.config.write_text(yaml.safe_dump({
            "scope": "test", "name": name, "etcd3": etcd3, "bootstrap": {"dcs": TIMEOUTS},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": address, "connect_address": address, "data_dir": str(directory / "data"),
                "pgpass": str(directory / "pgpass"), "basebackup": {"checkpoint": "fast"},
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
                "authentication": {"superuser": {"username": "postgres"},
                                   "replication": {"username": "postgres"}}}}), "utf-8")
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(debian_command("patroni", self.config), stdout=log,
                                            stderr=log, env=environment())
        case.addCleanup(self.kill)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def status(self, path="/patroni"):
        """Returns a page of Patroni's REST API, or {} if its status is not 200."""
        assert self.process.poll() is None, self.log.read_text("utf-8")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with contextlib.suppress(OSError), opener.open(f"http://{self.api}{path}") as response:
            return json.load(response)
        return {}

    def sql(self, statement):
        result = run("psql", "-h", "127.0.0.1", "-p", str(self.port), "-U", "postgres", "-Atc",
                     statement)
        assert result.returncode == 0, result
        return result.stdout.strip()

    def wait_until_primary(self, timeline):
        harness.wait_for(lambda: self.status("/primary").get("timeline") == timeline,
                         f"{self.name} to be the primary on timeline {timeline}")

    def wait_until_streaming(self):
        harness.wait_for(lambda: self.status().get("replication_state") == "streaming",
                         f"{self.name} to replicate")

    def renewals(self):
        """Returns how often the member has renewed the leader lock."""
        return self.log.read_text("utf-8").count("the leader with the lock")

    def outlast_retry_timeout(self):
        """Waits until the member has kept the leader lock for longer than retry_timeout, after
        which Patroni would have demoted it."""
        count = self.renewals() + TIMEOUTS["retry_timeout"] + 1
        harness.wait_for(lambda: self.renewals() > count, "the primary to renew its lock")


@harness.long_only("patroni")
class Patroni(unittest.TestCase):
    @contextlib.contextmanager
    def keeping_primary(self, primary, replica):
        before = primary.status()
        log_offset = primary.log.stat().st_size
        yield
        after = primary.status("/primary")
        for field in ("timeline", "postmaster_start_time"):
            self.assertEqual(after.get(field), before[field])
        self.assertNotRegex(primary.log.read_bytes()[log_offset:], rb"(?i)demot")
        self.assertEqual(replica.status()["role"], "replica")

    def kill_each_node(self, cluster, primary):
        """Kills the leader of the keyspace first, and then each other node. Patroni leaves a
        gateway only when it fails, so it also loses the gateway that it uses."""
        leader = cluster.leaders()[0]
        for node in sorted(cluster.nodes, key=lambda node: node.node_id != leader):
            cluster.wait_ok_to_stop(node)
            node.kill()
            primary.outlast_retry_timeout()
            primary.sql(f"INSERT INTO events VALUES ('killed {node.node_id}')")
            cluster.start(node)

    def kill_all_nodes(self, cluster, primary):
        """Kills all nodes, and starts them several seconds apart. Patroni thus sends requests to a
        node that has restarted and has no quorum."""
        cluster.wait_healthy()
        cluster.kill()
        for node in cluster.nodes:
            node.start(wait=False)
            time.sleep(RESTART_INTERVAL_S)
        primary.outlast_retry_timeout()
        cluster.wait_healthy()

    def test_bootstrap_switchover_node_failures_and_failover(self):
        keys = Keys()
        cluster = Cluster(self, shards=1, credentials=keys)
        cluster.bootstrap()
        section = re.search(r"(?s)```yaml\n(.*?)```", GUIDE.read_text("utf-8"))[1]
        etcd3 = yaml.safe_load(section)["etcd3"]
        own_values = {"hosts": [node.http_address() for node in cluster.nodes],
                      "cacert": str(keys.ca), "password": add_user(cluster)}
        self.assertLess(own_values.keys(), etcd3.keys())
        etcd3 |= own_values
        for node in cluster.nodes:
            harness.wait_for(lambda: node.http("gateway", "POST", "/v3/maintenance/status", None, {
                "Authorization": etcd3["password"]}).status == 200, "the gateway to load the user")

        first = Member(self, "first", etcd3)
        first.wait_until_primary(1)
        second = Member(self, "second", etcd3)
        first.sql("CREATE TABLE events (name text)")
        second.wait_until_streaming()
        harness.wait_for(lambda: any(member["state"] == "streaming" for member in
                                     first.status("/cluster").get("members", ())),
                         "the primary to see its replica")

        result = run("patronictl", "-c", first.config, "switchover", "--candidate", "second",
                     "--force")
        self.assertIn("Successfully switched over", result.stdout, result)
        second.wait_until_primary(2)
        first.wait_until_streaming()

        with self.keeping_primary(second, first):
            self.kill_each_node(cluster, second)
        with self.keeping_primary(second, first):
            self.kill_all_nodes(cluster, second)

        harness.wait_for(lambda: first.sql("SELECT count(*) FROM events") == "3", "replication")
        second.kill()
        first.wait_until_primary(3)
        first.sql("INSERT INTO events VALUES ('failed over')")


@harness.long_only("patroni")
class Tooz(harness.NodeTest):
    flags = ("--total-shards", "1")

    def run_tests(self, name, address):
        """Saves the output, and returns the result of each test."""
        output = run("python3", "-Wignore", "-m", "unittest", "-v", "tooz.tests.test_coordination",
                     "tooz.tests.test_partitioner.TestPartitioner",
                     TOOZ_TEST_URL=f"etcd3+http://{address}").stderr
        (harness.work_directory() / f"tooz-{name}.txt").write_text(output, "utf-8")
        results = dict(re.findall(r"(?m)^tooz\.\S+\.(\w+\.\w+) \.\.\. (\w+)", output))
        self.assertIn(f"\nRan {len(results)} tests", output)
        print(name, dict(collections.Counter(results.values())), flush=True)
        return results

    def test_every_test_has_the_same_result_as_with_etcd(self):
        servers = {"norikv": self.node.http_address(), "etcd": etcd.start_server(self, "etcd")}
        results, expected = harness.concurrently(lambda server: self.run_tests(*server),
                                                 servers.items())
        self.assertEqual(results, expected)
        del results[BROKEN_TOOZ_TEST]
        self.assertEqual(set(results.values()), {"ok", "skipped"})


if __name__ == "__main__":
    namespaces.main()
