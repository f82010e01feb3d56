"""Runs NoriKV processes for system tests.

Each node runs in its own directory, and the harness reads its addresses from data_dir/run.

All processes are killed when the test program exits, using PR_SET_PDEATHSIG, process groups and
atexit. A process that outlives its node fails the test. After a failure, the logs are preserved
under tests/system in the build directory, and their path is printed.

Tests wait for conditions rather than for fixed durations. Timeouts only guard against hangs."""

import atexit
import concurrent.futures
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
import threading
import time
import unittest

from support import tsan

SOURCE = pathlib.Path(__file__).resolve().parents[3]
BUILD = pathlib.Path(os.environ.get("NK_BUILD_DIR", SOURCE / "build/dev")).resolve()
WORK = BUILD / "tests/system/run"
CTL = BUILD / "services/ctl/norikvctl"
SANITIZED = re.search(r"^NK_SANITIZE:\w+=.", (BUILD / "CMakeCache.txt").read_text("utf-8"),
                      re.MULTILINE) is not None

# `tests/run long` sets NK_LONG=1, which selects larger workloads. It expects an idle machine, so
# tests may also check latencies and election counts.
LONG = os.environ.get("NK_LONG") == "1"
SEED = int(os.environ.get("NK_SEED", random.SystemRandom().randrange(1 << 32)))

ROLES = ("gateway", "shardhost", "gossip", "admin")
# The default timeout in seconds. It only guards against hangs.
TIMEOUT_S = 120
# CTest and tests/run report a test that exits with this status as skipped.
EXIT_SKIPPED = 77
# The HTTP statuses after which a client retries a request. 0 stands for a connection error.
RETRYABLE_STATUSES = (0, 429, 503, 504)

UNVERIFIED_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED_TLS.check_hostname, UNVERIFIED_TLS.verify_mode = False, ssl.CERT_NONE

if tsan.is_used(BUILD):
    os.environ["TSAN_OPTIONS"] = tsan.options(BUILD)


class WaitTimeout(AssertionError):
    """Raised when a wait for a condition times out."""


def long_only(name):
    """Returns a decorator that skips a test except in `tests/run long NAME`."""
    return unittest.skipUnless(LONG, f"runs only in `tests/run long {name}`")


def print_replay_command():
    """Prints the command that runs this test program again with the same SEED."""
    print(f"replay: NK_SEED={SEED} NK_LONG={int(LONG)} NK_BUILD_DIR={BUILD} "
          f"PYTHONPATH={SOURCE}/tests/system {sys.executable} {sys.argv[0]}", flush=True)


def wait_for(condition, description, timeout_s=TIMEOUT_S, interval_s=None):
    """Polls condition() and returns its first true result. Raises WaitTimeout after `timeout_s`
    seconds. Unless `interval_s` sets the pause between polls, slow conditions are polled less
    often, to leave CPU time for the servers."""
    deadline = time.monotonic() + timeout_s
    while True:
        started = time.monotonic()
        result = condition()
        if result:
            return result
        if time.monotonic() > deadline:
            raise WaitTimeout(f"timed out after {timeout_s} s waiting for {description}")
        time.sleep(interval_s or min(max(2 * (time.monotonic() - started), 0.01), 0.1))


def concurrently(function, items, threads=16):
    """Calls the function for each item on a thread pool, and returns the results."""
    with concurrent.futures.ThreadPoolExecutor(threads) as pool:
        return list(pool.map(function, items))


@contextlib.contextmanager
def repeating(action):
    """Calls `action` repeatedly in a background thread until the `with` block exits. An
    exception of `action` ends the calls, and is raised at the end of the block."""
    stopping = threading.Event()

    def repeat():
        while not stopping.wait(0.01):
            action()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        calls = pool.submit(repeat)
        try:
            yield
        finally:
            stopping.set()
            calls.result()


# Abstract Unix sockets that reserve port numbers until this program exits.
_reservations = []


def _reserve_port(port):
    """Reserves a port until the returned socket is closed. Returns None if the port is in use or
    has been reserved by a test. A reserved port may appear free while that test's server is
    down."""
    reservation = socket.socket(socket.AF_UNIX)
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        try:
            reservation.bind(f"\0norikv-test-port-{port}")
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
        except OSError:
            reservation.close()
            return None
    return reservation


