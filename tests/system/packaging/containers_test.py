"""Tests the images and compose files in deploy/ under podman, with a single node and with three
nodes that have one container per role. Clients connect through the published ports and follow
WatchCluster."""

import contextlib
import json
import os
import pathlib
import re
import signal
import time

from support import clients, harness, podman
from support.keys import Keys
from support.leader_aware import LeaderAwareClient

NODES = range(3)
TARGETS = ("server", *harness.ROLES)


def setUpModule():
    podman.set_up((*TARGETS, "secrets"), tools=("podman-compose",))


def address_of(container):
    network, = container["NetworkSettings"]["Networks"].values()
    return network["IPAddress"]


def is_ready(container):
    tls = re.search("gateway|norikv", container["Name"]) is not None
    return podman.http_get(address_of(container), 8080, "/readyz", 5, tls)[0] == 200


class Images(podman.Test):
    def test_images_are_small_and_have_version_and_source_labels(self):
        version = podman.command(harness.program("server"), "--version").stdout.split()
        images = podman.run("image", "inspect", *(f"norikv-{target}" for target in TARGETS))
        for target, image in zip(TARGETS, json.loads(images.stdout), strict=True):
            podman.report(f"image norikv-{target}: {image['Size'] / 1e6:.1f} MB")
            self.assertLess(image["Size"], 64e6)
            self.assertIn(image["Labels"]["org.opencontainers.image.version"], version)
            self.assertEqual(image["Labels"]["org.opencontainers.image.source"], podman.SOURCE_URL)


class ComposeTest(podman.Test):
    def up(self, name, services):
        """Starts the services of a compose file and waits until they are healthy."""
        file = podman.DEPLOY / f"compose/{name}.yaml"
        self.grace = re.search(r"stop_grace_period: (\d+)s", file.read_text("utf-8"))[1]
        overlay = podman.STATE / "settings.yaml"
        overlay.write_text(json.dumps({"services": {
            service: {"environment": podman.SETTINGS} for service in services}}), encoding="utf-8")
        self.addCleanup(podman.remove_all)
        podman.command("podman-compose", "-p", "test", "-f", file, "-f", overlay, "up", "--detach",
                       "--no-build")
        self.containers = [f"test_{service}_1" for service in services]
        self.assertEqual(podman.run("wait", "test_secrets_1").stdout, "0\n")
        self.assertCountEqual(podman.run("ps", "--format", "{{.Names}}").stdout.split(),
                              self.containers)
        copy = harness.make_directory("copy")
        podman.run("cp", f"{self.containers[0]}:/etc/norikv/secrets", copy)
        self.keys = Keys(copy / "secrets")
        self.wait_healthy(*self.containers)
        self.expect_confined(*self.containers)
        self.expect_secured("127.0.0.1", self.keys.metrics_token_file.read_text("utf-8").strip())

    def http(self, port, path, *options):
        return podman.command("curl", "-sS", "--fail-with-body", "--cacert", self.keys.ca,
                              "--oauth2-bearer", self.keys.root, *options,
                              f"https://127.0.0.1:{port}{path}").stdout

    @staticmethod
    def wait_healthy(*containers):
        """Waits until the health check of each container passes. Polls /readyz first, because that
        uses less CPU."""
        for each in podman.inspect(*containers):
            harness.wait_for(
                lambda each=each: is_ready(each) and podman.run(
                    "healthcheck", "run", each["Name"], check=False).returncode == 0,
                f"{each['Name']} to be healthy")

    def stop_all(self):
        """Stops all containers concurrently and checks that they exit cleanly. A container that
        exceeds its grace period is killed and exits with status 137."""
        started = time.monotonic()
        harness.concurrently(lambda name: podman.run("stop", "--time", self.grace, name),
                             self.containers)
        for each in podman.inspect(*self.containers):
            self.assertEqual(each["State"]["ExitCode"], 0, each["Name"])
            self.assertEqual(each["RestartCount"], 0, f"{each['Name']} exited unexpectedly")
        podman.report(f"{len(self.containers)} container(s) exited with status 0 after "
                      f"{time.monotonic() - started:.1f} of {self.grace} s")

    @staticmethod
    def kill(*containers):
        """Sends SIGKILL without triggering the restart policy of the compose files."""
        podman.run("kill", *containers)
        podman.run("wait", *containers)


