"""Sends random hostile traffic (support/hostile.py) to a standalone gateway with a memory limit of
256 MiB. The gateway must survive, and a second user with 1,000 watches and steady requests must
see no error.

As root, the gateway runs in a real cgroup. Otherwise, the test compares its peak resident memory
with the limit. The attack lasts for 30 minutes in the long test, or for NK_HOSTILE_SECONDS."""

import contextlib
import hashlib
import http.client
import itertools
import os
import subprocess
import sys
import time
import unittest

from support import clients, harness, hostile
from support.cgroups import Cgroup
from support.keys import Keys, bearer, settings

kv = clients.stub_module("norikv.v1.kv_pb2")

MIB = 1 << 20
LIMIT_BYTES = 256 * MIB
SECONDS = os.environ.get("NK_HOSTILE_SECONDS", "1800" if harness.LONG else "5")
HOSTS = {role: f"127.0.{number}.10" for number, role in enumerate(harness.ROLES)}
TOKENS = {name: name.ljust(32, "x") for name in ("attacker", "victim")}

# With this limit, the attacker also exhausts the gateway's connections.
OPEN_FILES = 4096

# Each key has this many watches with their own calls, and this many on a shared call.
KEY_COUNT = 100
WATCH_CALLS = 2
MULTIPLEXED_WATCHES = 8


class Victim:
    """A user that watches keys, and checks that its watches and reads see each of its writes."""

    def __init__(self, case, gateway, keys):
        self.case, self.gateway, self.tls = case, gateway, keys.context()
        self.client, watcher = (case.connect("victim") for _ in range(2))
        self.http = http.client.HTTPSConnection(gateway.http_address(), timeout=harness.TIMEOUT_S,
                                                context=self.tls)
        case.addCleanup(self.http.close)
        self.keys = [f"v/{number}" for number in range(KEY_COUNT)]
        timeout_s = float(SECONDS) + 4 * harness.TIMEOUT_S
        self.pipeline = clients.Pipeline(case, self.client, timeout_s=timeout_s)
        self.watches = {key: [watcher.watch(timeout=timeout_s, key=key.encode())
                              for _ in range(WATCH_CALLS)] for key in self.keys}
        self.multi_watch = watcher.method("Kv", "MultiWatch")(
            (kv.MultiWatchRequest(watch_id=number, create={"key": key.encode()})
             for number, key in enumerate(self.keys * MULTIPLEXED_WATCHES)), timeout=timeout_s)
        for watch in itertools.chain(*self.watches.values()):
            next(response for response in watch if response.synced)
        synced = (response for response in self.multiplexed_responses() if response.synced)
        for _ in range(KEY_COUNT * MULTIPLEXED_WATCHES):
            next(synced)
        self.rounds = 0
        self.slowest_s = 0

    def multiplexed_responses(self):
        for message in self.multi_watch:
            self.case.assertFalse(message.HasField("end"), message.end)
            yield message.response

    def expect_events(self, responses, count, value):
        values = (event.kv.value for response in responses for event in response.events)
        self.case.assertEqual(list(itertools.islice(values, count)), [value] * count)

    def run_round(self):
        """Writes the next key, and reads it over gRPC, a pipeline, and two HTTP connections."""
        started = time.monotonic()
        key, value = self.keys[self.rounds % KEY_COUNT], b"%d" % self.rounds
        self.client.put(key=key.encode(), value=value, timeout=harness.TIMEOUT_S)
        self.case.assertEqual(self.client.get(key=key.encode(), timeout=harness.TIMEOUT_S).value,
                              value)
        result, = self.pipeline.run({"get": {"key": key.encode()}})
        self.case.assertEqual(result.get.value, value, result.error)
        headers = bearer(TOKENS["victim"])
        self.http.request("GET", f"/kv/{key}", headers=headers)
        self.case.assertEqual(self.http.getresponse().read(), value)
        self.case.assertEqual(
            self.gateway.http("gateway", "GET", f"/kv/{key}", None, headers, self.tls).body, value)
        for watch in self.watches[key]:
            self.expect_events(watch, 1, value)
        self.expect_events(self.multiplexed_responses(), MULTIPLEXED_WATCHES, value)
        self.rounds += 1
        self.slowest_s = max(self.slowest_s, time.monotonic() - started)