def _random_port():
    return random.SystemRandom().randrange(20000, 32000)


def reserve_port():
    """Reserves a port outside the ephemeral range. Returns the port, and a socket that the caller
    closes to release the port."""
    while not (reservation := _reserve_port(port := _random_port())):
        pass
    return port, reservation


def free_spaced_ports(count):
    """Reserves `count` evenly spaced ports and returns (first, step). The ports are outside the
    ephemeral range, so servers can reuse them across restarts."""
    while True:
        first, step = _random_port(), 100
        reservations = [_reserve_port(first + i * step) for i in range(count)]
        if all(reservations):
            _reservations.extend(reservations)
            return first, step
        for reservation in filter(None, reservations):
            reservation.close()


def free_port():
    return free_spaced_ports(1)[0]


def program(role):
    name = f"norikv-{role}"
    path = BUILD / "services" / role / name
    if not path.exists():
        raise FileNotFoundError(f"{path} is not built")
    return str(path)


def version():
    """Returns the version of the programs under test, such as "1.2.3"."""
    return subprocess.check_output([program("server"), "--version"], text=True).split()[1]


def ctl(address, *words, path=CTL, **variables):
    """Runs norikvctl with additional environment variables. Returns the CompletedProcess, with the
    output as text."""
    # Commands such as `restore` wait for a whole operation, so they get a longer timeout.
    return subprocess.run([path, "--addr", address, *map(str, words)], stdin=subprocess.DEVNULL,
                          capture_output=True, text=True, check=False,
                          timeout=(10 if LONG else 4) * TIMEOUT_S, env={**os.environ, **variables})


def preload_environment(library, **variables):
    """Returns an environment that preloads a library from this directory, and sets `variables`."""
    # LD_PRELOAD cannot contain a path with a space.
    search_path = (str(BUILD / "tests/system"), os.environ.get("LD_LIBRARY_PATH"))
    return {"LD_PRELOAD": f"lib{library}.so",
            "LD_LIBRARY_PATH": ":".join(filter(None, search_path)),
            "ASAN_OPTIONS": "verify_asan_link_order=0", **variables}


def flip_random_bit(path, rng):
    """Corrupts a file in place."""
    with open(path, "r+b") as file:
        offset = file.seek(rng.randrange(path.stat().st_size))
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1 << rng.randrange(8)]))


def resident_bytes(pid):
    status = pathlib.Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    return int(re.search(r"VmRSS:\s+(\d+) kB", status)[1]) * 1024


def peak_resident_bytes(pid):
    status = pathlib.Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    return int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]) * 1024


def anonymous_bytes(pid):
    """Returns the private memory of a process. Mapped files are excluded, because their resident
    size depends on the code that has run so far, and on the memory pressure of the machine."""
    status = pathlib.Path(f"/proc/{pid}/status").read_text("ascii")
    return 1024 * sum(map(int, re.findall(r"(?:RssAnon|VmSwap):\s+(\d+) kB", status)))


def with_parent_death_signal(*command):
    """Wraps the command so that it is killed when the thread that started it exits.

    Also restores the default handling of termination signals, because a shell ignores SIGINT in
    background jobs. A preexec_fn would require a fork, and gRPC's fork handlers occasionally hang
    while other threads have calls in progress."""
    return ["env", "--default-signal=HUP,INT,TERM", "setpriv", "--pdeathsig", "KILL", *command]


def pause(pid):
    """Sends SIGSTOP to a process and waits until none of its threads is running.

    The kernel delivers the signal to one thread, which stops the others when it is next scheduled.
    On a busy machine, the other threads can therefore serve requests after kill() has returned."""
    def is_stopped(thread):
        try:
            return (thread / "stat").read_text("utf-8").rpartition(")")[2].split()[0] in "TZX"
        except (FileNotFoundError, ProcessLookupError):
            return True

    os.kill(pid, signal.SIGSTOP)
    wait_for(lambda: all(map(is_stopped, pathlib.Path(f"/proc/{pid}/task").glob("*"))),
             f"process {pid} to stop")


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


