"""Tests startup in various environments, including a data directory that is already in use,
inherited process state, and IPv4 and IPv6 addresses."""

import collections
import concurrent.futures
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
import unittest

import grpc

from support import clients, harness, http2, namespaces

EXIT_CONFIG = 78


def start_flags(data_dir):
    return ("--node-id", "node0", "--rpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0",
            "--data-dir", str(data_dir))


class StartupTest(unittest.TestCase):
    def setUp(self):
        self.directory = harness.make_directory(self.id().rsplit(".", 1)[-1])

    def node(self, *flags, **options):
        node = harness.Node(self.directory, *flags, **options)
        self.addCleanup(node.kill)
        return node

    def clear_run(self, node):
        """Deletes data_dir/run. The directory is renamed first, because the running node may be
        writing to it."""
        gone = (node.data_dir / "run").rename(self.directory / "gone")
        shutil.rmtree(gone)

    @staticmethod
    def put_and_get(address):
        with clients.channel(address) as channel:
            client = clients.StubClient(channel)
            client.put(key=b"a", value=b"1")
            assert client.get(key=b"a").value == b"1"


class DataDirectoryLock(StartupTest):
    """A second process must not be able to use a data directory, even if run/ was deleted or the
    directory is reached through a different path."""

    def expect_rejected(self, data_dir, *words, name="server", wrapper=()):
        run = subprocess.run(
            harness.with_parent_death_signal(*wrapper, harness.program(name),
                                             *start_flags(data_dir)),
            capture_output=True, text=True, timeout=harness.TIMEOUT_S, check=False,
            stdin=subprocess.DEVNULL)
        self.assertEqual(run.returncode, EXIT_CONFIG, run.stderr)
        for word in ("is in use", *words):
            self.assertIn(word, run.stderr)

    def test_rejects_a_second_process_after_run_is_deleted(self):
        node = self.node().start()
        address = node.rpc_address
        self.clear_run(node)
        self.expect_rejected(node.data_dir)
        for role, directory in (("shardhost", "raft"), ("gossip", "meta/gossip"),
                                ("admin", "meta/admin"), ("gateway", "meta/gateway")):
            with self.subTest(role):
                self.expect_rejected(node.data_dir, directory, name=role)
        self.put_and_get(address)

    def test_rejects_a_second_process_with_a_separate_run_directory(self):
        """Simulates two containers that share a volume but mount separate tmpfs file systems at
        data_dir/run."""
        node = self.node().start()
        own_run = (*namespaces.unshare(), "sh", "-c",
                   f'mount -t tmpfs run "{node.data_dir}/run" && exec "$@"', "sh")
        self.expect_rejected(node.data_dir, wrapper=own_run)
        self.expect_rejected(node.data_dir, "raft", name="shardhost", wrapper=own_run)
        self.put_and_get(node.rpc_address)

    def test_rejects_a_second_process_through_symlinks_and_bind_mounts(self):
        node = self.node().start()
        other = self.directory / "other"
        other.mkdir()
        for part in ("raft", "lsm", "meta"):
            (other / part).symlink_to(node.data_dir / part)
        self.expect_rejected(other)
        bound = self.directory / "bound"
        (bound / "raft").mkdir(parents=True)
        self.expect_rejected(bound, "raft", name="shardhost",
                             wrapper=namespaces.bind_mount(node.data_dir / "raft", bound / "raft"))
        self.put_and_get(node.rpc_address)

        self.put_and_get(node.rpc_address)


