"""The images and compose files of deploy/, run by podman: one node, and three nodes with a
container for each role; and containers with the settings and names of the pods in Kubernetes.  The
images get the programs of this build; deploy/docker/Dockerfile makes the rest.

Images, containers and networks are kept apart from those of the user."""

import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import unittest

import harness

HERE = pathlib.Path(__file__).parent
DEPLOY = harness.SOURCE / "deploy"
USER = 10001
NODES = range(3)
DATA = "/var/lib/norikv"

# File locks and the other paths keep our podman from the locks and containers of the user's.  runc
# and cgroupfs work with and without systemd.
SETTINGS = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
runtime = "runc"
tmp_dir = "{directory}/tmp"
[network]
network_config_dir = "{directory}/networks"
"""
STORAGE = """
[storage]
driver = "overlay"
graphroot = "{directory}/images"
runroot = "{directory}/run"
"""


def podman(*words, check=True):
    run = subprocess.run(["podman", *words], capture_output=True, text=True, check=False,
                         timeout=4 * harness.PATIENCE)
    if check and run.returncode != 0:
        raise AssertionError(f"podman {' '.join(words)}: {run.returncode}\n{run.stderr}")
    return run


def skip(reason):
    """ctest looks for these words."""
    print(f"no containers here: {reason}", file=sys.stderr)
    raise unittest.SkipTest(reason)


def setUpModule():
    missing = [name for name in ("podman", "podman-compose", "runc") if shutil.which(name) is None]
    if missing:
        skip(f"no {', '.join(missing)}; deploy/install-deps containers installs what is missing")
    if harness.SANITIZED:
        skip("images have no sanitizers")
    # Podman's paths must be short.
    directory = tempfile.mkdtemp(prefix="norikv-", dir="/tmp")
    unittest.addModuleCleanup(shutil.rmtree, directory, ignore_errors=True)
    for name, text in (("CONTAINERS_CONF", SETTINGS), ("CONTAINERS_STORAGE_CONF", STORAGE)):
        file = pathlib.Path(directory, name)
        file.write_text(text.format(directory=directory), encoding="utf-8")
        os.environ[name] = str(file)
    os.environ["BUILDAH_FORMAT"] = "docker"  # the other one has no health checks
    unittest.addModuleCleanup(podman, "system", "reset", "--force", check=False)
    programs = harness.make_directory("programs")
    subprocess.run(["cmake", "--install", harness.BUILD, "--prefix", "/usr", "--strip"],
                   env={**os.environ, "DESTDIR": str(programs)}, check=True, capture_output=True)
    subprocess.run([DEPLOY / "docker/collect", programs, f"{directory}/context/files"], check=True)
    probe = podman("run", "--rm", "--rootfs", f"{directory}/context/files",
                   "/usr/bin/norikv-server", "--version", check=False)
    if probe.returncode != 0:
        skip(f"podman cannot run any: {probe.stderr.strip()}")
    for target in ("server", *harness.ROLES):
        podman("build", "--build-context", f"files={directory}/context", "--target", target,
               "--tag", f"norikv-{target}", "--file", str(DEPLOY / "docker/Dockerfile"),
               str(harness.SOURCE))


class Composed(unittest.TestCase):
    def up(self, name, settings=""):
        """Starts what a compose file describes, at free ports of this machine."""
        text = (DEPLOY / f"compose/{name}.yaml").read_text("utf-8")
        self.ports = {port: str(harness.free_port())
                      for port in sorted(set(re.findall(r"127\.0\.0\.1:(\d+)", text)))}
        text = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda match: self.ports[match[0]], text)
        text = text.replace("    environment:\n", f"    environment:\n{settings}")
        directory = harness.make_directory(name)
        (directory / "compose.yaml").write_text(text, encoding="utf-8")
        self.addCleanup(podman, "rm", "--force", "--all", "--time", "0", check=False)
        subprocess.run(["podman-compose", "-p", "test", "-f", directory / "compose.yaml", "up",
                        "--detach", "--no-build"], check=True, capture_output=True,
                       timeout=4 * harness.PATIENCE)

    def http(self, port, method, path, body=None):
        return subprocess.run(["curl", "-sS", "--max-time", "10", "-X", method, *(
            [] if body is None else ["--data-binary", body]),
            f"http://127.0.0.1:{self.ports[port]}{path}"], capture_output=True, check=False).stdout

    def wait_healthy(self, container):
        """By the health check of its image."""
        def healthy():
            return podman("healthcheck", "run", container, check=False).returncode == 0
        harness.wait_for(healthy, f"{container} to be healthy")

    def expect_confined(self, container):
        pid = podman("inspect", "--format", "{{.State.Pid}}", container).stdout.strip()
        status = pathlib.Path(f"/proc/{pid}/status").read_text("utf-8")
        self.assertRegex(status, rf"(?m)^Uid:\t{USER}\t{USER}\t{USER}\t{USER}$")
        self.assertRegex(status, r"(?m)^CapBnd:\t0+$")
        mounts = pathlib.Path(f"/proc/{pid}/mountinfo").read_text("utf-8")
        self.assertRegex(mounts, r"(?m)^\S+ \S+ \S+ \S+ / ro\b")

    def expect_ordered_stop(self, container):
        podman("stop", "--time", "30", container)
        code = podman("inspect", "--format", "{{.State.ExitCode}}", container).stdout
        self.assertEqual(code.strip(), "0", container)


class OneNode(Composed):
    def test_it_keeps_its_data_and_ends_in_order(self):
        self.up("one-node")
        node = "test_norikv_1"
        self.wait_healthy(node)
        self.expect_confined(node)
        self.assertIn(b"version", self.http("8080", "PUT", "/kv/greeting", "good morning"))
        self.assertIn("healthy", podman("exec", node, "norikvctl", "status").stdout)
        self.expect_ordered_stop(node)
        podman("start", node)
        self.wait_healthy(node)
        self.assertEqual(self.http("8080", "GET", "/kv/greeting"), b"good morning")


class ThreeNodes(Composed):
    def test_clients_that_follow_the_view_see_no_failure_while_containers_die(self):
        self.up("three-nodes", settings='      NORIKV_TOTAL_SHARDS: "16"\n')
        containers = [f"test_{role}{node}_1" for node in NODES for role in harness.ROLES]
        for container in containers:
            self.wait_healthy(container)
        # The first gateway is killed; clients learn of it from the others.
        gateways = [f"127.0.0.1:{self.ports[str(7447 + node)]}" for node in NODES[1:]]
        with subprocess.Popen(
                [sys.executable, "-B", HERE / "leader_aware_test.py", "--client", *gateways],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            self.assertEqual(process.stdout.readline(), "follows\n")
            for node, role in zip((*NODES, 0), harness.ROLES):
                container = f"test_{role}{node}_1"
                podman("kill", container)
                podman("start", container)
                self.wait_healthy(container)
            counts = json.loads(process.communicate()[0])
        self.assertEqual(counts["failed"], 0, counts)
        self.assertGreater(counts["to_leaders"], 0, counts)
        self.expect_complete_after_a_power_cut(containers)

    def expect_complete_after_a_power_cut(self, containers):
        """All are killed at once.  They come back in another order, so with other addresses."""
        for number in range(20):
            self.assertIn(b"version", self.http("8080", "PUT", f"/kv/key{number}", str(number)))
        podman("kill", *containers)
        podman("start", *reversed(containers))
        for container in containers:
            self.wait_healthy(container)
        for number in range(20):
            self.assertEqual(self.http("8081", "GET", f"/kv/key{number}"), str(number).encode())
        for container in containers:
            self.expect_ordered_stop(container)


class Pods(Composed):
    """deploy/kubernetes without Kubernetes: one name leads to all gossip processes, node_ids are
    the names of pods, and the address of a pod is known before it starts."""

    def run_pod(self, role, number):
        name = f"norikv-{role}-{number}"
        self.addresses += 1
        address = f"{self.subnet}.{10 + self.addresses}"
        own = {"NORIKV_NODE_ID": name, "NORIKV_ADVERTISE_HOST": address,
               "NORIKV_ADVERTISE_RPC_ADDR": "norikv.here.svc:7447" if role == "gateway" else ""}
        settings = [f"--env={key}={value}" for key, value in {**self.settings, **own}.items()]
        podman("run", "--detach", "--name", name, "--network", "pods", "--ip", address,
               "--network-alias", f"norikv-{role}", "--read-only", "--cap-drop", "all", *settings,
               f"norikv-{role}")
        return name

    def ctl(self, pod, *words):
        return podman("exec", pod, "norikvctl", *words).stdout

    def test_they_form_a_cluster_and_are_replaced_one_by_one(self):
        text = (DEPLOY / "kubernetes/base/kustomization.yaml").read_text("utf-8")
        # Few shards, as in ThreeNodes: how a thousand of them come back is not the subject.
        self.settings = dict(re.findall(r"- (NORIKV_\w+)=(\S+)", text), NORIKV_TOTAL_SHARDS="16")
        self.addresses = 0
        podman("network", "create", "pods")
        self.addCleanup(podman, "network", "rm", "--force", "pods", check=False)
        self.addCleanup(podman, "rm", "--force", "--all", "--time", "0", check=False)
        network = json.loads(podman("network", "inspect", "pods").stdout)[0]
        self.subnet = network["subnets"][0]["subnet"].rsplit(".", 1)[0]
        shardhosts = [self.run_pod("shardhost", number) for number in NODES]
        gossip = [self.run_pod("gossip", number) for number in NODES]
        gateways = [self.run_pod("gateway", number) for number in range(2)]
        for pod in (*shardhosts, *gossip, *gateways):
            self.wait_healthy(pod)
        self.ctl(gateways[0], "put", "greeting", "good morning")
        self.assertEqual(self.ctl(gateways[1], "get", "greeting").strip(), "good morning")
        told = self.ctl(gateways[0], "nodes")
        self.assertEqual(told.count("norikv.here.svc:7447"), 3, told)
        for pod in (*shardhosts, gateways[0]):
            self.expect_ordered_stop(pod)
            podman("start", pod)
            self.wait_healthy(pod)
            self.assertEqual(self.ctl(gateways[1], "get", "greeting").strip(), "good morning")


if __name__ == "__main__":
    harness.main()