def has_exited(pid):
    """Returns whether all threads of a process have exited. A process disappears from
    processes_of() earlier, because the kernel frees its memory before it closes its sockets."""
    try:
        status = pathlib.Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return True
    return b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status


class Process:
    """A program with a data directory, together with its child processes.

    `flags` are appended to the command line at the next start."""

    # The Popen arguments that give the program its own process group.
    isolation = {"start_new_session": True}

    def __init__(self, directory, *flags, environment=None):
        self.directory = pathlib.Path(directory)
        self.data_dir = self.directory / "data"
        self.log_path = self.directory / "node.log"
        self.flags = flags
        self.environment = environment or {}
        self.process = None
        # A command prefix, such as ("env", "--ignore-signal=HUP").
        self.wrapper = ()
        _processes.append(self)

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

    def shift_clock(self, shift_s, roles=("shardhost",)):
        """Sets the offset of the roles' wall clocks. It takes effect at the next start."""
        self.environment = preload_environment(
            "shifted_clock", NK_CLOCK_SHIFT_SECONDS=str(shift_s),
            NK_CLOCK_SHIFT_PROGRAM=" ".join(f"norikv-{role}" for role in roles))

    def start(self, wait=True):
        assert self.process is None, "already running"
        # Remove the run files left by a previous process.
        for role in (self.program, *self.roles):
            (self.data_dir / "run" / f"{role}.json").unlink(missing_ok=True)
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(
                with_parent_death_signal(*self.wrapper, *self.command()), stdin=subprocess.DEVNULL,
                stdout=log, stderr=log, **self.isolation,
                env={**os.environ, **self.environment})
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self):
        """Waits until every role is ready and the program has written its run file."""
        for role in self.roles:
            wait_for(lambda role=role: self.is_ready(role), f"{role} to be ready; {self.log_path}")
        wait_for(self.has_run_file, f"norikv-{self.program} to be ready; {self.log_path}")

    def assert_running(self):
        if self.process.poll() is not None:
            raise AssertionError(f"norikv-{self.program} exited with status "
                                 f"{self.process.returncode}; end of its log:\n{self.log_tail()}")

    def has_run_file(self):
        self.assert_running()
        return (self.data_dir / "run" / f"{self.program}.json").exists()

    def is_ready(self, role):
        self.assert_running()
        try:
            return self.http(role, "GET", "/readyz").status == 200
        except (OSError, http.client.HTTPException, KeyError, ValueError):
            return False

    def readyz(self, role="shardhost"):
        """Returns the body of the role's /readyz, or "" if the request fails."""
        with contextlib.suppress(OSError, http.client.HTTPException, KeyError, ValueError):
            return self.http(role, "GET", "/readyz").body.decode()
        return ""

    def readyz_state(self):
        """Returns the first line of the shardhost's /readyz, or None if the request fails."""
        return self.readyz().split("\n")[0] or None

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
        connection = http.client.HTTPSConnection(host, int(port), timeout=30, context=tls or
                                                 UNVERIFIED_TLS) \
            if file.get("tls") else http.client.HTTPConnection(host, int(port), timeout=30)
        with contextlib.closing(connection):
            connection.request(method, path, body=body, headers=headers or {})
            response = connection.getresponse()
            response.body = response.read()
            return response

    def page(self, role, path, headers=None):
        """Returns a JSON page of the role, or {} if its process does not respond."""
        try:
            return json.loads(self.http(role, "GET", path, headers=headers).body)
        except (OSError, http.client.HTTPException, ValueError):
            return {}

    def series(self, name, role="shardhost", **labels):
        """Returns the values of the metric's series that have the given labels. The gateway also
        exports the series of the node's other roles."""
        text = self.http(role, "GET", "/metrics").body.decode()
        return [int(value) if value.isdigit() else float(value)
                for found, value in re.findall(rf"(?m)^{name}({{.*}})? (\S+)$", text)
                if all(f'{label}="{wanted}"' in found for label, wanted in labels.items())]

    def metric(self, name, role="shardhost", **labels):
        """Returns the sum of series()."""
        return sum(self.series(name, role, **labels))

    def request(self, method, key, value=None, headers=None):
        """Sends one HTTP request for a key. Returns the status, which is 0 after a connection
        error, and the body."""
        try:
            response = self.http("gateway", method, f"/kv/{key}", value, headers)
            return response.status, response.body
        except (OSError, http.client.HTTPException, ValueError):
            return 0, b""

    def value_of(self, key, headers=None):
        """Retries a GET of the key until it returns 200 or 404, and returns the response body."""
        def try_get():
            status, body = self.request("GET", key, headers=headers)
            return status in (200, 404) and [body]
        return wait_for(try_get, f"{self.node_id} to serve {key}")[0]

    def ctl(self, *words, **variables):
        """Runs norikvctl against this node, without credentials. Returns the CompletedProcess."""
        return ctl(self.rpc_address, *words, **variables)

    def kill_role(self, role):
        """Sends SIGKILL to the role's process. Returns False if it is not running."""
        pid = self.pid(role)
        if pid is None:
            return False
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        return True

    @contextlib.contextmanager
    def paused(self, role):
        """Pauses the role's process with SIGSTOP for the duration of the `with` block."""
        pid = self.pid(role)
        pause(pid)
        try:
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    def kill(self):
        """Sends SIGKILL to all processes and waits for them to exit."""
        if self.process is None:
            return
        pids = (self.process.pid, *self.processes())
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._wait_for_all(30)
        wait_for(lambda: all(map(has_exited, pids)), "the processes to close their files", 30)

    def kill_launcher(self):
        """Sends SIGKILL to the parent process only, and checks that its children also exit."""
        self.process.kill()
        self._wait_for_all(30)

    def stop(self, signal_number=signal.SIGTERM):
        """Shuts the program down gracefully and returns its exit status."""
        self.process.send_signal(signal_number)
        return self._wait_for_all(TIMEOUT_S)

    def wait_for_exit(self):
        """Waits for the program to exit on its own and returns its exit status."""
        return self._wait_for_all(TIMEOUT_S)

    def _wait_for_all(self, timeout_s):
        """Waits for all processes to exit and returns the exit status of the parent."""
        try:
            code = self.process.wait(timeout_s)
            wait_for(lambda: not self.processes(), "all processes to exit", 30)
        except (subprocess.TimeoutExpired, WaitTimeout):
            survivors = self.processes()
            self.kill_leftovers()
            raise AssertionError(f"still running: {survivors}; see {self.log_path}") from None
        finally:
            self.process = None
        return code

    def kill_leftovers(self):
        for pid in self.processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def log(self):
        """Returns the parsed log lines. Raises an exception if a line is not valid JSON."""
        text = self.log_path.read_bytes()
        if self.process is not None:
            # The last line may be only partially written.
            text = text.rpartition(b"\n")[0]
        return [json.loads(line) for line in text.decode().splitlines()]

    def log_fields(self, message, skip_lines=0):
        """Returns the fields of each log line that has this message."""
        return [line["fields"] for line in self.log()[skip_lines:] if line["message"] == message]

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
            self.http_port, self.step = free_spaced_ports(len(ROLES) + 1)
            self.rpc_port = self.http_port + len(ROLES) * self.step

    @property
    def endpoint(self):
        """The gRPC address of a node with fixed ports. Unlike `rpc_address`, it is also known while
        the node is not running."""
        return f"127.0.0.1:{self.rpc_port}"

    def address_flags(self):
        return ("--rpc-addr", self.endpoint,
                "--http-addr", f"127.0.0.1:{self.http_port}",
                "--set", f"server.http_port_step={self.step}")


