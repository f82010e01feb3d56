"""Tests that the commands that norikvctl prints act on their own cluster, or fail."""

import os
import re
import shutil
import subprocess

from support import harness, keys, norikvctl
from support.cluster import Cluster


def paste(command, **variables):
    """Runs a printed command in a shell."""
    return subprocess.run(
        ["sh", "-c", command], stdin=subprocess.DEVNULL, capture_output=True, text=True,
        check=False, timeout=4 * harness.TIMEOUT_S,
        env={**os.environ, "PATH": f"{harness.CTL.parent}:{os.environ['PATH']}", **variables})


def wait_for_command(run, pattern):
    """Calls `run` until it prints a command that matches `pattern`, and returns that command."""
    return harness.wait_for(lambda: re.search(rf"(?m)norikvctl {pattern}.*$", run().stdout),
                            f"the command {pattern}")[0]


class PrintedCommands(norikvctl.CliTest):
    def test_a_remedy_fails_in_another_cluster(self):
        ours, other = (Cluster(self, shards=2) for _ in range(2))
        for cluster in (ours, other):
            cluster.bootstrap()[2].kill()
        command, _ = (wait_for_command(lambda: cluster.ctl("status"), "remove n2")
                      for cluster in (ours, other))
        our_address, other_address = ours.nodes[0].endpoint, other.nodes[0].endpoint

        # The first command stands for a forwarded port that has been reused. The second one is
        # what the console shows.
        remedy, = (" ".join(remedy["command"])
                   for problem in ours.json("status", code=1)["problems"]
                   for remedy in problem["remedies"] if "remove" in remedy["command"])
        other_id = other.json("status", code=1)["cluster"]
        for text in (command.replace(our_address, other_address), remedy):
            result = paste(text, NORIKV_ADDR=other_address)
            self.assertEqual(result.returncode, 2, result)
            self.assertIn(f"this address belongs to cluster {other_id}", result.stderr)

        harness.wait_for(lambda: paste(command, NORIKV_ADDR=other_address).returncode == 0,
                         "the removal")
        self.assertNotIn("n2", ours.ctl("nodes").stdout)
        self.assertIn("n2", other.ctl("nodes").stdout)

    def test_commands_carry_the_credentials(self):
        credentials = keys.Keys()
        directory = harness.make_directory("printed-credentials")
        token = shutil.copy(credentials.root_file, directory / "it's a $(token)")
        cluster = Cluster(self, *keys.settings(backup__target=directory), shards=2,
                          credentials=credentials)
        survivor, *lost = cluster.bootstrap()

        def ctl(*words):
            return harness.ctl(survivor.endpoint, "--token-file", token, *words,
                               NORIKVCTL_CA_FILE=str(credentials.ca))

        def expect_success(command):
            result = paste(command)
            self.assertEqual(result.returncode, 0, result)
            return result

        expect_success(wait_for_command(lambda: ctl("backup", "create", "--no-wait"), "operations"))
        for node in lost:
            node.kill()
        preview = wait_for_command(lambda: ctl("status"), "recover --lost n1,n2")
        result = expect_success(wait_for_command(lambda: paste(preview), "recover .* --confirm"))
        self.assertIn("The recovery is complete", result.stdout)
        release = re.search(r"(?m)norikvctl cluster-version release.*$", result.stdout)[0]
        expect_success(f"{release} --yes")


class ClusterOption(norikvctl.DataCtlTest):
    def test_every_kind_of_request_is_checked(self):
        norikvctl.wait_until_healthy(self.node.rpc_address)
        own = norikvctl.ctl_json(self.node.rpc_address, "status")["cluster"]
        self.assertIn(f"\ncluster {own}\n", self.output("status"))
        self.output("put", "key", "kept", "--cluster", own)
        for words in (("put", "key", "changed"), ("delete", "key"), ("delete", "--all", "--yes"),
                      ("import",), ("scan",), ("watch", "key"), ("status",),
                      ("lock", "key", "--", "true"), ("bench", "put"), ("placement", "pause")):
            with self.subTest(words):
                code, _, error = self.ctl("--cluster", "0123456789abcdef", *words,
                                          stdin=b'{"key": "key", "value": "changed"}\n')
                self.assertNotEqual(code, 0)
                self.assertIn("another cluster", error)
        for invalid in ("", own[:8], f"{own}\n"):
            for words in (("delete", "key"), ("bench", "put")):
                code, _, error = self.ctl(*words, "--cluster", invalid)
                self.assertEqual(code, 2)
                self.assertIn("16 hexadecimal digits", error)
        self.assertEqual(self.output("scan", "--cluster", own), "key\tkept\n")


if __name__ == "__main__":
    harness.main()
