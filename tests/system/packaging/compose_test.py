"""Runs the commands in the README and in deploy/docs/how-to/containers.md with Docker Compose,
which connects to the Docker API of `podman system service`.

The commands run unchanged in a copy of deploy/. Because the test has no access to a registry, the
copy's Dockerfile takes the programs from the current build instead of compiling them, and the
Prometheus image is assembled from Debian's package."""

import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import threading
import unittest

import yaml

from support import etcd, harness, podman

GUIDE = (podman.DEPLOY / "docs/how-to/containers.md").read_text("utf-8")
THREE_NODES = "docker compose -f deploy/compose/three-nodes.yaml"
ONE_NODE = "docker compose -f deploy/compose/one-node.yaml"
MONITORING = "-f deploy/compose/monitoring.yaml"
SECRETS = "/etc/norikv/secrets"

BACKEND_FILES = {"cluster.secret", "metrics.token"}
GATEWAY_FILES = BACKEND_FILES | {"admin.token", "ca.pem", "server.pem", "server.key"}
EXPECTED_FILES = {"gateway": GATEWAY_FILES, "norikv": GATEWAY_FILES, "shardhost": BACKEND_FILES,
                  "gossip": BACKEND_FILES, "admin": BACKEND_FILES,
                  "prometheus": {"ca.pem", "metrics.token"}}


def find_compose():
    """Returns the command that runs Docker Compose 2 or later, or skips the test."""
    for name, *words in (("docker-compose",), ("docker", "compose")):
        if (path := shutil.which(name)) and podman.command(
                path, *words, "version", check=False).stdout.startswith("Docker Compose version"):
            return [path, *words]
    raise unittest.SkipTest(
        "requires Docker Compose 2 or later; install Docker's compose plugin, or run `micromamba "
        "create -p DIR -c conda-forge docker-compose` and add DIR/bin to PATH")


def import_image(name, root, *instructions):
    archive = podman.STATE / "image.tar"
    podman.command("tar", "-C", root, "-cf", archive, ".")
    podman.run("import", *(f"--change={each}" for each in instructions), archive, name)
    archive.unlink()


def import_prometheus():
    """Creates an image with the name, user and command line of the official Prometheus image."""
    root = podman.STATE / "prometheus"
    program = shutil.which("prometheus")
    libraries = re.findall(r"(/\S+) \(", podman.command("ldd", program).stdout)
    podman.command("install", "-d", "-o", "65534", root / "prometheus")
    podman.command("cp", "--dereference", "--parents", program, *libraries, root)
    services = yaml.safe_load((podman.DEPLOY / "compose/monitoring.yaml").read_bytes())["services"]
    command = [program, "--config.file=/etc/prometheus/prometheus.yml",
               "--storage.tsdb.path=/prometheus"]
    import_image(services["prometheus"]["image"], root, "USER 65534:65534",
                 f"ENTRYPOINT {json.dumps(command)}")


def start_docker_api(compose):
    """Starts Podman's API service, and makes `docker compose` connect to it."""
    socket = podman.STATE / "podman.sock"
    with open(harness.work_directory() / "podman.txt", "wb") as log:
        service = subprocess.Popen(["podman", "system", "service", "--time=0", f"unix://{socket}"],
                                   stdout=log, stderr=log)
    unittest.addModuleCleanup(service.wait)
    unittest.addModuleCleanup(service.kill)
    harness.wait_for(lambda: podman.command("curl", "--fail", "--unix-socket", socket,
                                            "http://podman/_ping", check=False).returncode == 0,
                     "the Podman service to start")

    # The wrapper lets the guide's commands run without the Docker CLI.
    wrapper = podman.STATE / "bin/docker"
    wrapper.parent.mkdir()
    wrapper.write_text(f'#!/bin/sh\nshift\nexec {shlex.join(compose)} "$@"\n', encoding="utf-8")
    wrapper.chmod(0o755)
    # Podman does not implement BuildKit.
    os.environ.update(PATH=f"{wrapper.parent}:{os.environ['PATH']}", DOCKER_BUILDKIT="0",
                      DOCKER_HOST=f"unix://{socket}")


