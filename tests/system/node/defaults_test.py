"""Tests what norikv-server does with few or no settings.

The nodes use the default ports, so this program runs in its own network namespace."""

import socket
import subprocess
import unittest

from support import harness, network

EXIT_CONFIG = 78


class Defaults(unittest.TestCase):
    def setUp(self):
        network.require_private_namespace()
        self.directory = harness.make_directory(self.id().rsplit(".", 1)[-1][:30])

    def node(self, *flags, **options):
        node = harness.Node(self.directory, *flags, **options)
        self.addCleanup(node.kill)
        return node

    def run_without_arguments(self, role, **environment):
        return subprocess.run([harness.program(role)], cwd=self.directory, env=environment,
                              capture_output=True, text=True, check=False,
                              timeout=harness.TIMEOUT_S)

    def test_unconfigured_server_starts_a_development_node_on_loopback(self):
        node = harness.Node(self.directory, environment={"NORIKV_SERVICE_HOST": "10.0.0.1"})
        node.data_dir = self.directory / "norikv-data"
        node.command = lambda: [harness.program("server")]
        node.wrapper = ("env", "-C", str(self.directory))
        self.addCleanup(lambda: node.process and node.stop())
        node.start()
        self.assertEqual(network.listening_hosts(), {"127.0.0.1"})
        subprocess.run([harness.CTL, "put", "key", "value"], check=True, stdout=subprocess.DEVNULL)
        self.assertEqual(node.stop(), 0)
        node.start()
        self.assertEqual(subprocess.check_output([harness.CTL, "get", "key"]).strip(), b"value")
        self.assertIn("starting a development node", node.log_path.read_text("utf-8"))

    def test_any_setting_disables_the_development_node(self):
        for role, environment in (("server", {"NORIKV_LOG_LEVEL": "warn"}), ("gateway", {}),
                                  ("server", {"NORIKV_NODEID": "n1"})):
            with self.subTest(role=role, environment=environment):
                run = self.run_without_arguments(role, **environment)
                self.assertEqual(run.returncode, EXIT_CONFIG)
                self.assertIn("node_id is required", run.stderr)
                self.assertEqual("did you mean NORIKV_NODE_ID?" in run.stderr,
                                 "NORIKV_NODEID" in environment)
                for name in environment:
                    self.assertIn(f"because {name} is set", run.stderr)
                self.assertEqual(list(self.directory.iterdir()), [])

    def test_http_falls_back_to_another_loopback_port(self):
        with socket.create_server(("127.0.0.1", 8080)):
            node = self.node()
            node.address_flags = lambda: ("--rpc-addr", "127.0.0.1:7447")
            node.start()
            self.assertNotEqual(node.http_address(), "127.0.0.1:8080")
            self.assertEqual(network.listening_hosts(), {"127.0.0.1"})

    def test_misspelled_variable_is_logged_once_without_its_value(self):
        node = self.node(environment={"NORIKV_LOG_LEVL": "hunter2"}).start()
        warnings = [line for line in node.log() if "environment variable" in line["message"]]
        self.assertEqual([(line["level"], line["fields"]["reason"]) for line in warnings], [
            ("WARN", "NORIKV_LOG_LEVL is not a setting; did you mean NORIKV_LOG_LEVEL?")])
        self.assertNotIn("hunter2", node.log_path.read_text("utf-8"))


if __name__ == "__main__":
    network.main()
