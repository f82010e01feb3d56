"""Tests the operational interfaces of all four processes: HTTP endpoints, metrics, logs, the
command line, graceful shutdown and cleanup on exit."""

import contextlib
import http.client
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import time
import unittest

import grpc

from support import clients, harness, http2, namespaces

# The metrics that each process is required to export.
METRICS = {
    "gateway": ("kv_requests_total", "kv_request_duration_ms", "cluster_view_epoch"),
    "shardhost": ("lsm_memtable_size_bytes", "lsm_sstable_count", "lsm_compaction_debt_bytes",
                  "lsm_compaction_duration_ms",
                  "lsm_block_cache_hits_total", "lsm_block_cache_misses_total",
                  "raft_leader_changes_total", "raft_elections_total", "raft_commit_index",
                  "raft_term", "raft_leader", "raft_commit_ms", "raft_apply_ms", "read_index_ms",
                  "wal_fsync_ms", "wal_records_total", "wal_segment_count", "disk_free_bytes"),
    "gossip": ("swim_cluster_size", "swim_failed_members_total", "swim_probes_total",
               "swim_rtt_ms", "swim_gossip_latency_ms", "membership_flaps_total",
               "cluster_view_epoch"),
    "admin": (),
}
# The gateway exports the metrics of all processes on the node.
METRICS["gateway"] += METRICS["shardhost"] + METRICS["gossip"] + ("norikv_role_up",)
# These promtool warnings are expected, because the metric names are part of the public API.
# promtool exits with status 3 for style warnings and with status 1 for parse errors.
PROMTOOL_WARNINGS = (r"(?:kv_request_duration|raft_commit|raft_apply|read_index|wal_fsync|swim_rtt|"
                     r"swim_gossip_latency|lsm_compaction_duration)_ms metric names should not "
                     r"contain abbreviated units",
                     r"(?:lsm_sstable|wal_segment)_count non-histogram and non-summary metrics "
                     r'should not have "_count" suffix')
EVERY_PROCESS = ("process_cpu_seconds_total", "process_resident_memory_bytes", "process_open_fds",
                 "process_start_time_seconds", "norikv_build_info")


# The next two functions poll, because the cluster view and the endpoints that serve it are updated
# shortly after a process becomes ready.

def expect_nodes(node, role, key, expected):
    """Waits until the role's /meta/cluster lists a single node whose `key` is `expected`."""
    def matches():
        view = json.loads(node.http(role, "GET", "/meta/cluster").body)
        return [each[key] for each in view["nodes"]] == [expected]
    harness.wait_for(matches, f"{role} to list one node with {key} {expected}")


def expect_targets(node, role, expected):
    """Waits until the role's /meta/targets equals `expected`, a map from address to labels."""
    def matches():
        entries = json.loads(node.http(role, "GET", "/meta/targets").body)
        return {target: entry["labels"]
                for entry in entries for target in entry["targets"]} == expected
    harness.wait_for(matches, f"{role} to list the targets {expected}")


def roles_up(node):
    """Returns the value of norikv_role_up for each role, as reported by the gateway."""
    text = node.http("gateway", "GET", "/metrics").body.decode()
    return {role: int(up) for role, up in
            re.findall(r'^norikv_role_up{role="(\w+)"} (\d)$', text, re.MULTILINE)}


