"""Helpers for running podman, building images, inspecting containers and generating a load that
records its acknowledged writes.

The images are built from deploy/docker/Dockerfile with the binaries of the current build. The test
runs in its own namespaces, which act as the container host. This isolates it from the containers of
the user and of other tests, and releases all processes, mounts and ports when the test exits."""

import atexit
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import pathlib
import re
import shutil
import socket
import sys
import threading
import time
import unittest

from support import harness, keys
from support.commands import command, report

TOTAL_SHARDS = 1024 if harness.LONG else 16
FAULT_SECONDS = 60 if harness.LONG else 4
# A long run uses the default configuration.
SETTINGS = {} if harness.LONG else {"NORIKV_TOTAL_SHARDS": str(TOTAL_SHARDS)}
DEPLOY = harness.SOURCE / "deploy"
SOURCE_URL = "https://git.example/norikv"
USER = 10001
# The state is stored on a tmpfs, because podman syncs its database after every operation.
STATE = pathlib.Path("/run/test")

# File locks avoid conflicts with the user's own podman instance. runc and cgroupfs are selected
# because they work without systemd.
CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
runtime = "runc"
tmp_dir = "{directory}/tmp"
[network]
network_backend = "netavark"
network_config_dir = "{directory}/networks"
"""
STORAGE_CONF = """
[storage]
driver = "overlay"
graphroot = "{directory}/images"
runroot = "{directory}/run"
"""


def run(*words, **options):
    return command("podman", *words, **options)


def inspect(*containers):
    return json.loads(run("container", "inspect", *containers).stdout)


def http_get(address, port, path, timeout, tls=False, token=None):
    """Returns (status, body), or (None, error message) if there is no response."""
    connection = http.client.HTTPSConnection(address, port, timeout=timeout,
                                             context=harness.UNVERIFIED_TLS) \
        if tls else http.client.HTTPConnection(address, port, timeout=timeout)
    try:
        with contextlib.closing(connection):
            connection.request("GET", path, headers=keys.bearer(token))
            response = connection.getresponse()
            return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return None, str(error)


def _deny_all_names(server):
    """Responds to every DNS query with NXDOMAIN (RFC 1035, section 4.1.1). Podman's DNS server
    forwards the names that it cannot resolve to this server."""
    while True:
        query, sender = server.recvfrom(512)
        server.sendto(query[:2] + b"\x81\x83" + query[4:], sender)


def _make_host():
    command("ip", "link", "set", "lo", "up")
    # Podman's bridge changes its MAC address when containers are added or removed. Without a
    # gratuitous ARP, the other containers cannot reach the host or its DNS server for up to a
    # minute.
    command("sysctl", "net.ipv4.conf.all.arp_notify=1")
    resolver = pathlib.Path("/etc/resolv.conf").resolve()
    # Podman uses hard-coded paths under /run.
    command("mount", "-t", "tmpfs", "run", "/run")
    # Remove any files left by an earlier run with the same process ID.
    shutil.rmtree(harness.work_directory(), ignore_errors=True)
    # Volumes are stored on a real disk.
    volumes = harness.work_directory() / "volumes"
    volumes.mkdir(parents=True)
    command("mount", "--mkdir", "--bind", volumes, STATE / "images/volumes")
    if resolver.is_relative_to("/run"):
        resolver.parent.mkdir(parents=True, exist_ok=True)
        resolver.touch()
    (STATE / "resolv.conf").write_text("nameserver 127.0.0.1\n", encoding="utf-8")
    command("mount", "--bind", STATE / "resolv.conf", resolver)
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))
    threading.Thread(target=_deny_all_names, args=(server,), daemon=True).start()


def set_up(targets, tools=()):
    """Builds the image norikv-<target> for each target. Skips the test if containers cannot run in
    this environment."""
    missing = [name for name in ("podman", "runc", "catatonit", "iptables", *tools)
               if shutil.which(name) is None]
    if missing:
        raise unittest.SkipTest(
            f"requires {', '.join(missing)}; run deploy/install-deps containers")
    if harness.SANITIZED:
        raise unittest.SkipTest("the container images do not support sanitizer builds")
    if "NK_OUTER_PID" not in os.environ:
        raise unittest.SkipTest("requires root and permission to create namespaces")
    _make_host()
    for name, text in (("CONTAINERS_CONF", CONTAINERS_CONF),
                       ("CONTAINERS_STORAGE_CONF", STORAGE_CONF)):
        (STATE / name).write_text(text.format(directory=STATE), encoding="utf-8")
        os.environ[name] = str(STATE / name)
    # The OCI image format does not support health checks.
    os.environ["BUILDAH_FORMAT"] = "docker"
    command("cmake", "--install", harness.BUILD, "--prefix", "/usr", "--strip",
            env={**os.environ, "DESTDIR": str(STATE / "programs")})
    command(DEPLOY / "docker/collect", STATE / "programs", STATE / "context/files",
            STATE / "context/tools")
    probe = run("run", "--rm", "--rootfs", f"{STATE}/context/files:O",
                "/usr/bin/norikv-server", "--version", check=False)
    if probe.returncode != 0:
        raise unittest.SkipTest(f"podman cannot run containers: {probe.stderr.strip()}")
    for target in targets:
        run("build", "--build-context", f"files={STATE}/context", "--target", target,
            "--build-arg", f"SOURCE={SOURCE_URL}", "--tag", f"norikv-{target}",
            "--file", DEPLOY / "docker/Dockerfile", harness.SOURCE)


def save_logs(*containers):
    """Copies the containers' logs to the work directory, which is preserved after a failure."""
    harness.work_directory().mkdir(parents=True, exist_ok=True)
    for each in containers:
        log = pathlib.Path(each["HostConfig"]["LogConfig"]["Path"])
        if log.exists() and not each["IsInfra"]:
            with open(harness.work_directory() / f"{each['Name']}.log", "ab") as saved:
                saved.write(log.read_bytes())