class WildcardNode(Node):
    """A node that listens on all interfaces, and therefore advertises the address that the client
    connected to."""

    def address_flags(self):
        return ("--rpc-addr", f"0.0.0.0:{self.rpc_port}", *super().address_flags()[2:])


def start_all(*processes):
    """Starts all processes before waiting for any, because readiness requires a quorum."""
    for process in processes:
        process.start(wait=False)
    for process in processes:
        process.wait_ready()


def wait_healthy(*nodes):
    """Waits for /health, which unlike `norikvctl status` does not require the cluster's secret."""
    for node in nodes:
        wait_for(lambda node=node: node.page("gateway", "/health").get("status") == "healthy",
                 f"{node.node_id} to report a healthy cluster")


def elections(nodes):
    """Returns the number of elections that the nodes have won, including leader transfers."""
    return sum(node.metric("raft_elections_total") for node in nodes)


def addresses_of(nodes):
    """Returns the comma-separated gRPC addresses of nodes that have fixed ports."""
    return ",".join(node.endpoint for node in nodes)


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


_processes = []


@atexit.register
def _kill_all_processes():
    for process in _processes:
        if process.process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.process.pid, signal.SIGKILL)
        process.kill_leftovers()


def work_directory():
    """Returns the working directory of this test program."""
    return WORK / f"{pathlib.Path(sys.argv[0]).stem}-{os.getpid()}"