class RunDirectoryDeleted(StartupTest):
    """Simulates a temporary file cleaner that deletes data_dir/run while the node is running.
    Processes that start later must still be able to find the other processes."""

    def test_each_role_can_restart_after_run_is_deleted(self):
        node = self.node().start()
        for role in harness.ROLES:
            before = node.pid(role)
            self.clear_run(node)
            node.kill_role(role)
            harness.wait_for(lambda: node.pid(role) not in (None, before), f"another {role}")
            node.wait_ready()
            self.put_and_get(node.rpc_address)
        self.assertEqual(node.stop(), 0)

    def test_run_files_are_recreated_without_a_restart(self):
        node = self.node().start()
        files = ["server.json", *(f"{role}.json" for role in harness.ROLES),
                 "gossip.bus", "gossip.bus.out", "shardhost.bus"]
        pids = node.processes()
        with clients.channel(node.rpc_address) as channel:
            client = clients.StubClient(channel)
            self.clear_run(node)
            client.put(key=b"a", value=b"1")
            harness.wait_for(lambda: all((node.data_dir / "run" / name).exists() for name in files),
                             "run/ to be recreated")
            assert client.get(key=b"a").value == b"1"
        self.assertEqual(node.processes(), pids)
        self.assertEqual(node.stop(), 0)


class InheritedState(StartupTest):
    def test_ignored_signals_stay_ignored(self):
        """An ignored SIGHUP must stay ignored to support nohup. SIGCHLD is the exception, because
        the server needs it to detect that a child has exited."""
        node = self.node()
        node.wrapper = ("env", "--ignore-signal=HUP,CHLD")
        node.start()
        node.process.send_signal(signal.SIGHUP)
        for role in harness.ROLES:
            os.kill(node.pid(role), signal.SIGHUP)
        before = node.pid("admin")
        node.kill_role("admin")
        harness.wait_for(lambda: node.pid("admin") not in (None, before), "admin to be restarted")
        node.wait_ready()
        self.put_and_get(node.rpc_address)
        self.assertEqual(node.stop(), 0)

    def test_closed_standard_descriptors_are_not_reused_for_data_files(self):
        node = self.node()
        node.wrapper = ("sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh")
        node.start()
        for role in ("server", *harness.ROLES):
            pid = node.process.pid if role == "server" else node.pid(role)
            self.assertEqual(os.readlink(f"/proc/{pid}/fd/2"), "/dev/null", role)
        self.put_and_get(node.rpc_address)

    def test_umask_applies_to_every_file(self):
        node = self.node()
        node.wrapper = ("sh", "-c", 'umask 077; exec "$@"', "sh")
        node.start()
        self.put_and_get(node.rpc_address)
        for path in (node.data_dir, *node.data_dir.rglob("*")):
            self.assertEqual(path.lstat().st_mode & 0o077, 0, path)

    def test_starts_with_only_a_configuration_file(self):
        """The test helpers of the public SDKs pass only a configuration file. Without any
        arguments, the server reads ./norikv.yaml."""
        file = self.directory / "norikv.yaml"
        file.write_text(textwrap.dedent(f"""\
            node_id: "$(POD_NAME)"
            data_dir: {self.directory / "data"}
            rpc_addr: 127.0.0.1:0
            http_addr: 127.0.0.1:0
            telemetry: {{prometheus: {{enabled: true}}, otlp: {{enabled: true, endpoint: "x:1"}}}}
            """), encoding="utf-8")
        for arguments in ((), ("norikv.yaml",)):
            with self.subTest(arguments):
                node = self.node(environment={"NORIKV_NODE_ID": "n7", "NORIKV_TOTAL_SHARDS": "8"})
                node.command = lambda: (harness.program("server"), *arguments)
                # The harness normally finds the processes by the data directory on their command
                # line, which is absent here.
                node.processes = lambda: children_of(node.process)
                node.wrapper = ("env", "-C", str(self.directory))
                node.start()
                self.assertEqual(node.run_file("gateway")["node_id"], "n7")
                self.put_and_get(node.rpc_address)
                warnings = [line["message"] for line in node.log() if "otlp" in line["message"]]
                self.assertEqual(len(warnings), 1, warnings)
                self.assertEqual(node.stop(), 0)
                bootstrap_events = [line for line in node.log()
                                    if line["message"].startswith("bootstrapped a new cluster")]
                self.assertEqual(len(bootstrap_events), 1)
                node.log_path.write_text(node.log_path.read_text("utf-8").replace("otlp", "OTLP"),
                                         encoding="utf-8")

    def test_reads_seeds_from_the_environment(self):
        run = subprocess.run(
            [harness.program("server"), "--node-id=n", "--data-dir=/nowhere", "--print-config"],
            env={**os.environ, "NORIKV_SEED_NODES": "127.0.0.1:7001,192.0.2.1:7001"},
            capture_output=True, text=True, check=True)
        self.assertIn("192.0.2.1:7001", run.stdout)