class HostileTraffic(unittest.TestCase):
    def setUp(self):
        harness.print_replay_command()
        self.keys = Keys(names=(HOSTS["gateway"],))
        self.cgroup = None
        # A sanitizer multiplies the memory usage.
        if not harness.SANITIZED:
            with contextlib.suppress(unittest.SkipTest):
                self.cgroup = Cgroup(self, LIMIT_BYTES)
        self.start_roles()
        self.add_users()

    def start_roles(self):
        port = harness.free_port()
        roles = {role: harness.Role(
            harness.make_directory(role), role, "--total-shards", "4",
            "--seed-nodes", f"{HOSTS['gossip']}:{port}", *self.keys.secure_flags,
            *settings(cluster__bootstrap_expect=1, limits__request_timeout_ms=60000),
            host=host, rpc_port=port) for role, host in HOSTS.items()}
        self.gateway = roles["gateway"]
        self.gateway.wrapper = ("prlimit", f"--nofile={OPEN_FILES}")
        if self.cgroup:
            self.gateway.wrapper += self.cgroup.wrapper
        else:
            self.gateway.flags += settings(memory__limit_bytes=LIMIT_BYTES)
        for role in roles.values():
            self.addCleanup(role.kill)
        harness.start_all(*roles.values())

    def connect(self, name):
        token = self.keys.root if name == "root" else TOKENS[name]
        client = clients.StubClient(self.keys.channel(self.gateway.rpc_address, token))
        self.addCleanup(client.close)
        return client

    def add_users(self):
        root = self.connect("root")
        for key, value in hostile.VALUES.items():
            clients.retry(lambda key=key, value=value: root.put(key=key, value=value))
        for name, prefix in (("attacker", b"h/"), ("victim", b"v/")):
            root.method("Admin", "AddUser")(root.request("Admin", "AddUser", {
                "name": name, "read": [prefix], "write": [prefix],
                "token_sha256": hashlib.sha256(TOKENS[name].encode()).digest()}),
                timeout=harness.TIMEOUT_S)
        for name, key, status in (("attacker", "h/small", 200), ("victim", "v/0", 404)):
            harness.wait_for(lambda name=name, key=key, status=status: self.gateway.request(
                "GET", key, headers=bearer(TOKENS[name]))[0] == status, f"the user {name}")

    def start_attacker(self):
        """The attacker has its own process, so that it does not delay the victim's threads."""
        attacker = self.enterContext(subprocess.Popen(
            harness.with_parent_death_signal(
                sys.executable, "-B", "-m", "support.hostile", self.gateway.rpc_address,
                self.gateway.http_address(), TOKENS["attacker"], str(harness.SEED), SECONDS),
            env={**os.environ, "PYTHONPATH": str(harness.SOURCE / "tests/system")}))
        self.addCleanup(attacker.kill)
        return attacker

    def expect_gateway_within_limit(self):
        if self.cgroup:
            self.assertEqual(self.cgroup.kills(), 0, "the gateway exceeded its memory limit")
        self.gateway.assert_running()
        peak_bytes = harness.peak_resident_bytes(self.gateway.process.pid)
        if not self.cgroup and not harness.SANITIZED:
            self.assertLess(peak_bytes, LIMIT_BYTES)
        return peak_bytes

    def test_the_gateway_survives_and_another_user_sees_no_error(self):
        victim = Victim(self, self.gateway, self.keys)
        attacker = self.start_attacker()
        try:
            while attacker.poll() is None:
                victim.run_round()
                self.expect_gateway_within_limit()
                time.sleep(0.02)
            print(f"{victim.rounds} rounds of requests during the attack; the slowest took "
                  f"{victim.slowest_s:.2f} s", flush=True)

            # Check every watch once more.
            for _ in range(KEY_COUNT):
                victim.run_round()
        finally:
            # If the gateway has died, report that as well as the victim's error.
            peak_bytes = self.expect_gateway_within_limit()
            print(f"peak resident memory: {peak_bytes // MIB} MiB "
                  f"{'in' if self.cgroup else 'without'} a cgroup", flush=True)
        self.assertEqual(attacker.returncode, 0)
        if not harness.SANITIZED:
            self.assertTrue(self.gateway.metric("norikv_rejected_total", "gateway", check="limit"),
                            "the attack reached no limit")
        self.assertEqual(self.gateway.stop(), 0, self.gateway.log_tail())


if __name__ == "__main__":
    harness.main()
