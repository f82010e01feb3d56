"""The images and compose files of deploy/, run by podman: one node, and three nodes with a
container for each role.  Clients come through the published ports and follow WatchCluster.

    NK_LONG   1: the acceptance run (podman.py)"""

import contextlib
import json
import os
import pathlib
import re
import signal
import time

import clients
import harness
import podman
from keys import Keys
from leader_aware_test import LeaderAwareClient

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
    def test_they_are_small_and_name_version_and_source(self):
        version = podman.command(harness.program("server"), "--version").stdout.split()
        images = podman.run("image", "inspect", *(f"norikv-{target}" for target in TARGETS))
        for target, image in zip(TARGETS, json.loads(images.stdout), strict=True):
            podman.report(f"image norikv-{target}: {image['Size'] / 1e6:.1f} MB")
            self.assertLess(image["Size"], 64e6)
            self.assertIn(image["Labels"]["org.opencontainers.image.version"], version)
            self.assertEqual(image["Labels"]["org.opencontainers.image.source"], podman.SOURCE_URL)


class Composed(podman.Test):
    def up(self, name, services):
        """Starts what a compose file describes."""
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
        self.expect_closed("127.0.0.1")

    def http(self, port, path, *options):
        return podman.command("curl", "-sS", "--fail-with-body", "--cacert", self.keys.ca,
                              "--oauth2-bearer", self.keys.root, *options,
                              f"https://127.0.0.1:{port}{path}").stdout

    @staticmethod
    def wait_healthy(*containers):
        """By the health checks of their images.  Asking /readyz first saves processor time."""
        for each in podman.inspect(*containers):
            harness.wait_for(
                lambda each=each: is_ready(each) and podman.run(
                    "healthcheck", "run", each["Name"], check=False).returncode == 0,
                f"{each['Name']} to be healthy")

    def stop_all(self):
        """At once.  A container that outlasts its grace time is killed, and has the code 137."""
        began = time.monotonic()
        podman.at_once(lambda name: podman.run("stop", "--time", self.grace, name), self.containers)
        for each in podman.inspect(*self.containers):
            self.assertEqual(each["State"]["ExitCode"], 0, each["Name"])
            self.assertEqual(each["RestartCount"], 0, f"{each['Name']} had ended by itself")
        podman.report(f"podman stop: code 0 from {len(self.containers)} container(s) after "
                      f"{time.monotonic() - began:.1f} of {self.grace} s")

    @staticmethod
    def kill(*containers):
        """SIGKILL, without the restart that the compose files ask for."""
        podman.run("kill", *containers)
        podman.run("wait", *containers)


class OneNode(Composed):
    def test_it_keeps_its_data_and_ends_in_order(self):
        self.up("one-node", ["norikv"])
        node, = self.containers
        self.http(8080, "/kv/greeting", "-X", "PUT", "--data", "good morning")
        channel = self.keys.root_channel("127.0.0.1:7447")
        with contextlib.closing(clients.StubClient(channel)) as seed:
            views = seed.method("Meta", "WatchCluster")(seed.request("Meta", "WatchCluster", {}),
                                                        timeout=harness.PATIENCE)
            address = next(view.nodes[0].addr for view in views if view.nodes)
        with contextlib.closing(clients.StubClient(self.keys.root_channel(address))) as leader:
            self.assertEqual(leader.get(key=b"greeting").value, b"good morning")
            leader.put(key=b"farewell", value=b"good night")
        self.assertIn("healthy", podman.run("exec", node, "norikvctl", "status").stdout)
        for end in (lambda: self.kill(node), self.stop_all):
            end()
            podman.run("start", node)
            self.wait_healthy(node)
            self.assertEqual(self.http(8080, "/kv/greeting"), "good morning")
            self.assertEqual(self.http(8080, "/kv/farewell"), "good night")


class ThreeNodes(Composed):
    def test_service_goes_on_and_the_data_is_complete(self):
        self.up("three-nodes", [f"{role}{node}" for node in NODES for role in harness.ROLES])
        self.acknowledged = []
        self.client = LeaderAwareClient([f"127.0.0.1:{7447 + node}" for node in NODES],
                                        podman.TOTAL_SHARDS, self.keys.root_channel)
        guide = (podman.DEPLOY / "README.md").read_text("utf-8")
        quick_start = re.search(r"(?s)```sh\ndocker compose.*?\n(curl.*?)```", guide)[1]
        self.assertTrue(podman.command("sh", "-ec", quick_start, cwd=self.keys.directory.parent)
                        .stdout.endswith("good morning"))
        for node in NODES:
            self.http(8080 + node, "/kv/greeting", "-X", "PUT", "--data", f"from {node}")
            self.assertEqual(self.http(8080 + (node + 1) % 3, "/kv/greeting"), f"from {node}")
        self.kill_each_in_turn()
        self.silence_dns()
        counts = self.client.counts
        self.assertGreater(counts["to_leaders"], counts["attempts"] / 2, counts)
        self.assertCountEqual(self.client.links, self.client.seeds, "the view names other ports")
        self.restart_all("stopped", self.stop_all)
        self.restart_all("killed", lambda: self.kill(*self.containers))
        self.expect_complete()

    def kill_each_in_turn(self):
        """The short run kills one container of each role."""
        victims = self.containers if podman.LONG else [
            f"test_{role}{number % 3}_1" for number, role in enumerate(harness.ROLES)]
        with podman.Load(self, f"{len(victims)} containers killed in turn") as load:
            for container in victims:
                self.kill(container)
                load.wait_for_service()
                podman.run("start", container)
                self.wait_healthy(container)

    def silence_dns(self):
        """The name server stands still.  A shardhost dies meanwhile, so the other processes try
        to connect to it again, and elect leaders."""
        pid = int(pathlib.Path("/run/containers/networks/aardvark-dns/aardvark.pid")
                  .read_text("utf-8"))
        victim = "test_shardhost0_1"
        with podman.Load(self, f"DNS silent for {podman.FAULT_SECONDS} s") as load:
            os.kill(pid, signal.SIGSTOP)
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

    def restart_all(self, how, end):
        before = self.addresses()
        with podman.Load(self, f"all {how} at once, started with new addresses", may_fail=True):
            end()
            podman.run("start", *reversed(self.containers))
            self.wait_healthy(*self.containers)
        self.assertEqual(before & self.addresses(), set())
        with podman.Load(self, "after that"):
            pass


if __name__ == "__main__":
    podman.main()
