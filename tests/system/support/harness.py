"""Runs NoriKV processes for system tests.

Each node runs in its own directory, and the harness reads its addresses from data_dir/run.

All processes are killed when the test program exits, using PR_SET_PDEATHSIG, process groups and
atexit. A process that outlives its node fails the test. After a failure, the logs are preserved
under tests/system in the build directory, and their path is printed.

Tests wait for conditions rather than for fixed durations. Timeouts only guard against hangs."""

import atexit
import contextlib
import http.client
import json
import os
import pathlib
import random
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
import unittest

from support import tsan

SOURCE = pathlib.Path(os.environ.get("NK_SOURCE_DIR", pathlib.Path(__file__).parents[3])).resolve()
BUILD = pathlib.Path(os.environ.get("NK_BUILD_DIR", SOURCE / "build/dev")).resolve()
WORK = BUILD / "tests/system/run"
SANITIZED = re.search(r"^NK_SANITIZE:\w+=.", (BUILD / "CMakeCache.txt").read_text("utf-8"),
                      re.MULTILINE) is not None

ROLES = ("gateway", "shardhost", "gossip", "admin")
# The default timeout in seconds. It only guards against hangs.
PATIENCE = 120

TRUSTING = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TRUSTING.check_hostname, TRUSTING.verify_mode = False, ssl.CERT_NONE

if tsan.is_used(BUILD):
    os.environ["TSAN_OPTIONS"] = tsan.options(BUILD)


class Hang(AssertionError):
    """Raised when a wait for a condition times out."""


def wait_for(condition, what, patience=PATIENCE):
    """Polls condition() and returns its first true result. Raises Hang after `patience` seconds.
    Slow conditions are polled less often, to leave CPU time for the servers."""
    deadline = time.monotonic() + patience
    while True:
        began = time.monotonic()
        result = condition()
        if result:
            return result
        if time.monotonic() > deadline:
            raise Hang(f"waited {patience} s for {what}")
        time.sleep(min(max(2 * (time.monotonic() - began), 0.01), 0.1))


# Abstract Unix sockets that reserve port numbers until this program exits.
_taken = []


def _take(port):
    """Reserves a port. Returns False if the port is in use or is reserved by a test, whose server
    may be temporarily down."""
    mark = socket.socket(socket.AF_UNIX)
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        try:
            mark.bind(f"\0norikv-test-port-{port}")
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
        except OSError:
            mark.close()
            return False
    _taken.append(mark)
    return True


def free_ports_apart(count):
    """Reserves `count` evenly spaced ports and returns (first, step). The ports are outside the
    ephemeral range, so servers can reuse them across restarts."""
    while True:
        first, step = random.SystemRandom().randrange(20000, 32000), 100
        if all(_take(first + i * step) for i in range(count)):
            return first, step


def free_port():
    return free_ports_apart(1)[0]


def program(role):
    name = f"norikv-{role}"
    path = BUILD / "services" / role / name
    if not path.exists():
        raise FileNotFoundError(f"{path} is not built")
    return str(path)


def dying_with_us(*command):
    """Wraps the command so that it is killed when the thread that started it exits.

    Also restores the default handling of termination signals, because a shell ignores SIGINT in
    background jobs. A preexec_fn would require a fork, and gRPC's fork handlers occasionally hang
    while other threads have calls in progress."""
    return ["env", "--default-signal=HUP,INT,TERM", "setpriv", "--pdeathsig", "KILL", *command]


def with_own_mounts():
    """Returns a command prefix that creates a mount namespace. In a chroot, "/" is not a mount
    point, so unshare cannot make it private."""
    with open("/proc/self/mountinfo", encoding="utf-8") as mounts:
        rooted = any(line.split()[4] == "/" for line in mounts)
    return ("unshare", "--mount", *(() if rooted else ("--propagation", "unchanged")))