class Routes(harness.NodeTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        with clients.channel(cls.node.rpc_address) as channel:
            client = clients.StubClient(channel)
            for number in range(50):
                client.put(key=b"k%d" % number, value=b"v")
                client.get(key=b"k%d" % number)
            client.get(key=b"missing")
            client.delete(key=b"k1")

    def test_every_process_has_a_unique_address_in_its_run_file(self):
        addresses = set()
        for role in harness.ROLES:
            with self.subTest(role):
                run = self.node.run_file(role)
                self.assertEqual(run["pid"], self.node.pid(role))
                addresses.add(run["http_addr"])
                self.assertNotEqual(run["http_addr"].rsplit(":", 1)[1], "0")
        self.assertEqual(len(addresses), len(harness.ROLES))
        self.assertEqual(self.node.run_file("server")["pid"], self.node.process.pid)

    def test_health_quick_returns_ok(self):
        for role in harness.ROLES:
            with self.subTest(role):
                response = self.node.http(role, "GET", "/health/quick")
                self.assertEqual((response.status, response.body.strip()), (200, b"OK"))
                self.assertEqual(response.headers["Content-Type"].split(";")[0], "text/plain")

    def healthy(self, role):
        """Returns the body of /health if the status is healthy, or None otherwise. A gateway is
        degraded until its view includes the leader of each newly opened shard."""
        health = json.loads(self.node.http(role, "GET", "/health").body)
        return health if health["status"] == "healthy" else None

    def test_health_reports_the_state_as_json(self):
        for role in harness.ROLES:
            with self.subTest(role):
                response = self.node.http(role, "GET", "/health")
                self.assertEqual(response.status, 200)
                self.assertEqual(response.headers["Content-Type"].split(";")[0], "application/json")
                health = harness.wait_for(lambda role=role: self.healthy(role), f"{role}'s health")
                self.assertEqual(health["role"], role)
                self.assertEqual(health["node_id"], "node0")
                self.assertGreaterEqual(health["uptime_seconds"], 0)
                self.assertEqual(health["total_shards"], 1024)
                self.assertIsInstance(health["active_shards"], int)
                self.assertIsInstance(health["nodes"], list)
                self.assertIsInstance(health["shards"], list)

    def test_every_process_lists_the_nodes(self):
        expected = [{"id": "node0", "addr": self.node.rpc_address, "role": "leader"}]
        for role in harness.ROLES:
            # Some roles report additional fields for a node, which are ignored here.
            def lists(role=role):
                nodes = json.loads(self.node.http(role, "GET", "/health").body)["nodes"]
                return [{key: node[key] for key in expected[0]} for node in nodes] == expected
            with self.subTest(role=role):
                harness.wait_for(lists, f"{role} to list the node")

    def test_the_shardhost_lists_its_shards(self):
        health = json.loads(self.node.http("shardhost", "GET", "/health").body)
        self.assertGreater(health["active_shards"], 0)
        self.assertEqual(health["active_shards"], len(health["shards"]))
        for shard in health["shards"]:
            self.assertEqual(set(shard), {"id", "status", "is_leader", "raft_term", "commit_index",
                                          "last_applied", "data_bytes"})
            self.assertEqual((shard["status"], shard["is_leader"]), ("healthy", True))
            self.assertGreater(shard["raft_term"], 0)
            self.assertGreaterEqual(shard["commit_index"], shard["last_applied"])

    def test_the_gateway_reports_the_log_positions_of_the_shardhost(self):
        def shards(role):
            return json.loads(self.node.http(role, "GET", "/health").body)["shards"]
        self.assertGreater(len(shards("shardhost")), 0)
        harness.wait_for(lambda: shards("gateway") == shards("shardhost"), "the same positions")

    def test_liveness_and_readiness(self):
        for role in harness.ROLES:
            with self.subTest(role):
                for path in ("/healthz", "/readyz"):
                    self.assertEqual(self.node.http(role, "GET", path).status, 200, path)

    def test_head_is_get_without_the_body(self):
        for role in harness.ROLES:
            with self.subTest(role):
                for path in ("/health", "/health/quick", "/healthz", "/readyz", "/metrics"):
                    response = self.node.http(role, "HEAD", path)
                    self.assertEqual((response.status, response.body), (200, b""), path)

    def test_other_paths_and_methods_return_json_errors(self):
        for role in harness.ROLES:
            with self.subTest(role):
                response = self.node.http(role, "GET", "/nope")
                self.assertEqual(response.status, 404)
                self.assertEqual(set(json.loads(response.body)), {"error", "code"})
                response = self.node.http(role, "POST", "/health", body=b"x")
                self.assertEqual(response.status, 405)
                self.assertEqual(set(json.loads(response.body)), {"error", "code"})

    def test_cluster_and_targets_on_gateway_and_gossip(self):
        for role in ("gateway", "gossip"):
            expect_nodes(self.node, role, "id", "node0")
            expect_targets(self.node, role, {self.node.http_address(): {"node_id": "node0"}})

    def test_the_console_is_self_contained(self):
        response = self.node.http("gateway", "GET", "/")
        self.assertEqual((response.status, response.headers["Content-Type"]),
                         (200, "text/html; charset=utf-8"))
        self.assertLess(len(response.body), 128 * 1024)
        self.assertNotRegex(response.body.replace(b"http://www.w3.org/2000/svg", b""),
                            rb"(?i)https?://|@import|src=")
        self.assertEqual(response.headers["Cache-Control"], "no-store")
        self.assertNotIn("unsafe", response.headers["Content-Security-Policy"])

    def test_a_browser_shows_the_state_of_the_cluster(self):
        browser = shutil.which("chromium")
        if browser is None:
            self.skipTest("requires Chromium; run deploy/install-deps browser")
        directory = harness.make_directory("browser")
        run = subprocess.run(
            [browser, "--headless=new", "--disable-gpu", "--disable-quic", "--no-first-run",
             "--disable-background-networking", "--disable-component-update", "--disable-sync",
             *(["--no-sandbox"] if os.geteuid() == 0 else []), f"--user-data-dir={directory}",
             "--enable-logging=stderr", "--virtual-time-budget=5000", "--dump-dom",
             f"http://{self.node.http_address()}/"],
            capture_output=True, text=True, check=True, timeout=harness.TIMEOUT_S)
        self.assertNotIn("CONSOLE", run.stderr)
        self.assertRegex(run.stdout, r'id="state"[^>]*>healthy<')
        self.assertRegex(run.stdout, r'node0</th><td[^>]*><span class="badge healthy">up</span>')
        self.assertRegex(run.stdout, r'id="write-rate">[\d.,]+/s<')

    # Metrics.

    def metrics(self, role, accept=None):
        response = self.node.http(role, "GET", "/metrics", headers={"Accept": accept} if accept
                                  else {})
        self.assertEqual(response.status, 200)
        return response.headers["Content-Type"], response.body.decode()

    def test_promtool_accepts_the_metrics(self):
        promtool = shutil.which("promtool")
        self.assertIsNotNone(promtool, "promtool is missing; run deploy/install-deps test-all")
        for role in harness.ROLES:
            with self.subTest(role):
                content_type, text = self.metrics(role)
                self.assertTrue(content_type.startswith("text/plain; version=0.0.4"), content_type)
                check = subprocess.run([promtool, "check", "metrics"], input=text, text=True,
                                       capture_output=True, check=False)
                self.assertIn(check.returncode, (0, 3), check.stdout + check.stderr)
                self.assertEqual([line for line in (check.stdout + check.stderr).splitlines() if not
                                  any(re.fullmatch(warning, line)
                                      for warning in PROMTOOL_WARNINGS)], [])

    def test_open_metrics_format_is_served_on_request(self):
        wanted = "application/openmetrics-text; version=1.0.0"
        for role in harness.ROLES:
            with self.subTest(role):
                content_type, text = self.metrics(role, f"{wanted}, text/plain;q=0.5")
                self.assertTrue(content_type.startswith(wanted), content_type)
                self.expect_open_metrics(text)

    def expect_open_metrics(self, text):
        self.assertTrue(text.endswith("# EOF\n"))
        self.assertEqual(text.count("# EOF"), 1)
        families = {}
        for line in text.splitlines()[:-1]:
            if line.startswith("# TYPE "):
                _, _, name, kind = line.split(" ")
                self.assertNotIn(name, families, "duplicate metric family")
                families[name] = kind
            elif not line.startswith("#"):
                name = re.match(r"[a-zA-Z_:][a-zA-Z0-9_:]*", line).group(0)
                owner = self.family_of(name, families)
                self.assertIsNotNone(owner, line)
        self.assertTrue(families)

    @staticmethod
    def family_of(name, families):
        endings = {"counter": ("_total", "_created"), "gauge": ("",), "info": ("_info",),
                   "histogram": ("_bucket", "_sum", "_count", "_created"), "unknown": ("",)}
        for family, kind in families.items():
            if any(name == family + ending for ending in endings[kind]):
                return family
        return None

    def test_the_required_metrics_are_exported(self):
        for role in harness.ROLES:
            with self.subTest(role):
                _, text = self.metrics(role)
                names = set(re.findall(r"^# TYPE (\S+)", text, re.MULTILINE))
                for name in METRICS[role] + EVERY_PROCESS:
                    self.assertIn(name, names)

    def test_the_gateway_exports_the_metrics_of_all_processes(self):
        _, text = self.metrics("gateway")
        series = [line.rsplit(" ", 1)[0] for line in text.splitlines() if line[0] != "#"]
        self.assertEqual(len(series), len(set(series)), "duplicate series")
        for name in EVERY_PROCESS:
            self.assertEqual({labels["role"] for labels, _ in self.samples(text, name)},
                             set(harness.ROLES), name)
        self.assertEqual(roles_up(self.node), dict.fromkeys(harness.ROLES, 1))

    def test_level_labels_match_the_public_documentation(self):
        _, text = self.metrics("gateway")
        levels = {labels["level"] for labels, _ in self.samples(text, "lsm_sstable_count")}
        self.assertEqual(levels, {f"L{number}" for number in range(7)})

    def test_requests_are_counted_by_operation_and_status(self):
        _, text = self.metrics("gateway")
        counts = {(labels["operation"], labels["status"]): value
                  for labels, value in self.samples(text, "kv_requests_total")}
        self.assertEqual(counts["put", "success"], 50)
        self.assertGreaterEqual(counts["get", "success"], 51)
        self.assertEqual(counts["delete", "success"], 1)
        bounds = [labels["le"] for labels, _ in self.samples(text, "kv_request_duration_ms_bucket")
                  if labels["operation"] == "put"]
        self.assertEqual([float(bound) for bound in dict.fromkeys(bounds)],
                         [0.125, 0.25, 0.5, 1, 2, 4, 8, 16, 32, 64, 128, 256, 512, float("inf")])

    def test_no_label_contains_a_key_client_or_address(self):
        allowed = {"operation", "status", "result", "level", "shard_id", "node_id", "le", "version",
                   "commit", "compiler", "role", "check", "reason", "state", "condition"}
        for role in harness.ROLES:
            with self.subTest(role):
                _, text = self.metrics(role)
                used = set(re.findall(r'[{,]([a-zA-Z_]\w*)="', text))
                self.assertLessEqual(used, allowed)

    @staticmethod
    def samples(text, name):
        for match in re.finditer(rf"^{name}{{([^}}]*)}} (\S+)$", text, re.MULTILINE):
            yield dict(re.findall(r'(\w+)="([^"]*)"', match.group(1))), float(match.group(2))

    def test_every_line_of_the_log_is_one_json_object(self):
        lines = self.node.log()
        targets = {line["target"].split(".")[0] for line in lines}
        self.assertLessEqual({"server", *harness.ROLES}, targets)
        for line in lines:
            self.assertLessEqual({"timestamp", "level", "target", "message", "fields"}, set(line))
            self.assertRegex(line["timestamp"], r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z$")
            self.assertIn(line["level"], ("DEBUG", "INFO", "WARN", "ERROR"))
            self.assertIsInstance(line["fields"], dict)

    def test_an_event_loop_stall_is_logged(self):
        earlier = len(self.node.log())
        with self.node.paused("admin"):
            time.sleep(0.8)

        # The signal can arrive in any phase of the event loop, and the stall is attributed to that
        # phase.
        def stall_ms(line):
            phases = ("late_ms", "frames_ms", "jobs_ms", "tick_ms")
            return sum(line["fields"][phase] for phase in phases)

        def logged():
            return any(line["target"] == "admin" and
                       line["message"] == "slow event loop iteration" and stall_ms(line) >= 200
                       for line in self.node.log()[earlier:])
        harness.wait_for(logged, "the stall to be logged")
        _, text = self.metrics("admin")
        self.assertRegex(text, r'(?m)^norikv_loop_iteration_seconds_bucket{.*le="0.512"} \d+$')


class CommandLine(unittest.TestCase):
    PROGRAMS = ("server", *harness.ROLES)

    def run_program(self, name, *arguments, environment=None):
        return subprocess.run([harness.program(name), *arguments], capture_output=True, text=True,
                              timeout=harness.TIMEOUT_S, check=False,
                              env={**os.environ, **(environment or {})})

    def test_help_lists_flags_and_settings(self):
        for name in self.PROGRAMS:
            run = self.run_program(name, "--help")
            self.assertEqual((run.returncode, run.stderr), (0, ""))
            self.assertIn(f"norikv-{name}", run.stdout)
            for word in ("--node-id", "--rpc-addr", "--grpc-addr", "--http-addr", "--data-dir",
                         "--config", "--seed-nodes", "--total-shards", "--replication-factor",
                         "--log-level", "--print-config", "--ready", "--version", "raft.lease_ms"):
                self.assertIn(word, run.stdout, name)

    def test_version_is_one_line(self):
        for name in self.PROGRAMS:
            run = self.run_program(name, "--version")
            self.assertEqual((run.returncode, run.stderr), (0, ""))
            self.assertRegex(run.stdout, rf"^norikv-{name} \d+\.\d+\.\d+\b.*\n$")

    def test_print_config_shows_value_sources_and_round_trips(self):
        for name in self.PROGRAMS:
            run = self.run_program(
                name, "--print-config", "--node-id", "n1", "--data-dir", "/nowhere/at/all",
                "--total-shards", "64", environment={"NORIKV_LOG_LEVEL": "warn"})
            self.assertEqual((run.returncode, run.stderr), (0, ""))
            self.assertRegex(run.stdout, r"(?m)^node_id: \"n1\" +# flag --node-id$")
            self.assertRegex(run.stdout, r"(?m)^  level: warn +# environment NORIKV_LOG_LEVEL$")
            self.assertRegex(run.stdout, r"(?m)^  lease_ms: 360 +# default")
            file = harness.make_directory(f"print-{name}") / "printed.yaml"
            file.write_text(run.stdout, encoding="utf-8")
            again = self.run_program(name, "--print-config", "--config", str(file))
            self.assertEqual(again.returncode, 0, again.stderr)
            self.assertEqual(self.values(again.stdout), self.values(run.stdout))
        self.assertFalse(pathlib.Path("/nowhere").exists())

    @staticmethod
    def values(text):
        return [re.sub(r"\s*# .*", "", line) for line in text.splitlines()]


class Lifecycle(unittest.TestCase):
    def node(self, *flags, **options):
        node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1]), *flags, **options)
        self.addCleanup(node.kill)
        return node

    def put_and_get(self, node):
        with clients.channel(node.rpc_address) as channel:
            client = clients.StubClient(channel)
            client.put(key=b"a", value=b"1")
            self.assertEqual(client.get(key=b"a").value, b"1")

    def test_readme_command_starts_a_working_node(self):
        node = self.node(keep_ports=True)
        node.address_flags = lambda: ("--rpc-addr", node.endpoint,
                                      "--http-addr", f"127.0.0.1:{node.http_port}")
        node.start()
        self.assertEqual(node.rpc_address, node.endpoint)
        self.assertEqual(node.http_address(), f"127.0.0.1:{node.http_port}")
        self.put_and_get(node)

    def test_graceful_shutdown_exits_with_0_and_removes_run_files(self):
        node = self.node()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            node.start()
            self.put_and_get(node)
            self.assertEqual(node.stop(number), 0)
            self.assertEqual(list((node.data_dir / "run").glob("*.json")), [])
        stopped = [line["fields"]["role"] for line in node.log()
                   if line["message"] == "child process has stopped"]
        self.assertEqual(stopped, ["gateway", "shardhost", "admin", "gossip"] * 3)

    def test_shutdown_on_a_full_disk_exits_with_1_and_logs_the_reason(self):
        """Fills the disk so that the log cannot be written at shutdown. Acknowledged writes must
        still be readable after a restart."""
        directory = harness.make_directory(self.id().rsplit(".", 1)[-1])
        data_dir = directory / "data"
        namespaces.mount_tmpfs(self, data_dir, "64m")
        node = harness.Node(directory, "--set", "disk.reserve_bytes=0")
        self.addCleanup(node.kill)
        node.start()
        self.put_and_get(node)
        # Open the shard now, because that may fail once the disk is full.
        with clients.channel(node.rpc_address) as channel:
            clients.StubClient(channel).delete(key=bytes(1024))
        fill = data_dir / "fill"
        with open(fill, "wb", buffering=0) as file, self.assertRaises(OSError):
            while True:
                file.write(bytes(4096))
        with clients.channel(node.rpc_address) as channel:
            client = clients.StubClient(channel)
            with self.assertRaises(grpc.RpcError):
                while True:
                    client.put(timeout=5, key=b"b", value=bytes(60000))
            # Deletes are accepted until a group commit runs out of space.
            with self.assertRaises(grpc.RpcError):
                while True:
                    client.delete(timeout=5, key=bytes(1024))
            for request in (lambda: client.put(key=b"b", value=b"2"),
                            lambda: client.delete(key=b"a")):
                with self.assertRaises(grpc.RpcError) as rejected:
                    request()
                self.assertRegex(rejected.exception.details(),
                                 r"\ADISK_FULL: \d+ bytes are free, the reserve is 8388608\Z")
            self.assertEqual(client.get(key=b"a").value, b"1")
        self.assertEqual(node.stop(), 1)
        reasons = [line["fields"]["reason"] for line in node.log()
                   if line["message"] == "exiting after a fatal error"]
        self.assertEqual(len(reasons), 1, reasons)
        self.assertIn("the disk is full; unacknowledged writes may be lost", reasons[0])
        fill.unlink()
        node.start()
        with clients.channel(node.rpc_address) as channel:
            self.assertEqual(clients.StubClient(channel).get(key=b"a").value, b"1")
        self.assertEqual(node.stop(), 0)

    def expect_advertised(self, node, host):
        """Checks that the addresses advertised to clients and to Prometheus consist of `host` and
        the ports on which the processes listen."""
        def advertised(address):
            return f"{host}:{address.rsplit(':', 1)[1]}"
        expect_nodes(node, "gateway", "addr", advertised(node.rpc_address))
        expect_targets(node, "gateway", {advertised(node.http_address()): {"node_id": "node0"}})

    def test_wildcard_listener_advertises_the_requested_host(self):
        node = self.node()
        node.address_flags = lambda: ("--rpc-addr", "0.0.0.0:0", "--http-addr", "0.0.0.0:0",
                                      "--set", "server.http_port_step=0")
        node.start()
        self.assertTrue(node.rpc_address.startswith("0.0.0.0:"), node.rpc_address)
        self.expect_advertised(node, node.http_address().rsplit(":", 1)[0])
        self.put_and_get(node)
        self.assertEqual(node.stop(), 0)
        node.flags = ("--set", "advertise_host=node0.example")
        node.start()
        self.expect_advertised(node, "node0.example")

    def test_hung_process_is_reported_as_down_in_the_metrics(self):
        node = self.node().start()
        all_up = dict.fromkeys(harness.ROLES, 1)
        harness.wait_for(lambda: roles_up(node) == all_up, "all roles to be reported as up")
        with node.paused("admin"):
            self.assertEqual(roles_up(node), {**all_up, "admin": 0})
        harness.wait_for(lambda: roles_up(node) == all_up, "the role to be up again")
        self.assertEqual(node.stop(), 0)

    def test_standalone_roles_export_their_own_metrics(self):
        directory = harness.make_directory(self.id().rsplit(".", 1)[-1])
        roles = [harness.Role(directory, role) for role in ("gossip", "admin")]
        for role in roles:
            self.addCleanup(role.kill)
            role.start()
        expect_targets(roles[0], "gossip", {
            role.http_address(role.program): {"role": role.program, "node_id": "node0"}
            for role in roles})
        for role in roles:
            text = role.http(role.program, "GET", "/metrics").body.decode()
            self.assertEqual(set(re.findall(r'role="(\w+)"', text)), {role.program})
            self.assertEqual(role.stop(), 0)

    def test_gateway_keeps_serving_during_the_shutdown_delay(self):
        """The delay gives load balancers time to notice that the gateway is no longer ready."""
        node = self.node("--set", "server.stop_delay_ms=3000").start()
        self.put_and_get(node)
        node.process.send_signal(signal.SIGTERM)
        harness.wait_for(lambda: node.http("gateway", "GET", "/readyz").status == 503,
                         "the gateway to become unready")
        self.assertEqual(node.http("gateway", "GET", "/readyz").body, b"stopping\n")
        self.put_and_get(node)
        self.assertEqual(node.wait_for_exit(), 0)

    def test_http_clients_are_asked_to_reconnect_during_the_shutdown_delay(self):
        """A load balancer cannot move an established connection to another gateway."""
        node = self.node("--set", "server.stop_delay_ms=600000").start()
        with contextlib.closing(http.client.HTTPConnection(node.http_address())) as connection:
            def put():
                connection.request("PUT", "/kv/key", "value")
                with connection.getresponse() as response:
                    response.read()
                    return response.status, response.getheader("Connection", "").lower()
            self.assertNotEqual(put()[1], "close")
            node.process.send_signal(signal.SIGTERM)
            harness.wait_for(lambda: node.http("gateway", "GET", "/readyz").status == 503,
                             "the gateway to become unready")
            self.assertEqual(put(), (200, "close"))
        node.kill()

    def test_sends_goaway_at_the_maximum_connection_age(self):
        node = self.node("--set", "limits.connection_age_ms=500").start()
        host, port = node.rpc_address.rsplit(":", 1)
        with socket.create_connection((host, int(port)), harness.TIMEOUT_S) as connection:
            connection.sendall(http2.PREFACE + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0)))
            frames = connection.makefile("rb")
            kind = None
            # Read until an HTTP/2 GOAWAY frame (type 7) arrives.
            while kind != 7:
                head = frames.read(9)
                self.assertEqual(len(head), 9, "the connection closed without GOAWAY")
                frames.read(int.from_bytes(head[:3], "big"))
                kind = head[3]

    def test_ready_flag_probes_the_process_using_the_data_directory(self):
        node = self.node()

        def ready(name):
            return subprocess.run([harness.program(name), "--ready", node.data_dir],
                                  capture_output=True, text=True, check=False,
                                  timeout=harness.TIMEOUT_S)
        for name in ("server", *harness.ROLES):
            self.assertEqual(ready(name).returncode, 1, name)
        node.start()
        for name in ("server", *harness.ROLES):
            self.assertEqual(ready(name).returncode, 0, name)
        with node.paused("admin"):
            run = ready("server")
            self.assertEqual((run.returncode, run.stderr), (1, "the admin is not ready\n"))
            self.assertEqual(ready("gateway").returncode, 0)

    def test_shutdown_is_graceful_when_all_processes_receive_sigterm(self):
        """Some service managers signal all processes at once. If a child exits before the server
        receives its own signal, the server may restart the child and must then stop it again."""
        node = self.node().start()
        # Signal the server last.
        for pid in sorted(node.processes(), reverse=True):
            os.kill(pid, signal.SIGTERM)
        self.assertEqual(node.wait_for_exit(), 0)

    def test_two_nodes_on_one_machine_are_independent(self):
        nodes = []
        for name in ("left", "right"):
            nodes.append(harness.Node(harness.make_directory(name)))
            self.addCleanup(nodes[-1].kill)
        for node in nodes:
            node.start()
        for node in nodes:
            with clients.channel(node.rpc_address) as channel:
                clients.StubClient(channel).put(key=b"where", value=bytes(node.data_dir))
        for node in nodes:
            with clients.channel(node.rpc_address) as channel:
                self.assertEqual(clients.StubClient(channel).get(key=b"where").value,
                                 bytes(node.data_dir))
            expect_nodes(node, "gossip", "addr", node.rpc_address)

    def test_shutdown_is_graceful_at_any_point_during_startup(self):
        node = self.node()
        # Stop the node as soon as `count` of its processes exist.
        for count in range(2, len(harness.ROLES) + 2):
            with self.subTest(count):
                node.start(wait=False)
                harness.wait_for(lambda count=count: len(node.processes()) >= count,
                                 f"{count} processes; {node.log_path}")
                self.assertEqual(node.stop(), 0, node.log_tail())

    def test_second_signal_kills_unresponsive_children(self):
        node = self.node().start()
        with node.paused("shardhost"):
            node.process.send_signal(signal.SIGTERM)
            harness.wait_for(lambda: node.pid("gateway") is None, "the shutdown to begin")
            self.assertEqual(node.stop(), 1)
        self.assertTrue(any(line["message"] == "killing child process" and
                            line["fields"]["role"] == "shardhost" for line in node.log()))
        node.start()
        self.put_and_get(node)

    def test_children_die_with_a_killed_launcher(self):
        node = self.node().start()
        self.put_and_get(node)
        node.kill_launcher()
        node.start()
        with clients.channel(node.rpc_address) as channel:
            self.assertEqual(clients.StubClient(channel).get(key=b"a").value, b"1")

    def test_killing_the_launcher_during_startup_leaves_no_orphans(self):
        node = self.node(keep_ports=True)
        for count in range(len(harness.ROLES) + 2):
            with self.subTest(count):
                node.start(wait=False)
                harness.wait_for(lambda count=count: len(node.processes()) >= count,
                                 f"{count} processes; {node.log_path}")
                node.kill_launcher()
        node.start()
        self.put_and_get(node)

    def test_immediate_restart_after_a_kill_waits_for_the_ports(self):
        node = self.node(keep_ports=True).start()
        for _ in range(5):
            node.process.kill()
            node.process.wait()
            node.process = None
            node.start()
            self.put_and_get(node)

    def test_killed_role_is_restarted_without_affecting_the_others(self):
        node = self.node(keep_ports=True).start()
        for role in harness.ROLES:
            with self.subTest(role):
                before = {each: node.pid(each) for each in harness.ROLES}
                node.kill_role(role)
                harness.wait_for(lambda: node.pid(role) not in (None, before[role]),
                                 f"a new {role}")
                node.wait_ready()
                harness.wait_for(lambda: self.works(node), "requests to succeed")
                self.assertEqual({each: node.pid(each) for each in harness.ROLES},
                                 {**before, role: node.pid(role)})

    def test_installed_programs_find_each_other(self):
        node = self.node()
        prefix = node.directory / "usr"
        subprocess.run(["cmake", "--install", str(harness.BUILD), "--prefix", str(prefix)],
                       check=True, capture_output=True)
        node.command_path = str(prefix / "bin/norikv-server")
        node.start()
        self.put_and_get(node)
        directories = {os.path.dirname(os.readlink(f"/proc/{pid}/exe")) for pid in node.processes()}
        self.assertEqual(directories, {os.path.realpath(prefix / "bin")})
        self.assertEqual(node.stop(), 0)

    def test_missing_binary_is_reported(self):
        node = self.node()
        alone = node.directory / "norikv-server"
        shutil.copy(harness.program("server"), alone)
        run = subprocess.run(harness.with_parent_death_signal("env", "PATH=/nowhere", str(alone),
                                                              *node.command()[1:]),
                             capture_output=True, text=True, check=False,
                             timeout=harness.TIMEOUT_S)
        self.assertEqual((run.returncode, len(run.stderr.splitlines())), (1, 1), run.stderr)
        self.assertIn("norikv-gossip not found in the directory of norikv-server or in PATH",
                      run.stderr)

    def works(self, node):
        try:
            self.put_and_get(node)
            return True
        except grpc.RpcError:
            return False

    def test_configuration_from_file_environment_and_flags(self):
        directory = harness.make_directory("sources")
        file = directory / "node.yaml"
        file.write_text("cluster:\n  total_shards: 16\nlog:\n  level: warn\n", encoding="utf-8")
        node = harness.Node(directory, "--config", str(file), "--log-level", "info",
                            "--set", "limits.http_idle_timeout_ms=1000",
                            environment={"NORIKV_CLUSTER_TOTAL_SHARDS": "32"})
        self.addCleanup(node.kill)
        node.start()
        health = json.loads(node.http("gateway", "GET", "/health").body)
        self.assertEqual(health["total_shards"], 32)
        self.assertTrue(any(line["level"] == "INFO" for line in node.log()))
        host, port = node.http_address().rsplit(":", 1)
        with socket.create_connection((host, int(port)), timeout=harness.TIMEOUT_S) as idle:
            idle.sendall(b"G")
            self.assertEqual(idle.recv(1), b"", "the idle connection was not closed")

    def test_idle_connections_do_not_exhaust_file_descriptors(self):
        """Opens more connections than the file descriptor limit allows. Each process must still be
        able to write its files, reach its peers and accept new clients."""
        node = self.node("--total-shards", "4", "--set", "lsm.memtable_bytes=256KiB",
                         "--set", "raft.segment_bytes=4MiB")
        command = node.command()
        node.command = lambda: ["prlimit", "--nofile=256:256", "--", *command]
        node.start()
        pids = {role: node.pid(role) for role in harness.ROLES}
        for role in harness.ROLES:
            host, port = node.http_address(role).rsplit(":", 1)

            def connect(number):
                connection = socket.create_connection((host, int(port)), timeout=60)
                self.addCleanup(connection.close)
                connection.sendall((b"G", b"GET /health HTTP/1.1\r\nHo", b"")[number % 3])
            for number in range(400):
                connect(number)

            # These connections are all in the accept queue when the process continues.
            with node.paused(role):
                for _ in range(400):
                    connect(0)
        for role in harness.ROLES:
            self.assertEqual(node.http(role, "GET", "/healthz").status, 200)
        self.assertEqual([line for line in node.log() if "out of file desc" in str(line)], [])
        with clients.channel(node.rpc_address) as channel:
            client = clients.StubClient(channel)
            # Write enough data to force the creation of new files.
            for number in range(2000):
                client.put(key=b"k%d" % number, value=bytes(1000))
        self.put_and_get(node)
        self.assertEqual({role: node.pid(role) for role in harness.ROLES}, pids)

    def test_metrics_can_be_disabled(self):
        node = self.node("--set", "telemetry.prometheus.enabled=false").start()
        for role in harness.ROLES:
            self.assertEqual(node.http(role, "GET", "/metrics").status, 404)
            self.assertEqual(node.http(role, "GET", "/healthz").status, 200)


if __name__ == "__main__":
    harness.main()
