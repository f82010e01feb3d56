"""Tests norikvctl bench, and the bench_load and bench_flood programs that share its code."""

import json
import os
import re
import signal
import socket
import subprocess

from support import harness
from support.keys import Keys
from support.norikvctl import LONG_TIMEOUT, DataCtlTest, Terminal, parse_jsonl, start

# An open loop makes the same number of requests however slow the machine is.
SHORT = ("bench", "--keys", "200", "--rate", "1000", "--warmup", "0s", "--duration", "200ms")


class Bench(DataCtlTest):
    def test_every_workload_runs_and_leaves_no_keys(self):
        expected = {"put": {"put"}, "get": {"get"}, "a": {"get", "put"}, "b": {"get", "put"},
                    "c": {"get"}, "d": {"get", "insert"}, "e": {"scan", "insert"},
                    "f": {"get", "read_modify_write"}}
        for batch in (1, 3):
            code, output, error = self.ctl(*SHORT, "--json", "--interval", "50ms",
                                           "--batch", str(batch), *expected)
            self.assertEqual(code, 0, (output, error))
            results = parse_jsonl(output)
            self.assertEqual([result["workload"] for result in results], list(expected))
            for result in results:
                self.assertEqual(result["requests"], 200)
                self.assertLessEqual(set(result["operations"]), expected[result["workload"]])
                self.assertEqual(len(result["windows"]), 4)
                for parts in (result["windows"], result["operations"].values()):
                    self.assertEqual(sum(part["requests"] for part in parts), result["requests"])
                self.assertTrue(0 < result["p50_ms"] <= result["p99_ms"] <= result["max_ms"])
                keys_per_request = result["keys_per_second"] / result["per_second"]
                if result["workload"] == "e":
                    self.assertTrue(20 < keys_per_request < 70, result)
                else:
                    self.assertAlmostEqual(keys_per_request, batch, places=2)
            self.assertGreater(results[-1]["keys"], 200)
            self.assertEqual(self.export("norikv-bench/"), [])

    def test_an_interrupt_deletes_only_the_keys_of_the_run(self):
        process = start(self, self.node.rpc_address, "bench", "--prefix", "shared/", "--keys", "10",
                        "--callers", "2", "--duration", "1h", "--json", "d", "a",
                        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        prefix = process.stderr.readline().split()[-1]
        foreign = [{"key": key, "value": "v"} for key in (f"shared/{0:015}", f"{prefix}other")]
        self.load(foreign)
        harness.wait_for(lambda: self.ctl("count", f"{prefix}{10:015}")[1] == "1\n", "an insert")
        process.send_signal(signal.SIGINT)
        output, _ = process.communicate(timeout=harness.TIMEOUT_S)
        self.assertEqual((process.returncode, json.loads(output)["interrupted"]), (2, True))
        self.assertCountEqual(self.export("shared/"), foreign)

    def test_a_closed_pipe_does_not_prevent_the_deletion(self):
        reader, writer = os.pipe()
        os.close(reader)
        process = start(self, self.node.rpc_address, *SHORT, "get", stdout=writer,
                        stderr=subprocess.DEVNULL)
        os.close(writer)
        self.assertEqual(process.wait(harness.TIMEOUT_S), 2)
        self.assertEqual(self.export("norikv-bench/"), [])

    def test_a_short_timeout_does_not_prevent_loading_and_deleting(self):
        code, output, error = self.ctl(*SHORT, "--keys", "5000", "--timeout", "1ms", "--json", "c")
        self.assertIn(code, (0, 1), error)
        self.assertEqual(json.loads(output)["keys"], 5000)
        self.assertEqual(self.export("norikv-bench/"), [])

    def test_table_and_progress(self):
        terminal = Terminal(self, (*SHORT, "a"), ("stderr",))
        code, output = terminal.finish()
        self.assertEqual(code, 0)
        self.assertEqual(re.findall(r"(?m)^(\w+) +\d+ +0 +\d+ +\d+(?: +[\d.]+ms){5}$", output),
                         ["get", "put", "total"])
        self.assertRegex(terminal.screen, r"(?s)Loaded .*Workload a: .*Deleted .*\r\x1b\[K$")

    def test_invalid_arguments(self):
        for words, message in (((), "one or more of the workloads"),
                               (("a", "g"), '"g"; expected one or more of the workloads'),
                               (("a", "--rate", "0"), "--rate must"),
                               (("a", "--callers", "0"), "--callers must"),
                               (("a", "--keys", "0"), "--keys must be at least 1"),
                               (("a", "--batch", "0"), "--batch must"),
                               (("a", "--batch", "9", "--keys", "8"), "--keys must"),
                               (("a", "--batch", "3", "--value-bytes", "1000000"), "2 MiB"),
                               (("a", "--addr", f"{self.node.rpc_address},x"), "invalid address")):
            code, output, error = self.ctl("bench", *words)
            self.assertEqual((code, output), (2, ""))
            self.assertIn(message, error)

    def test_requests_are_spread_over_the_addresses_and_errors_are_counted(self):
        result = subprocess.run(
            [harness.BUILD / "tests/bench/bench_load", "--fill", "--keys", "20", "--timeout", "60s",
             "--target", self.node.rpc_address, "--target", f"127.0.0.1:{harness.free_port()}"],
            stdout=subprocess.PIPE, check=False, timeout=harness.TIMEOUT_S)
        self.assertEqual((result.returncode, json.loads(result.stdout)["errors"]),
                         (1, {"UNAVAILABLE": 10}))
        self.assertEqual(self.output("count", "k"), "10\n")


class Flood(DataCtlTest):
    def flood(self, target, *words):
        result = subprocess.run(
            [harness.BUILD / "tests/bench/bench_flood", "--target", target, "--seconds", "1",
             "--connections", "2", "--keys", "5", *words],
            stdout=subprocess.PIPE, check=True, timeout=harness.TIMEOUT_S)
        return json.loads(result.stdout)

    def test_every_put_of_an_open_loop_succeeds(self):
        # The requests exceed the initial flow control window of each connection.
        report = self.flood(self.node.rpc_address, "--rate", "500", "--timeout", "60s")
        self.assertEqual((report["calls"], report["succeeded"]), (500, 500))
        self.assertEqual(self.output("count", "k"), "5\n")

    def test_calls_expire_if_the_server_does_not_respond(self):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            report = self.flood(f"127.0.0.1:{listener.getsockname()[1]}", "--rate", "500",
                                "--timeout", "10ms")
        self.assertEqual((report["calls"], report["unsent"]), (500, 500))


class SecuredCluster(DataCtlTest):
    @classmethod
    def setUpClass(cls):
        cls.keys = Keys()
        cls.flags = (*DataCtlTest.flags, *cls.keys.secure_flags)
        super().setUpClass()

    def test_cluster_secret(self):
        result = self.keys.ctl(self.node, *SHORT, *LONG_TIMEOUT, "a")
        self.assertEqual(result.returncode, 0, result)

    def test_a_user_needs_permissions_only_for_the_prefix(self):
        token_file = harness.make_directory("token") / "token"
        token_file.write_text(self.keys.user(self.node, "add", "app", "--read", "app/",
                                             "--write", "app/rw/"), "utf-8")
        user = ("--ca-file", self.keys.ca, "--token-file", token_file)
        harness.wait_for(lambda: self.ctl(*user, "count", "app/")[0] == 0, "the user to exist")
        self.assertEqual(self.ctl(*user, *SHORT, "--prefix", "app/rw/", "a", "e")[0], 0)
        for prefix, message in (("other/", "may not read"), ("app/", "may not write")):
            code, output, error = self.ctl(*user, *SHORT, "--prefix", prefix, "a")
            self.assertEqual((code, output), (2, ""))
            self.assertIn(message, error.splitlines()[-1])


if __name__ == "__main__":
    harness.main()