def processes_of(data_dir):
    """Returns a map from PID to name for the processes that use `data_dir`, excluding zombies."""
    found = {}
    for entry in os.listdir("/proc"):
        if not entry.isdigit():
            continue
        try:
            words = pathlib.Path("/proc", entry, "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        name = os.path.basename(words[0].decode(errors="replace"))
        if name.startswith("norikv-") and any(os.fsencode(str(data_dir)) in word for word in words):
            found[int(entry)] = name
    return found


class Process:
    """A program with a data directory, together with its child processes.

    `flags` are appended to the command line at the next start."""

    def __init__(self, directory, *flags, environment=None):
        self.directory = pathlib.Path(directory)
        self.data_dir = self.directory / "data"
        self.log_path = self.directory / "node.log"
        self.flags = flags
        self.environment = environment or {}
        self.process = None
        # A command prefix, such as ("env", "--ignore-signal=HUP").
        self.wrapper = ()
        _started.append(self)

    node_id = "node0"
    # The program name without the "norikv-" prefix.
    program = None
    # The path of the executable, or None to use the build directory.
    command_path = None
    # The roles that wait_ready() waits for.
    roles = ()

    def address_flags(self):
        return ("--rpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0")

    def command(self):
        return [self.command_path or program(self.program), "--node-id", self.node_id,
                *self.address_flags(),
                "--data-dir", str(self.data_dir), *self.flags]

    def start(self, wait=True):
        assert self.process is None, "already running"
        # Remove the run files left by a previous process.
        for role in (self.program, *self.roles):
            (self.data_dir / "run" / f"{role}.json").unlink(missing_ok=True)
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(
                dying_with_us(*self.wrapper, *self.command()), stdin=subprocess.DEVNULL,
                stdout=log, stderr=log, start_new_session=True,
                env={**os.environ, **self.environment})
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self):
        """Waits until every role is ready and the program has written its run file."""
        for role in self.roles:
            wait_for(lambda role=role: self.is_ready(role), f"{role} to be ready; {self.log_path}")
        wait_for(self.is_announced, f"norikv-{self.program} to be ready; {self.log_path}")

    def must_run(self):
        if self.process.poll() is not None:
            raise AssertionError(f"norikv-{self.program} ended with {self.process.returncode}; "
                                 f"its last lines:\n{self.log_tail()}")

    def is_announced(self):
        self.must_run()
        return (self.data_dir / "run" / f"{self.program}.json").exists()

    def is_ready(self, role):
        self.must_run()
        try:
            return self.http(role, "GET", "/readyz").status == 200
        except (OSError, http.client.HTTPException, KeyError, ValueError):
            return False

    def obstacle(self):
        """Returns the first line of the shardhost's /readyz, or None if the request fails."""
        with contextlib.suppress(OSError, http.client.HTTPException, KeyError, ValueError):
            return self.http("shardhost", "GET", "/readyz").body.decode().split("\n")[0]
        return None

    def run_file(self, role):
        """Returns the parsed contents of the role's file in data_dir/run."""
        return json.loads((self.data_dir / "run" / f"{role}.json").read_text(encoding="utf-8"))

    @property
    def rpc_address(self):
        return self.run_file("gateway")["rpc_addr"]

    def http_address(self, role="gateway"):
        return self.run_file(role)["http_addr"]

    def processes(self):
        return processes_of(self.data_dir)

    def pid(self, role):
        """Returns the PID of the role's process, or None if it is not running."""
        for pid, name in self.processes().items():
            if name == f"norikv-{role}":
                return pid
        return None

    def http(self, role, method, path, body=None, headers=None, tls=None):
        """Sends one request on a new connection and returns the response, with its body in `.body`.
        Certificates are only verified if `tls`, an SSLContext, is given."""
        file = self.run_file(role)
        host, port = file["http_addr"].rsplit(":", 1)
        link = http.client.HTTPSConnection(host, int(port), timeout=30, context=tls or TRUSTING) \
            if file.get("tls") else http.client.HTTPConnection(host, int(port), timeout=30)
        with contextlib.closing(link):
            link.request(method, path, body=body, headers=headers or {})
            response = link.getresponse()
            response.body = response.read()
            return response

    def metric(self, name):
        """Returns the value of a shardhost metric, summed over all shards."""
        text = self.http("shardhost", "GET", "/metrics").body.decode()
        return sum(int(value) for value in re.findall(rf"(?m)^{name}(?:{{[^}}]*}})? (\d+)", text))

    def value_of(self, key):
        """Retries a GET of the key until it returns 200 or 404, and returns the response body."""
        def answered():
            with contextlib.suppress(OSError):
                answer = self.http("gateway", "GET", f"/kv/{key}")
                return answer if answer.status in (200, 404) else None
            return None
        return wait_for(answered, f"{self.node_id} to answer for {key}").body

    def kill_role(self, role):
        """Sends SIGKILL to the role's process. Returns False if it is not running."""
        pid = self.pid(role)
        if pid is None:
            return False
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        return True

    @contextlib.contextmanager
    def frozen(self, role):
        """Pauses the role's process with SIGSTOP for the duration of the `with` block."""
        pid = self.pid(role)
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    def kill(self):
        """Sends SIGKILL to all processes and waits for them to exit."""
        if self.process is None:
            return
        for pid in (self.process.pid, *self.processes()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._ended(30)

    def kill_launcher(self):
        """Sends SIGKILL to the parent process only, and checks that its children also exit."""
        self.process.kill()
        self._ended(30)

    def stop(self, signal_number=signal.SIGTERM):
        """Shuts the program down gracefully and returns its exit status."""
        self.process.send_signal(signal_number)
        return self._ended(PATIENCE)

    def wait_ended(self):
        """Waits for the program to exit on its own and returns its exit status."""
        return self._ended(PATIENCE)

    def _ended(self, patience):
        """Waits for all processes to exit and returns the exit status of the parent."""
        try:
            code = self.process.wait(patience)
            wait_for(lambda: not self.processes(), "all processes to end", 30)
        except (subprocess.TimeoutExpired, Hang):
            left = self.processes()
            self.kill_leftovers()
            raise AssertionError(f"left running: {left}; {self.log_path}") from None
        finally:
            self.process = None
        return code

    def kill_leftovers(self):
        for pid in self.processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def log(self):
        """Returns the parsed log lines. Raises an exception if a line is not valid JSON."""
        return [json.loads(line) for line in
                self.log_path.read_text(encoding="utf-8").splitlines()]

    def log_tail(self, lines=15):
        return "\n".join(self.log_path.read_text(encoding="utf-8", errors="replace")
                         .splitlines()[-lines:])


class Node(Process):
    """A norikv-server with its four child processes. If `keep_ports` is set, the node uses the same
    ports after every restart. Otherwise it uses ephemeral ports."""

    program = "server"
    roles = ROLES

    def __init__(self, directory, *flags, keep_ports=False, environment=None):
        super().__init__(directory, *flags, environment=environment)
        self.rpc_port, self.http_port, self.step = 0, 0, 0
        if keep_ports:
            self.http_port, self.step = free_ports_apart(len(ROLES) + 1)
            self.rpc_port = self.http_port + len(ROLES) * self.step

    def address_flags(self):
        return ("--rpc-addr", f"127.0.0.1:{self.rpc_port}",
                "--http-addr", f"127.0.0.1:{self.http_port}",
                "--set", f"server.http_port_step={self.step}")


def ok_to_stop(node):
    """Returns whether `norikvctl ok-to-stop` allows the node to be stopped."""
    command = [BUILD / "services/admin/ctl/norikvctl", "ok-to-stop", node.node_id,
               "--addr", node.rpc_address]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def make_cluster(name, count, *flags, kind=Node):
    """Returns nodes n0, n1, ... that have each other as seeds. Does not start them."""
    nodes = [kind(make_directory(f"{name}-{i}"), keep_ports=True) for i in range(count)]
    seeds = ",".join(f"127.0.0.1:{node.rpc_port}" for node in nodes)
    for i, node in enumerate(nodes):
        node.node_id = f"n{i}"
        node.flags = ("--seed-nodes", seeds, *flags)
    return nodes


class Role(Process):
    """A standalone role process. Roles that share a directory form one node. An `rpc_port` of 0
    selects an ephemeral port."""

    def __init__(self, directory, role, *flags, node_id="node0", host="127.0.0.1", rpc_port=0):
        super().__init__(directory, *flags)
        self.host = host
        self.node_id = node_id
        self.rpc_port = rpc_port
        self.program = role
        self.roles = (role,)
        self.log_path = self.directory / f"{role}.log"

    def address_flags(self):
        return ("--rpc-addr", f"{self.host}:{self.rpc_port}", "--http-addr", f"{self.host}:0")

    def processes(self):
        return {pid: name for pid, name in super().processes().items()
                if name == f"norikv-{self.program}"}


_started = []
_short_names = []


@atexit.register
def _kill_everything():
    for each in _started:
        if each.process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(each.process.pid, signal.SIGKILL)
        each.kill_leftovers()
    for short in _short_names:
        short.unlink(missing_ok=True)


def own_work():
    """Returns the working directory of this test program."""
    return WORK / f"{pathlib.Path(sys.argv[0]).stem}-{os.getpid()}"


def make_directory(name):
    """Creates an empty directory under WORK, which is preserved if a test fails. Returns a short
    symbolic link to it, because the length of Unix socket paths is limited."""
    directory = own_work() / name
    # A failed run with the same PID may have left the directory behind.
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    # PIDs are not unique across the namespaces that podman.py creates, so use the outer PID.
    pid = os.environ.get("NK_OUTER_PID", os.getpid())
    short = pathlib.Path(f"/tmp/norikv-{pid}-{len(_short_names)}")
    # A killed run with the same PID may have left the link behind.
    short.unlink(missing_ok=True)
    short.symlink_to(directory)
    _short_names.append(short)
    return short


class NodeTest(unittest.TestCase):
    """Base class for tests that share one node. Subclasses can set `flags` and `keep_ports`."""

    flags = ()
    keep_ports = False
    node = None

    @classmethod
    def setUpClass(cls):
        cls.node = Node(make_directory(cls.__name__), *cls.flags, keep_ports=cls.keep_ports)
        cls.node.start()
        cls.addClassCleanup(cls._end_node)

    @classmethod
    def _end_node(cls):
        if cls.node.process is not None:
            code = cls.node.stop()
            if code != 0:
                raise AssertionError(f"norikv-server ended with {code}\n{cls.node.log_tail()}")


def sanitizer_reports(directory):
    """Returns the sanitizer reports and assertion failures in the logs under `directory`."""
    found = []
    for path in directory.rglob("*.log"):
        for line in path.read_text(encoding="utf-8", errors="replace").splitlines():
            if any(mark in line for mark in ("ERROR: AddressSanitizer", "ERROR: LeakSanitizer",
                                             "WARNING: ThreadSanitizer", "runtime error:",
                                             '"assertion failed"')):
                found.append(f"{path}: {line}")
    return found


def main():
    """Runs the tests and exits. Sanitizer reports count as failures. The working directory is
    removed only on success."""
    outcome = unittest.main(module="__main__", exit=False, verbosity=1).result
    directory = own_work()
    reports = sanitizer_reports(directory) if directory.exists() else []
    for line in reports:
        print(line, file=sys.stderr)
    if outcome.wasSuccessful() and not reports:
        shutil.rmtree(directory, ignore_errors=True)
        sys.exit(0)
    print(f"kept for you: {directory}", file=sys.stderr)
    sys.exit(1)