class OneNode(ComposeTest):
    def test_node_persists_data_and_shuts_down_gracefully(self):
        self.up("one-node", ["norikv"])
        node, = self.containers
        self.http(8080, "/kv/greeting", "-X", "PUT", "--data", "good morning")
        channel = self.keys.root_channel("127.0.0.1:7447")
        with contextlib.closing(clients.StubClient(channel)) as seed:
            views = seed.method("Meta", "WatchCluster")(seed.request("Meta", "WatchCluster", {}),
                                                        timeout=harness.TIMEOUT_S)
            address = next(view.nodes[0].addr for view in views if view.nodes)
        with contextlib.closing(clients.StubClient(self.keys.root_channel(address))) as leader:
            self.assertEqual(leader.get(key=b"greeting").value, b"good morning")
            leader.put(key=b"farewell", value=b"good night")
        self.assertIn("healthy", podman.run("exec", node, "norikvctl", "status").stdout)
        for stop in (lambda: self.kill(node), self.stop_all):
            stop()
            podman.run("start", node)
            self.wait_healthy(node)
            self.assertEqual(self.http(8080, "/kv/greeting"), "good morning")
            self.assertEqual(self.http(8080, "/kv/farewell"), "good night")


class ThreeNodes(ComposeTest):
    def test_cluster_stays_available_and_loses_no_data(self):
        self.up("three-nodes", [f"{role}{node}" for node in NODES for role in harness.ROLES])
        self.acknowledged = []
        self.client = LeaderAwareClient([f"127.0.0.1:{7447 + node}" for node in NODES],
                                        podman.TOTAL_SHARDS, self.keys.root_channel)
        self.addCleanup(self.client.close)
        guide = (podman.DEPLOY / "docs/how-to/containers.md").read_text("utf-8")
        quick_start = re.search(r"(?s)```sh\n(curl.*?)```", guide)[1]
        self.assertTrue(podman.command("sh", "-ec", quick_start, cwd=self.keys.directory.parent)
                        .stdout.endswith("good morning"))
        for node in NODES:
            self.http(8080 + node, "/kv/greeting", "-X", "PUT", "--data", f"from {node}")
            self.assertEqual(self.http(8080 + (node + 1) % 3, "/kv/greeting"), f"from {node}")
        self.kill_each_in_turn()
        self.pause_dns()
        counts = self.client.counts
        self.assertGreater(counts["to_leaders"], counts["attempts"] / 2, counts)
        self.assertCountEqual(self.client.clients, self.client.seeds,
                              "unexpected ports in the view")
        self.restart_all("stopped", self.stop_all)
        self.restart_all("killed", lambda: self.kill(*self.containers))
        self.expect_acknowledged_keys()

    def kill_each_in_turn(self):
        """Kills and restarts containers under load. The short run kills only one per role."""
        victims = self.containers if harness.LONG else [
            f"test_{role}{number % 3}_1" for number, role in enumerate(harness.ROLES)]
        with podman.Load(self, f"{len(victims)} containers killed in turn") as load:
            for container in victims:
                self.kill(container)
                load.wait_for_service()
                podman.run("start", container)
                self.wait_healthy(container)

    def pause_dns(self):
        """Pauses the DNS server and kills a shardhost, so that the other processes try to reconnect
        and elect leaders while name resolution hangs."""
        pid = int(pathlib.Path("/run/containers/networks/aardvark-dns/aardvark.pid")
                  .read_text("utf-8"))
        victim = "test_shardhost0_1"
        with podman.Load(self, f"DNS unresponsive for {podman.FAULT_SECONDS} s") as load:
            harness.pause(pid)
            try:
                time.sleep(podman.FAULT_SECONDS / 2)
                self.kill(victim)
                time.sleep(podman.FAULT_SECONDS / 2)
                load.wait_for_service()
                self.wait_healthy(*(name for name in self.containers if name != victim))
                self.assertIn("T (stopped)", pathlib.Path(f"/proc/{pid}/status").read_text("utf-8"))
            finally:
                os.kill(pid, signal.SIGCONT)
            podman.run("start", victim)
            self.wait_healthy(victim)

    def addresses(self):
        return {(each["Name"], address_of(each)) for each in podman.inspect(*self.containers)}

    def restart_all(self, description, stop):
        before = self.addresses()
        with podman.Load(self, f"all {description} at once, started with new addresses",
                         may_fail=True):
            stop()
            podman.run("start", *reversed(self.containers))
            self.wait_healthy(*self.containers)
        self.assertEqual(before & self.addresses(), set())
        with podman.Load(self, "after the restart"):
            pass


if __name__ == "__main__":
    podman.main()