def children_of(process):
    """Returns a map from process ID to executable name for the children of `process`."""
    if process is None:
        return {}
    try:
        pids = pathlib.Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text("ascii")
        return {int(pid): os.path.basename(os.readlink(f"/proc/{pid}/exe")) for pid in pids.split()}
    except OSError:
        return {}


class Capabilities(StartupTest):
    """The kernel clears PR_SET_PDEATHSIG when it executes a binary that has a file capability, such
    as the capability to bind ports below 1024."""

    @namespaces.requires_root
    def test_roles_exit_when_the_launcher_is_killed(self):
        uid = 12345
        directory = pathlib.Path(tempfile.mkdtemp(prefix="norikv-capability-"))
        self.addCleanup(shutil.rmtree, directory)
        directory.chmod(0o755)
        for role in ("server", *harness.ROLES):
            copy = directory / f"norikv-{role}"
            shutil.copy(harness.program(role), copy)
            if role in ("server", "gateway", "shardhost"):
                subprocess.run(["setcap", "cap_net_bind_service=+ep", str(copy)], check=True)
        node = self.node()
        node.command_path = str(directory / "norikv-server")
        node.data_dir = directory / "data"
        node.data_dir.mkdir()
        os.chown(node.data_dir, uid, uid)
        node.wrapper = ("setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups")
        node.start()
        # This also waits for all child processes to exit.
        node.kill_launcher()
        node.start()
        self.put_and_get(node.rpc_address)
        self.assertEqual(node.stop(), 0)


class WithoutAnHttpAddress(StartupTest):
    """The test helpers of client libraries start several nodes at once from configuration files
    that do not set http_addr."""

    FILE = """
node_id: {name}
rpc_addr: 127.0.0.1:{port}
data_dir: {directory}/data
cluster: {{seed_nodes: [], total_shards: 256, replication_factor: 1}}
telemetry: {{prometheus: {{enabled: false}}, otlp: {{enabled: false}}}}
"""

    def start(self, name, port, *wrapper):
        directory = self.directory / name
        directory.mkdir()
        file = directory / "node.yaml"
        file.write_text(self.FILE.format(name=name, port=port, directory=directory), "utf-8")
        node = harness.Node(directory)
        self.addCleanup(node.kill)
        node.command = lambda: [harness.program("server"), str(file)]
        node.wrapper = wrapper
        node.start(wait=False)
        harness.wait_for(node.has_run_file, f"{name}; {node.log_path}")
        return node

    def test_several_local_nodes_run_side_by_side(self):
        first = self.start("first", 7001, *namespaces.unshare("--net"), "sh", "-c",
                           'ip link set lo up; exec "$@"', "sh")
        second = self.start("second", 7002, "nsenter", "--net", f"--target={first.process.pid}")
        self.assertEqual(first.http_address(), "127.0.0.1:8080")
        self.assertNotEqual(second.http_address(), "127.0.0.1:8080")
        self.assertIn("http_addr is not set", second.log_path.read_text("utf-8"))
        self.assertEqual(second.stop(), 0)
        self.assertEqual(first.stop(), 0)


class GracefulShutdown(StartupTest):
    def test_calls_during_shutdown_fail_with_a_retryable_status(self):
        """No call may fail with CANCELLED or remain without a response."""
        node = self.node(keep_ports=True)
        codes = collections.Counter()
        stopping = threading.Event()

        def call(number):
            with clients.channel(node.endpoint) as channel:
                client = clients.StubClient(channel)
                while not stopping.is_set():
                    try:
                        client.put(key=b"%d" % number, value=b"1")
                        codes[grpc.StatusCode.OK] += 1
                    except grpc.RpcError as error:
                        codes[error.code()] += 1
                        stopping.wait(0.01)

        node.start()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            callers = [pool.submit(call, number) for number in range(20)]
            for _ in range(4):
                before = codes[grpc.StatusCode.OK]
                harness.wait_for(lambda seen=before: codes[grpc.StatusCode.OK] > seen + 400, "puts")
                self.assertEqual(node.stop(), 0)
                node.start()
            stopping.set()
            for caller in callers:
                caller.result()
        self.assertEqual(set(codes), {grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE}, codes)