def make_directory(name):
    """Creates an empty directory under WORK, which is preserved if a test fails."""
    directory = work_directory() / name
    # A failed run with the same PID may have left the directory behind.
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    return directory


class NodeTest(unittest.TestCase):
    """Base class for tests that share one node. Subclasses can set `flags` and `keep_ports`."""

    flags = ()
    keep_ports = False
    node = None

    @classmethod
    def setUpClass(cls):
        cls.node = Node(make_directory(cls.__name__), *cls.flags, keep_ports=cls.keep_ports)
        cls.node.start()
        cls.addClassCleanup(cls._stop_node)

    @classmethod
    def _stop_node(cls):
        if cls.node.process is not None:
            code = cls.node.stop()
            if code != 0:
                raise AssertionError(f"norikv-server exited with {code}\n{cls.node.log_tail()}")


def sanitizer_reports(directory):
    """Returns the sanitizer reports and assertion failures in the logs under `directory`."""
    found = []
    for path in directory.rglob("*.log"):
        for line in path.read_text(encoding="utf-8", errors="replace").splitlines():
            if any(marker in line for marker in ("ERROR: AddressSanitizer", "ERROR: LeakSanitizer",
                                                 "WARNING: ThreadSanitizer", "runtime error:",
                                                 '"assertion failed"')):
                found.append(f"{path}: {line}")
    return found


def _case_names(suite):
    """Returns "Class.method" for each test case in a nested test suite."""
    if isinstance(suite, unittest.TestSuite):
        return [name for test in suite for name in _case_names(test)]
    return [suite.id().removeprefix("__main__.")]


class _TestProgram(unittest.TestProgram):
    def runTests(self):
        # Record the names first, because a suite discards each test case after running it.
        self.case_names = _case_names(self.test)
        super().runTests()

    def report_skipped(self):
        """Prints a line for each skipped test case, in the format that tests/runner/summary.py
        parses. Returns True if every case was skipped."""
        reasons = {}
        for test, reason in self.result.skipped:
            names = _case_names(test)
            # A skip in setUpModule or setUpClass is recorded once, but applies to all their cases.
            if fixture := re.fullmatch(r"setUp\w+ \(__main__\.?(\w*)\)", test.id()):
                prefix = f"{fixture[1]}." if fixture[1] else ""
                names = [name for name in self.case_names if name.startswith(prefix)]
            reasons.update(dict.fromkeys(names, " ".join(reason.split())))
        if reasons:
            # The output of the last test may not end with a newline.
            print()
        for name, reason in reasons.items():
            print(f"SKIPPED {name}: {reason}", flush=True)
        return bool(reasons) and reasons.keys() >= set(self.case_names)


def main():
    """Runs the tests and exits. Sanitizer reports count as failures. The working directory is
    removed only on success."""
    tests = _TestProgram(module="__main__", exit=False, verbosity=1)
    result = tests.result
    all_skipped = tests.report_skipped()
    directory = work_directory()
    reports = sanitizer_reports(directory) if directory.exists() else []
    for line in reports:
        print(line, file=sys.stderr)
    if result.wasSuccessful() and not reports:
        shutil.rmtree(directory, ignore_errors=True)
        sys.exit(EXIT_SKIPPED if all_skipped else 0)
    print(f"logs and data were preserved in {directory}", file=sys.stderr)
    sys.exit(1)
