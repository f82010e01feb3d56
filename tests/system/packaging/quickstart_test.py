"""Runs the quickstart script as a new user would.

The commands use the default ports, so each test runs in its own network namespace."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import unittest

from support import harness, namespaces

ROOT = harness.SOURCE
PRESET = harness.BUILD.name


def in_own_network(*command):
    """Wraps the command so that it runs in a new network namespace with only loopback."""
    script = 'ip link set lo up && exec "$@"'
    # Restore SIGINT and SIGHUP, which are ignored in background jobs and under nohup.
    return ["env", "--default-signal=INT,HUP", *namespaces.unshare("--net"),
            "sh", "-c", script, "sh", *command]


class Quickstart(unittest.TestCase):
    """Runs the quickstart script against the existing build by overriding the CMake preset."""

    def setUp(self):
        self.directory = harness.make_directory(self.id().rsplit(".", 1)[1][:20])
        self.data = self.directory / "data"
        self.addCleanup(self.kill_node)

    def kill_node(self):
        for pid in harness.processes_of(self.data):
            # Child processes may already have exited with their norikv-server.
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def run_script(self, script, path=""):
        """Runs `script` in a new network namespace. The script can use the variables $directory and
        $data, and the function quickstart."""
        environment = {**os.environ, "NORIKV_PRESET": PRESET, "PATH": path + os.environ["PATH"],
                       "directory": self.directory, "data": self.data}
        script = 'quickstart() { deploy/quickstart "$@" "$data"; }; ' + script
        return subprocess.run(in_own_network("bash", "-c", script), cwd=ROOT, env=environment,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False,
                              text=True, timeout=harness.TIMEOUT_S)

    def test_quickstart_is_idempotent(self):
        python = self.directory / "python"
        python.mkdir()
        (python / "python3").write_text("#!/bin/sh\necho wrong python >&2; exit 1\n")
        (python / "python3").chmod(0o755)
        pid = "grep -o '\"pid\": *[0-9]*' \"$data\"/run/server.json | tr -dc 0-9"
        script = "\n".join(("set -ex", "quickstart", f"pid=$({pid})", "quickstart",
                            f"[ \"$({pid})\" = \"$pid\" ]",
                            "kill $pid", "while kill -0 $pid; do sleep 0.1; done"))
        done = self.run_script(script, path=f"{python}:")
        self.assertIn("node0 is already running", done.stdout)
        self.assertIn("hello = world", done.stdout)
        self.assertIn("+ kill", done.stdout)
        self.assertNotIn("wrong python", done.stdout)
        self.assertEqual(harness.processes_of(self.data), {}, done.stdout)

    def test_output_of_a_step_is_shown_only_if_the_step_fails(self):
        for status in (0, 1):
            tools = self.directory / f"tools{status}"
            tools.mkdir()
            (tools / "cmake").write_text(
                f'#!/bin/sh\n[ "$1" != --version ] || exec {shutil.which("cmake")} "$1"\n'
                f"echo compiler output; exit {status}\n")
            (tools / "cmake").chmod(0o755)
            done = self.run_script("quickstart", path=f"{tools}:")
            self.assertEqual(done.returncode, status, done.stdout)
            self.assertEqual("compiler output" in done.stdout, status != 0, done.stdout)

    def test_rerun_restarts_only_the_killed_node(self):
        pids = "cat \"$data\"*/run/server.json | grep -o '\"pid\": *[0-9]*' | tr -dc '0-9\\n'"
        quickstart = "quickstart --nodes 3"
        done = self.run_script("\n".join((
            "set -ex", quickstart, f"pids=$({pids})", f"kill -9 $({pids} | tail -n 1)", quickstart,
            f"PATH=build/{PRESET}/bin:$PATH", "norikvctl get hello --addr 127.0.0.1:7449",
            f"kill $({pids})")))
        self.assertEqual(done.returncode, 0, done.stdout)
        self.assertEqual([done.stdout.count(f"\n== starting node{node}\n") for node in range(3)],
                         [2, 1, 1], done.stdout)
        self.assertEqual(len(re.findall(r"(?m)^  kill( \d+){3} ", done.stdout)), 2, done.stdout)

    def test_secured_cluster_is_not_restarted_without_its_variables(self):
        secret = 'NORIKV_CLUSTER_SECRET_FILE="$directory/cluster.secret"'
        pid = "grep -o '\"pid\": *[0-9]*' \"$data\"/run/server.json | tr -dc 0-9"
        stop = f"pid=$({pid}); kill $pid; while kill -0 $pid 2>/dev/null; do sleep 0.1; done"
        secured = f"{secret} NORIKV_AUTH_ADMIN_TOKEN_FILE=$directory/admin.token quickstart"
        done = self.run_script("\n".join((
            'deploy/make-secrets "$directory" 127.0.0.1', secured, stop,
            "quickstart; echo code $?", f"{secret} quickstart; echo code $?", secured, stop)))
        self.assertRegex(done.stdout,
                         r"uses a cluster secret.*: NORIKV_CLUSTER_SECRET_FILE NORIKV_AUTH_ADMIN.*"
                         r"\n.*\ncode 1\n.*: NORIKV_AUTH_ADMIN_TOKEN_FILE\n.*\ncode 1\n")
        self.assertEqual(done.stdout.count("hello = world"), 2, done.stdout)

    def test_failure_names_the_step_and_leaves_no_processes(self):
        self.data.write_text("not a directory")
        done = self.run_script("quickstart; echo code $?")
        self.assertRegex(done.stdout, r"quickstart: failed: starting node0")
        self.assertNotIn("code 0", done.stdout)
        self.assertEqual(harness.processes_of(self.data), {})

    def test_failure_of_a_later_node_is_reported(self):
        (self.directory / "data-node1").mkdir()
        (self.directory / "data-node1/run").write_text("not a directory")
        done = self.run_script("quickstart --nodes 2")
        self.assertIn("quickstart: failed: starting node1", done.stdout)
        self.assertEqual(harness.processes_of(self.data), {})

    def test_node_with_another_data_directory_is_left_alone(self):
        done = self.run_script("\n".join((
            "quickstart --http-port=9000", "curl -s -X PUT -d mine 127.0.0.1:9000/kv/hello",
            'deploy/quickstart "$data-other"', "curl -s 127.0.0.1:9000/kv/hello")))
        self.assertRegex(done.stdout,
                         r"(?s)HTTP 127.0.0.1:9000 .*in use.*quickstart: failed.*\nmine$")

    def test_timeout_shows_why_the_node_is_not_ready(self):
        done = self.run_script("NORIKV_SEED_NODES=127.0.0.1:1,127.0.0.1:2 quickstart --timeout 5")
        self.assertEqual(done.returncode, 1, done.stdout)
        self.assertRegex(done.stdout, r"(?s)node0 is not ready after 5 seconds:.*  shardhost: \w")
        self.assertEqual(harness.processes_of(self.data), {})

    def test_interruption_leaves_no_processes(self):
        """Sends a signal after a given line of output, or once the node creates its log file."""
        for signal_number, point in ((signal.SIGTERM, "== checking"),
                                     (signal.SIGINT, "== building"),
                                     (signal.SIGHUP, "== starting"), (signal.SIGTERM, "file")):
            with self.subTest((signal_number, point)):
                self.interrupt(signal_number, point)

    def interrupt(self, signal_number, point):
        environment = {**os.environ, "NORIKV_PRESET": PRESET}
        # Without an argument, the data directory defaults to ./data.
        data = [] if point == "== checking" else [str(self.data)]
        command = in_own_network("deploy/quickstart", *data)
        with subprocess.Popen(command, cwd=ROOT, env=environment, text=True,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            if point == "file":
                harness.wait_for((self.data / "server.log").exists, "the node to be started")
            else:
                for line in process.stdout:
                    if line.startswith(point):
                        break
            process.send_signal(signal_number)
            self.assertIn("quickstart: interrupted", process.stdout.read())
        self.assertEqual(process.returncode, 128 + signal_number)
        self.assertEqual(harness.processes_of(self.data), {})
        shutil.rmtree(self.data, ignore_errors=True)


class OtherSystem(unittest.TestCase):
    def test_cmake_names_every_missing_library(self):
        directory = harness.make_directory("no-libraries")
        done = subprocess.run(["cmake", "-G", "Ninja", "-S", ROOT, "-B", directory], text=True,
                              env={**os.environ, "PKG_CONFIG_LIBDIR": directory},
                              capture_output=True, check=False)
        self.assertEqual(done.returncode, 1, done)
        for module in ("grpc", "libmicrohttpd", "libzstd"):
            self.assertRegex(done.stderr, rf"module {module}, version [\d.]+ or later")


if __name__ == "__main__":
    namespaces.main()
