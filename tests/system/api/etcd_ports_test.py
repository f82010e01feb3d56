"""Tests that both ports serve the etcd API in both protocols, and which addresses the member list
contains. access_matrix_test.py checks that the ports serve nothing else in the other protocol."""

import contextlib
import http.client
import json
import re
import shutil
import socket
import ssl
import subprocess
import time
import unittest

import grpc

from support import clients, etcd, harness
from support import http2 as h2
from support.keys import audit, settings
from support.users import UsersTest

# The header of the SETTINGS frame with which an HTTP/2 server starts.
SERVER_SETTINGS = re.compile(rb"^\x00\x00.\x04\x00{5}", re.DOTALL)


def ports_of(node):
    return node.rpc_address, node.http_address()


def connect(address):
    return socket.create_connection(address.split(":"), harness.TIMEOUT_S)


class Plaintext(UsersTest):
    def grpc_urls(self, address, authority):
        client = etcd.Client(self, address, connect=lambda target: grpc.insecure_channel(
            target, (("grpc.default_authority", authority),)))
        return client.call("MemberList").members[0].clientURLs

    def member_urls(self, address, authority):
        """Returns the URL that gRPC lists and the URL that JSON lists."""
        _, body = etcd.JsonClient(self, address, {"Host": authority}).call(
            "/v3/cluster/member/list")
        return [*self.grpc_urls(address, authority), *body["members"][0]["clientURLs"]]

    def test_the_protocol_is_detected_if_it_arrives_byte_by_byte(self):
        node = self.start(*settings(server__gateway_workers=2))
        post = b"POST /v3/cluster/member/list HTTP/1.0\r\n\r\n"
        for address in ports_of(node):
            for data, reply in ((h2.PREFACE + h2.set_window(1), SERVER_SETTINGS),
                                (post, rb"HTTP/1.1 200")):
                with connect(address) as connection:
                    for byte in data[:5]:
                        connection.sendall(bytes([byte]))
                        h2.wait_until_read(address)
                    connection.sendall(data[5:])
                    self.assertRegex(connection.recv(1000), reply)
        self.assertEqual(node.stop(), 0)

    def test_members_have_the_port_that_the_client_uses(self):
        node = self.start()
        for address in ports_of(node):
            self.assertEqual(self.member_urls(address, "localhost:1"), ["http://localhost:1"] * 2)
            self.assertEqual(self.member_urls(address, "localhost"),
                             [f"http://localhost:{address.split(':')[1]}", "http://localhost:80"])
        self.assertEqual(self.grpc_urls(node.rpc_address, "etcd"), [f"http://{node.rpc_address}"])
        node = self.start(*settings(advertise_rpc_addr="rpc:1", advertise_http_addr="web:2"),
                          name="advertised")
        self.assertEqual([self.member_urls(address, "web:3") for address in ports_of(node)],
                         [["http://rpc:1"] * 2, ["http://web:2"] * 2])

    def test_an_empty_keyspace_has_a_size(self):
        self.assertEqual(etcd.Client(self, self.start().rpc_address).call("Status").dbSize, 1)

    def test_a_loopback_grpc_port_validates_the_host(self):
        page = etcd.JsonClient(self, self.start().rpc_address, {"Host": "attacker.example"})
        self.assertEqual(page.call("/v3/kv/range", {"key": "aw=="})[0], 403)


