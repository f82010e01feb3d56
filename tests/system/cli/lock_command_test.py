"""Tests how `norikvctl lock` acquires and releases its key and controls its command, on one node.
lock_test.py covers contention under faults."""

import os
import pathlib
import pty
import signal
import subprocess

from support import harness, keys

# Prints the PID of a grandchild that ignores SIGTERM, and waits for it.
STUBBORN = "trap '' TERM; sleep 1000 & echo $!; wait"


def is_alive(pid):
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text("utf-8").rpartition(")")[2][1] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def guard_of(process):
    return int(pathlib.Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text("utf-8"))


class LockCommand(harness.NodeTest):
    @classmethod
    def setUpClass(cls):
        cls.secrets = keys.Keys()
        cls.flags = ("--total-shards", "2", *cls.secrets.secret)
        super().setUpClass()
        cls.secrets.user(cls.node, "set", "anonymous", "--admin")

    def setUp(self):
        self.key = self.id().rpartition(".")[2]

    def start(self, script, *options, **streams):
        """Starts a shell script under the lock. The default TTL is too long to run out."""
        streams = streams or {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = subprocess.Popen(
            harness.with_parent_death_signal(
                harness.CTL, "lock", "--addr", self.node.rpc_address, "--timeout", "60s", "--ttl",
                "1h", *options, self.key, "--", "sh", "-c", script),
            stderr=subprocess.PIPE, text=True, **streams)
        self.addCleanup(process.__exit__, None, None, None)
        self.addCleanup(process.kill)
        return process

    def finish(self, process):
        """Returns the exit status, the remaining output and the error output."""
        output, errors = process.communicate(timeout=harness.TIMEOUT_S)
        return process.returncode, output, errors

    def read_key(self):
        return self.node.http("gateway", "GET", f"/kv/{self.key}")

    def wait_for_renewal(self):
        remaining_ms = []

        def has_risen():
            remaining_ms.append(int(self.read_key().getheader("Norikv-Ttl-Ms")))
            return remaining_ms[-1] > min(remaining_ms)
        harness.wait_for(has_risen, "a renewal")

    def test_a_renewal_preserves_the_value_and_the_version(self):
        process = self.start("echo ready; cat", "--ttl", "4s", "--value", "10.0.0.5:80")
        process.stdout.readline()
        acquired = self.read_key().getheader("ETag")
        self.wait_for_renewal()
        response = self.read_key()
        self.assertEqual((response.getheader("ETag"), response.body), (acquired, b"10.0.0.5:80"))
        self.assertEqual(self.finish(process), (0, "", ""))
        self.assertEqual(self.read_key().status, 404)

    def test_the_status_is_forwarded_and_the_key_is_released(self):
        for script, status in (("exit 0", 0), ("exit 7", 7), ("kill -KILL $$", 137)):
            self.assertEqual(self.finish(self.start(script)), (status, "", ""))
            self.assertEqual(self.read_key().status, 404)

    def test_a_command_that_cannot_run(self):
        for command, status in (("/no/such/program", 127), ("/", 126)):
            result = subprocess.run(
                [harness.CTL, "lock", "--addr", self.node.rpc_address, "--timeout", "60s", self.key,
                 "--", command], capture_output=True, text=True, check=False)
            self.assertEqual(result.returncode, status)
            self.assertIn(f"failed to run {command}", result.stderr)
            self.assertEqual(self.read_key().status, 404)

    def test_invalid_usage(self):
        for words, message in ((["a", "true"], "expected NAME -- COMMAND"),
                               (["a", "--"], "expected NAME -- COMMAND"),
                               (["--", "true"], "missing key"),
                               (["--ttl", "10ms", "a", "--", "true"], "between 1s and 1d"),
                               (["--wait", "1s", "--no-wait", "a", "--", "true"], "combined"),
                               (["--addr", "no-port", "a", "--", "true"], "invalid address")):
            result = subprocess.run([harness.CTL, "lock", *words], capture_output=True, text=True,
                                    check=False)
            self.assertEqual(result.returncode, 2, words)
            self.assertIn(message, result.stderr)

    def test_a_waiter_follows_the_holder_with_a_greater_token(self):
        script = "echo $NORIKV_FENCING_TOKEN; cat"
        holder = self.start(script)
        first = holder.stdout.readline().strip()
        self.assertRegex(first, r"^\d{20}\.\d{20}$")
        response = self.read_key()
        self.assertEqual(response.getheader("ETag"),
                         '"{}.{}"'.format(*map(int, first.split("."))))
        self.assertTrue(response.body.endswith(f":{holder.pid}".encode()))

        waiter = self.start(script)
        for options in (["--no-wait"], ["--wait", "200ms"]):
            status, output, errors = self.finish(self.start(script, *options))
            self.assertEqual((status, output), (124, ""))
            self.assertIn("the lock is held", errors)
        self.assertEqual(self.finish(holder)[0], 0)
        status, second, _ = self.finish(waiter)
        self.assertEqual(status, 0)
        self.assertGreater(second.strip(), first)
        self.assertEqual(self.finish(self.start("true", "--no-wait"))[0], 0)

    def test_an_outage_is_distinguished_from_a_held_lock(self):
        for wait in (["--no-wait"], ["--wait", "300ms"]):
            status, _, errors = self.finish(
                self.start("true", "--addr", "127.0.0.1:1", "--timeout", "100ms", *wait))
            self.assertEqual(status, 123)
            self.assertRegex(errors, "the cluster is unavailable: .*127.0.0.1:1")

    def test_a_wait_outlasts_the_timeout_of_a_request(self):
        with self.node.paused("gateway"):
            waiter = self.start("echo acquired", "--timeout", "1s")
            self.assertEqual(self.finish(self.start("true", "--timeout", "1s", "--wait", "3s"))[0],
                             123)
        self.assertEqual(self.finish(waiter)[:2], (0, "acquired\n"))

    def test_a_waiter_acquires_a_lock_that_expires(self):
        self.node.http("gateway", "PUT", f"/kv/{self.key}?ttl_ms=1000", b"dead holder")
        self.assertEqual(self.finish(self.start("echo acquired")), (0, "acquired\n", ""))

    def test_signals_are_forwarded(self):
        for name in ("HUP", "INT", "TERM", "USR1"):
            process = self.start(f"trap 'exit 9' {name}; echo ready; while :; do sleep 0.1; done")
            process.stdout.readline()
            process.send_signal(signal.Signals[f"SIG{name}"])
            self.assertEqual(self.finish(process)[0], 9)
            self.assertEqual(self.read_key().status, 404)

    def test_background_processes_do_not_outlive_the_lock(self):
        status, output, _ = self.finish(self.start("sleep 1000 >/dev/null 2>&1 & echo $!"))
        self.assertEqual(status, 0)
        self.assertFalse(is_alive(int(output)))

    def test_the_command_does_not_outlive_norikvctl_or_its_guard(self):
        for victim in ("norikvctl", "guard"):
            self.key += victim
            process = self.start(STUBBORN)
            grandchild = int(process.stdout.readline())
            guard = guard_of(process)
            os.kill(process.pid if victim == "norikvctl" else guard, signal.SIGKILL)
            self.assertEqual(self.finish(process)[0], 2 if victim == "guard" else -signal.SIGKILL)
            harness.wait_for(lambda pid=grandchild: not is_alive(pid), "the grandchild to exit")

    def test_descendants_in_other_process_groups_are_killed(self):
        script = "setsid timeout 300 sh -c 'echo $$; exec sleep 300' 2>&- & read line"
        for victim in ("neither", "norikvctl", "guard"):
            self.key += victim
            process = self.start(script)
            descendant = int(process.stdout.readline())
            if victim == "neither":
                process.stdin.close()
            else:
                os.kill(guard_of(process) if victim == "guard" else process.pid, signal.SIGKILL)

            # The pipe closes when both norikvctl and the guard have exited.
            process.stderr.read()
            self.assertFalse(is_alive(descendant), victim)

    def test_the_guard_is_not_named_norikvctl(self):
        process = self.start("echo ready; cat")
        process.stdout.readline()
        for file in ("comm", "cmdline"):
            self.assertRegex(pathlib.Path(f"/proc/{guard_of(process)}/{file}").read_bytes(),
                             b"^lockguard[\n\0]")
        self.assertEqual(self.finish(process)[0], 0)

    def test_a_hung_renewal_terminates_the_command(self):
        process = self.start(STUBBORN, "--ttl", "4s")
        grandchild = int(process.stdout.readline())
        self.wait_for_renewal()
        with self.node.paused("gateway"):
            status, _, errors = self.finish(process)
        self.assertEqual(status, 125)
        self.assertIn("lost the lock", errors)
        self.assertFalse(is_alive(grandchild))
        self.node.wait_ready()

    def test_an_overwritten_key_terminates_the_command_and_is_not_deleted(self):
        process = self.start("echo ready; exec sleep 1000", "--ttl", "6s")
        process.stdout.readline()
        self.node.http("gateway", "PUT", f"/kv/{self.key}", b"successor")
        status, _, errors = self.finish(process)
        self.assertEqual(status, 125)
        self.assertIn("overwrote the key", errors)
        self.assertEqual(self.read_key().body, b"successor")

    def test_a_loss_after_the_last_renewal_is_reported(self):
        for method, body in (("DELETE", None), ("PUT", b"successor")):
            process = self.start("echo ready; cat")
            process.stdout.readline()
            self.node.http("gateway", method, f"/kv/{self.key}", body)
            status, _, errors = self.finish(process)
            self.assertEqual(status, 125)
            self.assertIn("lost the lock", errors)
        self.assertEqual(self.read_key().body, b"successor")

    def test_an_interactive_command_can_read_the_terminal(self):
        controller, terminal = pty.openpty()
        self.addCleanup(os.close, controller)
        self.addCleanup(os.close, terminal)
        os.write(controller, b"5\n")
        result = subprocess.run(
            ["setsid", "--ctty", "--wait", harness.CTL, "lock", "--addr", self.node.rpc_address,
             "--timeout", "60s", self.key, "--", "sh", "-c", "read status; exit $status"],
            stdin=terminal, stdout=terminal, timeout=harness.TIMEOUT_S, check=False)
        self.assertEqual(result.returncode, 5)

    def test_a_waiter_on_a_terminal_reports_that_it_waits(self):
        self.assertEqual(self.start("echo held; read line").stdout.readline(), "held\n")
        controller, terminal = pty.openpty()
        self.addCleanup(os.close, controller)
        waiter = self.enterContext(subprocess.Popen(
            [harness.CTL, "lock", "--addr", self.node.rpc_address, "--wait", "60s", self.key, "--",
             "true"], stderr=terminal))
        self.addCleanup(waiter.kill)
        os.close(terminal)
        self.assertIn(b"waiting for the lock, because its key exists", os.read(controller, 1024))

    def test_both_permissions_are_needed_even_if_the_lock_is_free(self):
        for name, grants, status in (("reader", ["--read", ""], 2), ("writer", ["--write", ""], 2),
                                     ("both", ["--read", self.key, "--write", self.key], 0)):
            token_file = self.node.directory / f"{name}.token"
            token = self.secrets.user(self.node, "add", name, *grants)
            token_file.write_text(token, "utf-8")
            harness.wait_for(lambda token=token: self.node.http(
                "gateway", "GET", "/meta/cluster", headers=keys.bearer(token)).status == 200,
                "the gateway to load the user")
            self.assertEqual(self.finish(self.start("true", "--token-file", token_file))[0], status)


if __name__ == "__main__":
    harness.main()