def remove_all():
    try:
        if containers := run("ps", "--all", "--quiet").stdout.split():
            save_logs(*inspect(*containers))
    finally:
        harness.concurrently(
            lambda pod: run("pod", "rm", "--force", "--time", "0", pod, check=False),
            run("pod", "ps", "--quiet").stdout.split())
        run("rm", "--force", "--all", "--time", "0", check=False)
        run("volume", "rm", "--all", check=False)


class Load:
    """A context manager that writes new keys through a LeaderAwareClient on several threads and
    reads each key back. On exit, it asserts that no request failed, unless `may_fail` is set."""

    CALLERS = 8 if harness.LONG else 3
    # The pause limits the number of keys, because every key is read again later.
    PAUSE_SECONDS = 0.04
    numbers = itertools.count()

    def __init__(self, test, description, may_fail=False):
        self.test, self.description, self.may_fail = test, description, may_fail
        self.client = test.client
        self.rounds = [0] * self.CALLERS
        self.failed, self.mismatched = [], []
        self.slowest = 0
        self.stopping = threading.Event()
        self.pool = concurrent.futures.ThreadPoolExecutor(self.CALLERS)
        self.callers = []

    def __enter__(self):
        self.callers = [self.pool.submit(self._call, number) for number in range(self.CALLERS)]
        try:
            self.wait_for_service()
            harness.wait_for(lambda: self.client.leaders, "a view with leaders")
        except BaseException:
            self.stopping.set()
            raise
        return self

    def _call(self, caller):
        while not self.stopping.wait(self.PAUSE_SECONDS):
            key, started, response = b"load-%d" % next(self.numbers), time.monotonic(), None
            if self.client.put(key, key, key.decode()) is not None:
                self.test.acknowledged.append(key)
                response = self.client.call("get", key)
            self.slowest = max(self.slowest, time.monotonic() - started)
            if response is None:
                self.failed.append(f"{time.strftime('%T')} {key}: {self.client.counts['reason']}")
            elif response.value != key:
                self.mismatched.append(key)
            else:
                self.rounds[caller] += 1

    def wait_for_service(self):
        """Waits until each thread has written and read five more keys."""
        before = list(self.rounds)
        harness.wait_for(lambda: all(now >= then + 5 for now, then in zip(self.rounds, before)),
                         f"requests to succeed ({self.description})")

    def __exit__(self, error, *_):
        try:
            if error is None:
                self.wait_for_service()
        finally:
            self.stopping.set()
            for caller in self.callers:
                caller.result()
            self.pool.shutdown()
            report(f"{self.description}: {sum(self.rounds)} keys written and read, "
                   f"{len(self.failed)} failed, slowest {self.slowest:.1f} s")
            if self.failed:
                report(f"  first failure: {self.failed[0][:90]}")
        self.test.assertEqual(self.mismatched, [])
        if not self.may_fail:
            self.test.assertEqual(self.failed, [])


