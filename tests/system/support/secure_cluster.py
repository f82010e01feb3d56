"""A fixture for tests that share a three-node cluster with TLS and access control."""

import unittest

from support import harness
from support.keys import Keys


class SecureCluster(unittest.TestCase):
    """Each test starts with all nodes running, and with a cluster that tolerates a failure."""

    flags = ()

    @classmethod
    def setUpClass(cls):
        cls.keys = Keys()
        cls.nodes = harness.make_cluster(cls.__name__, 3, "--total-shards", "4",
                                         *cls.keys.secure_flags, *cls.flags)
        cls.addresses = [f"127.0.0.1:{node.rpc_port}" for node in cls.nodes]
        for node in cls.nodes:
            cls.addClassCleanup(node.kill)

    def setUp(self):
        self.start_stopped_nodes()

    def start_stopped_nodes(self):
        started = [node.start(wait=False) for node in self.nodes if node.process is None]
        if not started:
            return
        for node in self.nodes:
            node.wait_ready()
            harness.wait_for(
                lambda node=node: self.keys.ctl(node, "ok-to-stop", node.node_id).returncode == 0,
                f"the cluster to tolerate the failure of {node.node_id}")