PROBE = f"""
import socket, sys
def responds(host, port, request, expected):
    try:
        with socket.create_connection((host, port), 10) as link:
            link.sendall(request)
            link.settimeout(10)
            return expected(link.recv(64))
    except OSError:
        return False
for host in sys.argv[1:]:
    http = responds(host, 8080, b"GET /healthz HTTP/1.0\\r\\n\\r\\n", lambda got: b" 200 " in got)
    settings = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])  # An empty HTTP/2 SETTINGS frame.
    grpc = responds(host, 7447, {http2.PREFACE!r} + settings,
                    lambda got: len(got) >= 9 and got[3] == 4)
    print(host, "http" if http else "-", "grpc" if grpc else "-")
"""


class AddressFamilies(StartupTest):
    """Checks that gRPC and HTTP interpret a listen address in the same way. The node runs in a
    network namespace with the addresses 10.7.7.7 and fd00::7, and the host name `both` resolves to
    both addresses."""

    HOSTS = "127.0.0.1 localhost\n::1 localhost\n10.7.7.7 both\nfd00::7 both\n"
    SETUP = 'ip link set lo up; ip addr add 10.7.7.7/32 dev lo; '
    IPV6 = 'ip -6 addr add fd00::7/128 dev lo nodad; '
    # A container may have mounted /proc/sys read-only.
    NO_IPV6 = ('setting=/proc/sys/net/ipv6/conf/all/disable_ipv6; '
               '[ -w $setting ] || mount -t proc proc /proc; echo 1 >$setting; ')

    def probe(self, host, setup, *client_hosts):
        """Starts a node that listens on `host`. Returns one line for each of `client_hosts` that
        lists the protocols reachable at that address."""
        node = self.node()
        node.address_flags = lambda: (("--rpc-addr", f"{host}:7447", "--http-addr", f"{host}:8080")
                                      if host else ())
        hosts = self.directory / "hosts"
        hosts.write_text(self.HOSTS, "utf-8")
        node.wrapper = (*namespaces.bind_mount(hosts, "/etc/hosts", "--net"), "sh", "-ec",
                        self.SETUP + setup + 'exec "$@"', "sh")
        node.start(wait=False)
        harness.wait_for(node.has_run_file, f"the node; {node.log_path}")
        run = subprocess.run(["nsenter", "--net", f"--target={node.process.pid}", sys.executable,
                              "-c", PROBE, *client_hosts], capture_output=True, text=True,
                             check=True)
        self.assertEqual(node.stop(), 0)
        return run.stdout.splitlines()

    def test_wildcard_address_accepts_ipv4_and_ipv6(self):
        everywhere = ("127.0.0.1", "10.7.7.7", "::1", "fd00::7")
        for host in ("0.0.0.0", "[::]"):
            with self.subTest(host):
                self.assertEqual(self.probe(host, self.IPV6, *everywhere),
                                 [f"{address} http grpc" for address in everywhere])

    def test_listens_only_on_the_given_address_or_host_name(self):
        self.assertEqual(self.probe("[fd00::7]", self.IPV6, "fd00::7", "::1", "10.7.7.7"),
                         ["fd00::7 http grpc", "::1 - -", "10.7.7.7 - -"])
        self.assertEqual(self.probe("both", self.IPV6, "fd00::7", "10.7.7.7", "::1", "127.0.0.1"),
                         ["fd00::7 http grpc", "10.7.7.7 http grpc", "::1 - -", "127.0.0.1 - -"])

    def test_without_ipv6(self):
        for host in ("", "0.0.0.0", "[::]", "localhost"):
            with self.subTest(host):
                self.assertEqual(self.probe(host, self.NO_IPV6, "127.0.0.1"),
                                 ["127.0.0.1 http grpc"])


if __name__ == "__main__":
    namespaces.main()
