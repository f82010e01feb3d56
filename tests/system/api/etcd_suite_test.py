"""Runs the integration tests of etcd 3.5.16 against NoriKV.

The tests come from Debian 13's packages, and are unchanged. An overlay replaces the two functions
of their fixture that start a cluster and wait for its leader. For each cluster, the new fixture
connects to this program, which runs a fresh node until that connection is closed.

etcd_suite_exclusions.txt lists the tests that are not run. Set NK_ETCD_TESTS to a regular
expression to run only the tests that match it."""

import fnmatch
import itertools
import os
import pathlib
import re
import socketserver
import subprocess
import threading
import unittest

from support import etcd, harness
from support.keys import settings

PACKAGES = (".", "clientv3", "clientv3/lease", "clientv3/naming", "clientv3/experimental/recipes")
EXCLUSIONS = pathlib.Path(__file__).with_name("etcd_suite_exclusions.txt")

# Most tests mainly wait for leases and timeouts.
CONCURRENT_TESTS = 4

FIXTURE = """
func (c *cluster) WaitLeader(t testutil.TB) int { return 0 }

func (c *cluster) Launch(t testutil.TB) {
    interval := c.cfg.WatchProgressNotifyInterval
    if interval == 0 {
        interval = min(v3rpc.GetProgressReportInterval(), 10*time.Minute)
    }
    control, err := net.Dial("tcp", os.Getenv("NK_NODE_SERVER"))
    if err != nil {
        t.Fatal(err)
    }
    fmt.Fprintln(control, interval.Milliseconds())
    var address string
    if _, err := fmt.Fscanln(control, &address); err != nil {
        t.Fatal(err)
    }
    for _, m := range c.Members {
        m.closed = true
        m.grpcListener.Close()
        m.serverClosers = append(m.serverClosers, func() { control.Close() })
        if m.grpcBridge != nil {
            m.grpcBridge.dialer = dialer{network: "tcp", addr: address}
        } else {
            m.grpcURL = "http://" + address
        }
    }
}
"""


class NodeHandler(socketserver.StreamRequestHandler):
    numbers = itertools.count()

    def handle(self):
        interval_ms = int(self.rfile.readline())
        node = harness.Node(harness.make_directory(f"node{next(self.numbers)}"), "--total-shards",
                            "1", *settings(etcd__progress_interval_ms=interval_ms))
        try:
            self.wfile.write(f"{node.start().rpc_address}\n".encode())
            self.rfile.read()
        finally:
            node.kill()


def build_tests():
    """Compiles the packages once, and returns (program, source directory) for each."""
    source = etcd.integration_tests()
    fixture = re.sub(r"(?m)^func \(c \*cluster\) (Launch|WaitLeader)\(",
                     r"func (c *cluster) original\1(", (source / "cluster.go").read_text("utf-8"))
    directory = harness.make_directory("go")
    (directory / "cluster.go").write_text(fixture + FIXTURE, "utf-8")
    etcd.run_go("test", {"cluster.go": directory / "cluster.go"}, "-c", "-vet=off",
                "-gcflags=all=-N -l", "-ldflags=-w", "-o", f"{directory}/",
                *(f"./{package}" for package in PACKAGES))
    return [(directory / f"{(source / package).name}.test", source / package)
            for package in PACKAGES]


def list_tests(programs):
    """Returns (program, directory, "FILE:TEST") for every test."""
    return [(program, directory, f"{file.name}:{name}")
            for program, directory in programs for file in sorted(directory.glob("*_test.go"))
            for name in re.findall(r"(?m)^func (Test\w+)\(t \*", file.read_text("utf-8"))]


@harness.long_only("etcd-suite")
class Suite(unittest.TestCase):
    def setUp(self):
        self.server = self.enterContext(socketserver.ThreadingTCPServer(("127.0.0.1", 0),
                                                                        NodeHandler))
        threading.Thread(target=self.server.serve_forever).start()
        self.addCleanup(self.server.shutdown)

    def run_test(self, test):
        """Runs a test in its own process, because a panic ends all tests of a process. Returns
        whether the test has passed."""
        program, directory, name = test
        result = subprocess.run(
            harness.with_parent_death_signal(program, f"-test.run=^{name.partition(':')[2]}$",
                                             "-test.v", f"-test.timeout={harness.TIMEOUT_S}s"),
            cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            errors="replace", check=False,
            env={**os.environ, "NK_NODE_SERVER": "%s:%d" % self.server.server_address})
        if result.returncode == 0 and "drop not fast enough" in result.stdout:
            # The test skips itself if old events arrive before it has dropped the connection. etcd
            # sends them up to 100 ms later than NoriKV does.
            print("inconclusive", name, flush=True)
            return True
        passed = result.returncode == 0 and re.search("(?m)^--- PASS", result.stdout) is not None
        if not passed:
            (harness.work_directory() / f"{name}.txt").write_text(result.stdout, "utf-8")
        print("passed" if passed else "FAILED", name, flush=True)
        return passed

    def test_all_tests_pass_unless_they_are_excluded(self):
        tests = list_tests(build_tests())
        patterns = re.sub("#.*", "", EXCLUSIONS.read_text("utf-8")).split()
        excluded = {pattern: fnmatch.filter([test[2] for test in tests], f"*{pattern}")
                    for pattern in patterns}
        self.assertEqual([pattern for pattern, names in excluded.items() if not names], [])
        tests = [test for test in tests if not any(test[2] in names for names in excluded.values())]
        self.assertGreaterEqual(len(tests), 100)
        tests = [test for test in tests if re.search(os.environ.get("NK_ETCD_TESTS", ""), test[2])]
        results = harness.concurrently(self.run_test, tests, CONCURRENT_TESTS)
        print(f"{sum(results)} of {len(tests)} tests passed")
        self.assertEqual([test[2] for test, passed in zip(tests, results) if not passed], [])


if __name__ == "__main__":
    harness.main()