def run_health_checks(stopping):
    """Runs the health checks of new containers, because Podman relies on systemd to run them."""
    while not stopping.wait(1):
        for state in ("starting", "unhealthy"):
            for name in podman.run("ps", "--quiet", "--filter", f"health={state}",
                                   check=False).stdout.split():
                podman.run("healthcheck", "run", name, check=False)


def running_containers():
    """Returns the description of each running container, by service name."""
    names = podman.run("ps", "--quiet").stdout.split()
    return {each["Config"]["Labels"]["com.docker.compose.service"]: each
            for each in (podman.inspect(*names) if names else ())}


@harness.long_only("compose")
class DockerCompose(podman.Test):
    @classmethod
    def setUpClass(cls):
        compose = find_compose()
        podman.set_up(targets=(), tools=("prometheus",))
        import_image("localhost/norikv-files", podman.STATE / "context")
        import_prometheus()
        start_docker_api(compose)

    def setUp(self):
        self.clone = harness.make_directory(self.id().rsplit(".", 1)[-1]).resolve()
        shutil.copytree(podman.DEPLOY, self.clone / "deploy")
        dockerfile = self.clone / "deploy/docker/Dockerfile"
        text, count = re.subn(r"(?s)FROM \S+ AS build\n.*? AS files\n.*?\n\n",
                              "FROM localhost/norikv-files AS files\n\n",
                              dockerfile.read_text("utf-8"))
        self.assertEqual(count, 1)
        dockerfile.write_text(text, encoding="utf-8")

        self.addCleanup(podman.remove_all)
        stopping = threading.Event()
        checker = threading.Thread(target=run_health_checks, args=(stopping,))
        checker.start()
        self.addCleanup(checker.join)
        self.addCleanup(stopping.set)

    def shell(self, script):
        podman.report(script.strip().splitlines()[0])
        return podman.command("sh", "-ec", script, cwd=self.clone, stdin=subprocess.DEVNULL).stdout

    def follow_guide(self, heading):
        """Runs the code blocks in a section of the guide, and returns their output."""
        section = re.search(rf"(?ms)^## {heading}\n(.*?)^## ", GUIDE)[1]
        blocks = re.findall(r"(?s)```sh\n(.*?)```", section)
        self.assertTrue(blocks, heading)
        return "".join(map(self.shell, blocks))

    def token(self, name):
        return (self.clone / f"secrets/{name}.token").read_text("utf-8").strip()

    def read_greeting(self):
        return podman.http_get("127.0.0.1", 8080, "/kv/greeting", 30, True, self.token("admin"))

    def expect_only_required_secrets(self):
        for service, container in running_containers().items():
            mounts = {mount["Destination"]: pathlib.Path(mount["Source"])
                      for mount in container["Mounts"]}
            self.assertEqual({path.name for path in mounts[SECRETS].iterdir()},
                             EXPECTED_FILES[service.rstrip("012")], service)
            self.assertEqual([path for source in mounts.values() for path in source.glob("ca.key")],
                             [], service)

    def expect_metrics_to_require_the_token(self):
        for service, container in running_containers().items():
            network, = container["NetworkSettings"]["Networks"].values()
            tls = service.startswith(("gateway", "norikv"))
            statuses = [podman.http_get(network["IPAddress"], 8080, "/metrics", 30, tls, token)[0]
                        for token in (None, "0" * 64, self.token("metrics"))]
            self.assertEqual(statuses, [401, 401, 200], service)
        self.assertEqual(podman.http_get("127.0.0.1", 8080, "/kv/greeting", 30, True,
                                         self.token("metrics"))[0], 401)
        self.expect_secured("127.0.0.1", self.token("metrics"))

    def expect_prometheus_to_scrape(self, compose, target_count):
        self.shell(f"{compose} {MONITORING} up --detach prometheus")

        def all_are_up():
            status, body = podman.http_get("127.0.0.1", 9090, "/api/v1/targets", 30)
            targets = json.loads(body)["data"]["activeTargets"] if status == 200 else []
            return len({target["scrapeUrl"] for target in targets
                        if target["health"] == "up"}) == target_count
        harness.wait_for(all_are_up, f"Prometheus to scrape {target_count} targets")

    def expect_backup_to_survive(self, compose, service, stop):
        """Checks that the only backup can be restored after the containers have been recreated."""
        ctl = f"{compose} exec {service} norikvctl"
        backup, = json.loads(self.shell(f"{ctl} backup list --json"))["backups"]
        self.shell(f"{ctl} put greeting 'good night'")
        stop()
        self.assertEqual(podman.run("ps", "--all", "--quiet").stdout, "")
        self.shell(f"{compose} up --detach --wait")
        self.assertEqual(self.read_greeting(), (200, "good night"))
        self.assertEqual(json.loads(self.shell(f"{ctl} backup list --json"))["backups"], [backup])
        self.shell(f"{ctl} restore --prefix greeting --to-prefix restored {backup['id']}")
        self.assertEqual(self.shell(f"{ctl} get restored").strip(), "good morning")

    def test_three_nodes(self):
        self.assertRegex(self.follow_guide("Start a cluster"), r"good morning\Z")
        self.assertEqual(len(running_containers()), 12)
        self.assertIn("healthy", self.follow_guide("Run norikvctl").split())
        self.follow_guide("Back up the cluster")
        self.follow_guide("Upgrade the containers")
        self.expect_backup_to_survive(THREE_NODES, "gateway0",
                                      lambda: self.follow_guide("Stop the cluster"))
        self.expect_metrics_to_require_the_token()
        self.expect_prometheus_to_scrape(THREE_NODES, 15)
        self.expect_only_required_secrets()

    def test_open_mode_requires_neither_tls_nor_a_token(self):
        self.shell(f"CLIENTS=open {THREE_NODES} up --build --detach --wait")
        self.shell(f"CLIENTS=open {THREE_NODES} exec gateway1 norikvctl put greeting hello")
        self.assertEqual(podman.http_get("127.0.0.1", 8080, "/kv/greeting", 30), (200, "hello"))

    def test_the_quick_start_of_the_readme_works_in_a_container(self):
        readme = (harness.SOURCE / "README.md").read_text("utf-8")
        start = re.search(r"(?s)### Run in a container\n.*?```sh\n(.*?)```", readme)[1]
        session = re.search(r"(?s)```console\n(.*?)```", readme)[1].splitlines(keepends=True)
        commands = "".join(line[2:] for line in session if line.startswith("$ "))
        expected = "".join(line for line in session if not line.startswith("$ "))
        programs = etcd.program("3.5", "etcdctl").parent
        self.shell(f"{start}PATH={programs}:$PATH\n{{\n{commands}}} >output")
        # A value is printed without a final newline.
        self.assertEqual((self.clone / "output").read_text("utf-8").replace("\n", ""),
                         expected.replace("\n", ""))
        ports = running_containers()["norikv"]["HostConfig"]["PortBindings"]
        self.assertEqual({binding["HostIp"] for each in ports.values() for binding in each or ()},
                         {"127.0.0.1"})

    def test_one_node(self):
        self.shell(f"{ONE_NODE} up --build --detach --wait")
        self.shell(f"{ONE_NODE} cp norikv:{SECRETS} .")
        self.shell(f"{ONE_NODE} exec norikv norikvctl put greeting 'good morning'")
        self.shell(f"{ONE_NODE} exec norikv norikvctl backup create")
        self.expect_backup_to_survive(ONE_NODE, "norikv", lambda: self.shell(f"{ONE_NODE} down"))
        self.expect_metrics_to_require_the_token()
        self.expect_prometheus_to_scrape(ONE_NODE, 2)
        self.expect_only_required_secrets()


if __name__ == "__main__":
    if harness.LONG:
        # The tests run without a network, so etcdctl must be downloaded first.
        etcd.program("3.5", "etcdctl")
    podman.main()