class Test(unittest.TestCase):
    # The LeaderAwareClient used for all requests.
    client = None
    # The keys that Load has written successfully. Each key is stored with itself as the value.
    acknowledged = None

    def expect_acknowledged_keys(self):
        def check_key(key):
            response = self.client.call("get", key)
            self.assertIsNotNone(response, f"{key}: {self.client.counts}")
            self.assertEqual(response.value, key)
        harness.concurrently(check_key, self.acknowledged)
        report(f"verified all {len(self.acknowledged)} acknowledged keys")

    def expect_secured(self, address, metrics_token=None):
        """Checks that the gateway at `address` requires TLS and authentication and reports no
        insecure listeners. If `metrics_token` is given, the metrics must require a token."""
        status, body = http_get(address, 8080, "/kv/a", 5)
        self.assertEqual((status, "this port requires TLS" in body), (400, True), body)
        self.assertEqual(http_get(address, 8080, "/kv/a", 5, tls=True)[0], 401)
        if metrics_token is not None:
            self.assertEqual(http_get(address, 8080, "/metrics", 5, tls=True)[0], 401)
        metrics = http_get(address, 8080, "/metrics", 5, tls=True, token=metrics_token)[1]
        insecure_listeners = re.findall(r"(?m)^norikv_insecure_listener{.*} (\d)$", metrics)
        self.assertEqual(insecure_listeners, ["0"] * 3)

    def expect_confined(self, *containers):
        for each in inspect(*containers):
            process = pathlib.Path(f"/proc/{each['State']['Pid']}")
            status = (process / "status").read_text("utf-8")
            for line in (rf"Uid:(\t{USER}){{4}}", rf"Gid:(\t{USER}){{4}}", r"CapBnd:\t0+",
                         r"NoNewPrivs:\t1"):
                self.assertRegex(status, f"(?m)^{line}$", each["Name"])
            self.assertRegex((process / "mountinfo").read_text("utf-8"),
                             r"(?m)^\S+ \S+ \S+ \S+ / ro\b", each["Name"])
        report(f"user {USER}, read-only root, no capabilities: {len(containers)} container(s)")


def main():
    """Runs harness.main() in new namespaces, or in the current ones if that is not permitted."""
    inside = ("unshare", "--net", "--pid", "--mount-proc", "--kill-child", "catatonit", "--")
    if "NK_OUTER_PID" in os.environ:
        # Use the outer process ID, because the ID inside the namespace is always 2.
        harness.WORK /= f"podman-{os.environ['NK_OUTER_PID']}"
        atexit.register(command, "rmdir", harness.WORK, check=False)
    elif command(*inside, "true", check=False).returncode == 0:
        os.execvpe("unshare", [*inside, sys.executable, "-B", *sys.argv],
                   {**os.environ, "NK_OUTER_PID": str(os.getpid())})
    harness.main()
