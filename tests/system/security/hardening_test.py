"""Tests the defenses against web pages, weak TLS cipher suites, readable secret files and oversized
bus handshakes."""

import socket
import ssl
import struct
import subprocess
import unittest

from support import harness
from support.keys import Keys, audit, bearer, bus_port, settings

MODE_WARNING = "path is accessible to all users; restrict it with chmod o-rwx"
CURVE_GREETING = b"\xff" + bytes(8) + b"\x7f\3\0CURVE" + bytes(47)


def make_node(test, *flags):
    node = harness.Node(harness.make_directory(test.id()[-20:]), "--total-shards", "1", *flags)
    test.addCleanup(node.kill)
    return node


def status_for_host(node, host, role="gateway", path="/health", token=None):
    return node.http(role, "GET", path, headers={"Host": host, **bearer(token)}).status


class Browsers(harness.NodeTest):
    flags = ("--total-shards", "1", *settings(advertise_rpc_addr="db.example:7447"))

    def test_every_role_rejects_an_unknown_host(self):
        for role in harness.ROLES:
            for host in ("page.example", "page.example:8080", "localhost.page.example",
                         "127.0.0.1.page.example", "notlocalhost", "db.example.com", "a" * 300):
                self.assertEqual(status_for_host(self.node, host, role, "/settings"), 403,
                                 (role, host))
            for host in ("localhost", "LocalHost:1", "app.localhost", "127.0.0.1:1", "10.0.0.1",
                         "[::1]:8080", "db.example:80"):
                self.assertEqual(status_for_host(self.node, host, role, "/settings"), 200,
                                 (role, host))
        self.assertIn("unknown Host", [event.get("reason") for event in audit(self.node)])

    def test_a_write_for_an_unknown_host_has_no_effect(self):
        response = self.node.http("gateway", "PUT", "/kv/a", b"v", {"Host": "page.example"})
        self.assertEqual(response.status, 403)
        self.assertEqual(self.node.http("gateway", "GET", "/kv/a").status, 404)

    def test_responses_cannot_be_sniffed_or_framed(self):
        self.assertEqual(self.node.http("gateway", "PUT", "/kv/script", b"alert(1)").status, 200)
        for role, path in (("gateway", "/"), ("gateway", "/kv/script"), ("gateway", "/unknown"),
                           ("shardhost", "/settings")):
            self.assertEqual(self.node.http(role, "GET", path).getheader("X-Content-Type-Options"),
                             "nosniff", path)
        self.assertIn("frame-ancestors 'none'",
                      self.node.http("gateway", "GET", "/").getheader("Content-Security-Policy"))


class SecuredNode(unittest.TestCase):
    def setUp(self):
        self.keys = Keys()

    def test_any_host_is_accepted_if_every_request_needs_credentials(self):
        keys = self.keys
        node = make_node(self, *keys.secret, *settings(
            auth__required="true", auth__admin_token_file=keys.root_file,
            auth__metrics_token_file=keys.metrics_token_file)).start()
        self.assertEqual(status_for_host(node, "proxy.example", path="/", token=keys.root), 200)

    def test_http_port_accepts_only_aead_ciphers_with_forward_secrecy(self):
        # Static RSA key exchange is possible only with an RSA certificate.
        subprocess.run("openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=norikv "
                       "-keyout server.key -out server.pem".split(), cwd=self.keys.directory,
                       capture_output=True, check=True)
        node = make_node(self, *self.keys.secure_flags).start()

        def accepts(ciphers):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            context.set_ciphers(ciphers)
            try:
                return node.http("gateway", "GET", "/healthz", headers={"Host": "db.example"},
                                 tls=context).status == 200
            except (ssl.SSLError, ConnectionError):
                return False
        expected = {"ECDHE-RSA-AES128-GCM-SHA256": True, "ECDHE-RSA-AES256-GCM-SHA384": True,
                    "ECDHE-RSA-CHACHA20-POLY1305": True, "kRSA": False,
                    "ALL:!AESGCM:!AESCCM:!CHACHA20": False}
        self.assertEqual({ciphers: accepts(ciphers) for ciphers in expected}, expected)

    def test_paths_that_all_users_can_access_are_reported(self):
        keys = self.keys
        node = make_node(self, *keys.secure_flags,
                         *settings(auth__metrics_token_file=keys.metrics_token_file))
        node.data_dir.mkdir()
        node.data_dir.chmod(0o777)
        # The node does not change the mode of a directory that has other uses.
        (node.data_dir / "notes.txt").touch()
        keys.root_file.chmod(0o644)
        (keys.directory / "server.key").chmod(0o604)
        keys.metrics_token_file.chmod(0o600)
        # Kubernetes mounts a secret as a symbolic link to a file that the group can read.
        target = keys.secret_file.rename(keys.directory / "mounted")
        target.chmod(0o440)
        keys.secret_file.symlink_to(target)
        node.start()
        warnings = node.log_fields(MODE_WARNING)
        self.assertEqual([(each["setting"], each["mode"]) for each in warnings],
                         [("data_dir", "0777"), ("tls.key_file", "0604"),
                          ("auth.admin_token_file", "0644")])

    def test_bus_does_not_buffer_a_large_handshake(self):
        node = make_node(self, *self.keys.secret).start()
        size = 8 << 20
        with socket.create_connection(("127.0.0.1", bus_port(node, "shardhost")),
                                      harness.TIMEOUT_S) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
            # The flags 6 announce a command with a 64-bit size. The last byte is never sent.
            with self.assertRaises(ConnectionError):
                sock.sendall(CURVE_GREETING + struct.pack(">BQ", 6, size) + bytes(size - 1))
        self.assertEqual(node.log_fields(MODE_WARNING), [])


if __name__ == "__main__":
    harness.main()
