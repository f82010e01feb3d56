"""Builds the Node.js example, and runs it against a secured cluster before and after
its first gateway is killed."""

import shutil
import subprocess
import unittest

from support import harness, manifests
from support.cluster import Cluster
from support.keys import Keys

CLIENTS = harness.SOURCE / "proto/clients"


@harness.long_only("client-examples")
class Examples(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.keys = Keys()
        cls.cluster = Cluster(cls, shards=4, credentials=cls.keys)
        cls.nodes = cls.cluster.nodes
        cls.addresses = [node.endpoint for node in cls.nodes]

    def setUp(self):
        self.cluster.restore_redundancy()

    def check_example(self, key, *command):
        def run():
            return subprocess.check_output(
                [*command, ",".join(self.addresses), self.keys.ca, self.keys.root_file],
                text=True, timeout=harness.TIMEOUT_S)
        self.assertEqual(run(), f"counter: 1\nevent: PUT {key} 1\n")
        self.nodes[0].kill()
        self.assertEqual(run(), f"counter: 2\nevent: PUT {key} 2\n")

    def test_node(self):
        if not shutil.which("npm"):
            self.skipTest("npm is missing; run deploy/install-deps test-all")
        proto = harness.make_directory("node")
        (proto / "norikv").symlink_to(harness.SOURCE / "proto/norikv")
        directory = shutil.copytree(CLIENTS / "node", proto / "clients/node",
                                    ignore=shutil.ignore_patterns("node_modules"))
        (directory / "node_modules").symlink_to(manifests.npm_packages(directory))
        subprocess.run(["npm", "run", "--silent", "build"], cwd=directory, check=True)
        self.check_example("visits/node", "node", directory / "example.js")


if __name__ == "__main__":
    harness.main()