class Tls(UsersTest, clients.Assertions):
    def setUp(self):
        super().setUp()
        self.node = self.start(*self.keys.secret, *self.keys.tls,
                               *settings(tls__client_ca_file=self.keys.ca))
        self.certificate = self.keys.issue("client", "app")
        harness.wait_for(lambda: self.post(self.node.rpc_address, self.certificate) == 200,
                         "the user list")

    def post(self, address, certificate):
        with contextlib.closing(http.client.HTTPSConnection(
                address, timeout=harness.TIMEOUT_S,
                context=self.keys.context(certificate))) as connection:
            connection.request("POST", "/v3/kv/range", '{"key":"aw=="}')
            return connection.getresponse().status

    def handshake(self, address, certificate, *protocols):
        context = self.keys.context(certificate)
        if protocols:
            context.set_alpn_protocols(protocols)
        return self.enterContext(context.wrap_socket(connect(address), server_hostname="127.0.0.1"))

    def test_a_client_that_offers_both_protocols_gets_that_of_the_port(self):
        for address, own in zip(ports_of(self.node), ("h2", "http/1.1")):
            for offered, selected in ((("h2",), "h2"), (("http/1.1",), "http/1.1"),
                                      (("h2", "http/1.1"), own), (("http/1.1", "h2"), own)):
                connection = self.handshake(address, self.certificate, *offered)
                self.assertEqual(connection.selected_alpn_protocol(), selected)

    def test_http_requests_over_http2_are_sent_back_to_http1(self):
        def curl(route, *options):
            certificate, key = self.certificate
            return subprocess.run(
                ["curl", "--silent", "--http2", "--cacert", self.keys.ca, "--cert", certificate,
                 "--key", key, *options, f"https://{self.node.rpc_address}{route}"],
                capture_output=True, check=True, text=True, timeout=harness.TIMEOUT_S).stdout
        self.assertIn("etcdserver", curl("/version"))
        self.assertIn("revision", curl("/v3/kv/put", "--data", '{"key":"aw=="}'))

    def test_grpc_on_the_http_port_requires_a_certificate_even_without_alpn(self):
        def reply_to_preface(certificate, *protocols):
            with contextlib.suppress(ConnectionError, ssl.SSLError):
                connection = self.handshake(self.node.http_address(), certificate, *protocols)
                connection.sendall(h2.PREFACE + h2.set_window(1))
                return connection.recv(1000)
            return b""
        for protocols in ((), ("h2",), ("http/1.1",)):
            self.assertRegex(reply_to_preface(self.certificate, *protocols), SERVER_SETTINGS)
            self.assertEqual(reply_to_preface((), *protocols), b"")
        with self.assertRaises(OSError):
            self.post(self.node.rpc_address, ())

    def test_an_expired_certificate_closes_the_connections_of_watches(self):
        brief = self.keys.reissue("app", "brief", int(time.time()) + 8)
        streams, responses = [], []
        for address in ports_of(self.node):
            client = etcd.Client(self, address,
                                 connect=lambda target: self.keys.channel(target, None, brief))
            streams.append(client.open("Watch"))
            streams[-1].send(create_request={"key": b"k"})
            self.assertTrue(streams[-1].receive().created)
            connection = self.enterContext(contextlib.closing(http.client.HTTPSConnection(
                address, timeout=harness.TIMEOUT_S, context=self.keys.context(brief))))
            connection.request("POST", "/v3/watch", '{"create_request":{"key":"aw=="}}')
            responses.append(connection.getresponse())
            self.assertTrue(json.loads(responses[-1].readline())["result"]["created"])
        for stream, response in zip(streams, responses):
            with self.assertRaises(grpc.RpcError) as raised:
                stream.receive()
            self.assertEqual(raised.exception.code(), grpc.StatusCode.UNAVAILABLE)
            self.assertRaises((http.client.IncompleteRead, OSError), response.read)
        harness.wait_for(lambda: any(line.get("reason") == "the client certificate has expired"
                                     for line in audit(self.node)), "the audit event")

    @harness.long_only("etcd-kubeadm")
    @unittest.skipUnless(shutil.which("kubeadm"),
                         'requires kubeadm; see "Kubernetes" in tests/README.md')
    def test_kubeadm_accepts_either_port_as_its_external_etcd(self):
        directory = harness.make_directory("kubeadm")
        version = subprocess.check_output(["kubeadm", "version", "-o", "short"], text=True).strip()

        def find_etcd_problems(*addresses):
            """Other checks depend on the machine, so all errors are reported as warnings."""
            documents = (
                {"kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
                 "nodeRegistration": {"name": "node", "criSocket": f"unix://{directory}/none"}},
                {"kind": "ClusterConfiguration", "kubernetesVersion": version,
                 "etcd": {"external": {
                     "endpoints": [f"https://{address}" for address in addresses],
                     "caFile": str(self.keys.ca), "certFile": str(self.certificate[0]),
                     "keyFile": str(self.certificate[1])}}})
            (directory / "config.yaml").write_text("\n---\n".join(
                json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", **each}) for each in documents))
            result = subprocess.run(
                ["env", f"KUBEADM_INIT_DRYRUN_DIR={directory}", "kubeadm", "init", "phase",
                 "preflight", "--config", directory / "config.yaml", "--dry-run",
                 "--ignore-preflight-errors=all"], text=True, capture_output=True, check=False)
            self.assertEqual(result.returncode, 0, result)
            return re.findall(r"(?i)\[(?:warning|error) (\S*etcd[^]]*)\]",
                              result.stdout + result.stderr)
        self.assertEqual(find_etcd_problems(*ports_of(self.node)), [])
        self.assertEqual(find_etcd_problems(self.node.http_address("shardhost")),
                         ["ExternalEtcdVersion"])


if __name__ == "__main__":
    harness.main()
