"""Runs programs that were written for etcd on a secured cluster, each with its own keyspace, and
kills each node while it is the leader. Every program thus also loses the gateway that it uses.

After each failure, every program must store a new item and still have all earlier items. The test
runs only in `tests/run long`."""

import contextlib
import hashlib
import json
import os
import pathlib
import shutil
import socket
import struct
import subprocess
import unittest
import unittest.mock

import grpc

from support import clients, etcd, harness, keys
from support.cluster import Cluster
from support.commands import command, report

CONDA_PROGRAMS = ("coredns", "minio", "traefik", "vault", "weed")


def free_address():
    return f"127.0.0.1:{harness.free_port()}"


def http(method, url, body=None, *options):
    """Returns the status, which is 0 after a connection error, and the body of the response."""
    output = command("curl", "-s", "--noproxy", "*", "-m", "30", "-w", "%{http_code}", "-X", method,
                     *(("--data-binary", body) if body else ()), *options, url, check=False).stdout
    return int(output[-3:]), output[:-3]


class Program:
    """A program with its own user and keyspace. A subclass implements these methods:

    start()      Starts the program, and waits until it serves requests.
    add(item)    Makes one attempt to store an item, and returns whether the attempt succeeded.
    has(item)    Returns whether the program serves the item."""

    def __init__(self, case, cluster):
        self.case, self.cluster = case, cluster
        self.name = type(self).__name__.lower()
        self.directory = harness.make_directory(self.name)
        self.processes = {}
        self.urls = [f"https://{address}" for address in cluster.addresses()]
        self.ca = cluster.credentials.ca
        self.cert, self.key = cluster.credentials.issue("client", self.name)
        cluster.json("keyspace", "create", self.name)
        result = cluster.ctl("user", "add", self.name, "--keyspace", self.name, "--certificate")
        assert result.returncode == 0, result
        for node in cluster.nodes:
            clients.retry(lambda: self.client(node).call("Range", key=b"ready"),
                          (*clients.TRANSIENT_CODES, grpc.StatusCode.UNAUTHENTICATED))

    def client(self, node):
        return etcd.Client(self.case, node.endpoint, connect=lambda address: (
            self.cluster.credentials.channel(address, cert_and_key=(self.cert, self.key))))

    def call(self, method, **fields):
        """Calls an etcd method in the program's keyspace."""
        client = self.client(self.cluster.running()[0])
        with client.channel:
            return clients.retry(lambda: client.call(method, **fields))

    def stored_keys(self):
        return {kv.key.decode(errors="replace"): kv
                for kv in self.call("Range", **etcd.ALL_KEYS).kvs}

    def spawn(self, name, *words, **variables):
        with open(self.directory / f"{name}.txt", "wb") as log:
            process = self.processes[name] = subprocess.Popen(
                harness.with_parent_death_signal(*words), cwd=self.directory, stdout=log,
                stderr=log, env={"PATH": os.environ["PATH"], "HOME": self.directory, **variables})
        self.case.addCleanup(process.wait)
        self.case.addCleanup(process.kill)

    def wait_for(self, condition, description):
        def check():
            for name, process in self.processes.items():
                assert process.poll() is None, f"{name} exited; see {self.directory}"
            return condition()
        return harness.wait_for(check, f"{self.name} to {description}", interval_s=0.2)

    def add_and_verify(self, item, earlier_items):
        assert not self.has(item), f"{self.name} serves {item} before it exists"
        self.wait_for(lambda: self.add(item), f"store {item}")
        self.wait_for(lambda: self.has(item), f"serve {item}")
        for each in (*earlier_items, item):
            assert self.has(each), f"{self.name} has lost {each}"
        # Some programs fall back to local storage if they do not find their configuration.
        assert any(item in key for key in self.stored_keys()), f"{self.name} bypasses its keyspace"


class Vault(Program):
    """An active server and a standby, whose items are secrets. The cache is disabled, so that every
    read reaches the keyspace."""

    def start(self):
        self.token = ""
        self.active, self.standby = free_address(), free_address()
        self.start_server("active", self.active)
        status, body = self.request("PUT", "sys/init", secret_shares=1, secret_threshold=1)
        assert status == 200, body
        self.token, (unseal_key,) = json.loads(body)["root_token"], json.loads(body)["keys"]
        self.request("PUT", "sys/unseal", key=unseal_key)
        self.wait_until_active()
        assert self.request("POST", "sys/mounts/secret", type="kv")[0] == 204
        self.lease, = self.leases()

        self.start_server("standby", self.standby)
        http("PUT", f"http://{self.standby}/v1/sys/unseal", json.dumps({"key": unseal_key}))
        self.wait_for(lambda: len(self.leases()) == 2, "queue the standby for the lock")

    def start_server(self, name, address):
        (self.directory / f"{name}.json").write_text(json.dumps({
            "api_addr": f"http://{address}", "disable_mlock": True, "disable_cache": True,
            "listener": {"tcp": {"address": address, "cluster_address": free_address(),
                                 "tls_disable": True}},
            "storage": {"etcd": {
                "address": ",".join(self.urls), "ha_enabled": "true", "tls_ca_file": self.ca,
                "tls_cert_file": self.cert, "tls_key_file": self.key}}}, default=str), "utf-8")
        self.spawn(name, "vault", "server", f"-config={name}.json")
        self.wait_for(lambda: http("GET", f"http://{address}/v1/sys/health")[0], "listen")

    def request(self, method, path, **fields):
        return http(method, f"http://{self.active}/v1/{path}", fields and json.dumps(fields),
                    "-H", f"X-Vault-Token: {self.token}")

    def wait_until_active(self):
        self.wait_for(lambda: self.request("GET", "sys/health")[0] == 200, "become active")

    def leases(self):
        return {kv.lease for kv in self.stored_keys().values() if kv.lease}

    def add(self, item):
        return self.request("PUT", f"secret/{item}", password=item)[0] == 204

    def has(self, item):
        return f'"password":"{item}"' in self.request("GET", f"secret/{item}")[1]

    def expect_lock_renewal(self):
        """Waits until the TTL of the active server's original lease rises."""
        ttls = []

        def is_renewed():
            ttls.append(self.call("LeaseTimeToLive", ID=self.lease).TTL)
            assert ttls[-1] >= 0, "the active server has lost its lock"
            return ttls[-1] > min(ttls)
        self.wait_for(is_renewed, "renew its lock")

    def fail_over(self):
        self.processes.pop("active").kill()
        self.active = self.standby
        self.wait_until_active()


class Traefik(Program):
    """A proxy whose items are routes, which it receives from a watch."""

    def start(self):
        self.address = free_address()
        self.add("ready")
        self.spawn("traefik", "traefik", f"--entrypoints.web.address={self.address}",
                   "--global.checknewversion=false", "--ping.manualrouting",
                   f"--providers.etcd.endpoints={','.join(self.cluster.addresses())}",
                   f"--providers.etcd.tls.ca={self.ca}", f"--providers.etcd.tls.cert={self.cert}",
                   f"--providers.etcd.tls.key={self.key}")
        self.wait_for(lambda: self.has("ready"), "load its routes")

    def add(self, item):
        for field, value in (("service", "ping@internal"), ("rule", f"Path(`/{item}`)")):
            self.call("Put", key=f"traefik/http/routers/{item}/{field}".encode(),
                      value=value.encode())
        return True

    def has(self, item):
        return http("GET", f"http://{self.address}/{item}")[0] == 200


class CoreDNS(Program):
    """A name server whose items are TXT records, which it reads for every query."""

    def start(self):
        self.port = harness.free_port()
        (self.directory / "Corefile").write_text(
            f"test:{self.port} {{\n bind 127.0.0.1\n errors\n etcd {{\n"
            f"  endpoint {' '.join(self.urls)}\n  tls {self.cert} {self.key} {self.ca}\n }}\n}}\n",
            "utf-8")
        self.add("ready")
        self.spawn("coredns", "coredns")
        self.wait_for(lambda: self.has("ready"), "load its zone")

    def add(self, item):
        return self.call("Put", key=f"/skydns/test/{item}".encode(),
                         value=json.dumps({"text": f"text of {item}"}).encode())

    def has(self, item):
        # The header announces one question, whose type is TXT (16) and whose class is IN (1).
        query = struct.pack(f"!6H{len(item) + 1}p6p2H", 1, 0, 1, 0, 0, 0, item.encode(), b"test",
                            16, 1)
        with socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(ConnectionError):
            udp.settimeout(harness.TIMEOUT_S)
            udp.connect(("127.0.0.1", self.port))
            udp.send(query)
            return f"text of {item}".encode() in udp.recv(512)
        return False


class SeaweedFS(Program):
    """A file server whose items are files. The keyspace holds the directories and the metadata."""

    def start(self):
        ports = {f"{role}.port{suffix}": harness.free_port()
                 for role in ("master", "volume", "filer") for suffix in ("", ".grpc")}
        self.url = f"http://127.0.0.1:{ports['filer.port']}/files/"
        self.case.addCleanup(self.remove_sockets, ports.values())
        (self.directory / "filer.toml").write_text(
            f'[etcd]\nenabled = true\nservers = "{",".join(self.cluster.addresses())}"\n'
            f'tls_ca_file = "{self.ca}"\ntls_client_crt_file = "{self.cert}"\n'
            f'tls_client_key_file = "{self.key}"\n', "utf-8")
        self.spawn("weed", "weed", "server", "-dir=.", "-ip=127.0.0.1", "-master.peers=none",
                   "-master.volumeSizeLimitMB=8", "-volume.max=32", "-filer",
                   *(f"-{name}={port}" for name, port in ports.items()))
        self.wait_for(lambda: self.add("ready"), "store a file")

    def remove_sockets(self, ports):
        """Removes the Unix sockets that SeaweedFS creates outside of its directory."""
        for port in ports:
            for path in pathlib.Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                path.unlink()

    def add(self, item):
        return http("PUT", self.url + item, f"contents of {item}")[0] == 201

    def has(self, item):
        return (http("GET", self.url + item) == (200, f"contents of {item}") and
                f'"/files/{item}"' in http("GET", self.url, None, "-HAccept: application/json")[1])


class MinIO(Program):
    """Two object stores whose items are access policies. The first server stores a policy, and the
    second server receives it from a watch."""

    def start(self):
        self.addresses = free_address(), free_address()
        for name, address in zip(("first", "second"), self.addresses):
            self.spawn(name, "minio", "server", "--address", address, name, MINIO_BROWSER="off",
                       MINIO_UPDATE="off", MINIO_ETCD_ENDPOINTS=",".join(self.urls),
                       MINIO_ETCD_CLIENT_CERT=self.cert, MINIO_ETCD_CLIENT_CERT_KEY=self.key,
                       SSL_CERT_FILE=self.ca)
            self.wait_for(lambda: self.request(address, "GET", "info", "readonly")[0] == 200,
                          "load its policies")

    def request(self, address, method, action, name, body=""):
        return http(method, f"http://{address}/minio/admin/v3/{action}-canned-policy?name={name}",
                    body, "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "minioadmin:minioadmin",
                    "-H", f"x-amz-content-sha256: {hashlib.sha256(body.encode()).hexdigest()}")

    def add(self, item):
        return self.request(self.addresses[0], "PUT", "add", item, json.dumps({
            "Version": "2012-10-17", "Statement": [{
                "Effect": "Allow", "Action": "s3:GetObject",
                "Resource": f"arn:aws:s3:::{item}/*"}]}))[0] == 200

    def has(self, item):
        return f":::{item}/*" in self.request(self.addresses[1], "GET", "info", item)[1]


class Proxy(Program):
    """etcd's gRPC proxy, whose items are keys that etcdctl writes and watches through it."""

    def start(self):
        # The proxy rejects a certificate that has a common name, and forwards its clients' tokens.
        command("sh", "-ec", "openssl req -new -key proxy.key -subj /O=proxy | "
                "openssl x509 -req -CA ca.pem -CAkey ca.key -out nameless.pem", cwd=self.ca.parent)
        token = self.cluster.ctl("user", "add", "etcdctl", "--keyspace", self.name).stdout.strip()
        address = free_address()
        self.etcdctl = (etcd.program("3.5", "etcdctl"), "--endpoints", address, "--user",
                        f"etcdctl:{token}")
        for node in self.cluster.nodes:
            client = self.client(node)
            clients.retry(lambda: client.call("Authenticate", name="etcdctl", password=token),
                          (*clients.TRANSIENT_CODES, grpc.StatusCode.INVALID_ARGUMENT))
        self.spawn("proxy", etcd.program("3.5", "etcd"), "grpc-proxy", "start",
                   "--listen-addr", address, "--advertise-client-url", address,
                   "--endpoints", ",".join(self.urls), "--cacert", self.ca,
                   "--cert", self.ca.with_name("nameless.pem"), "--key", self.key)
        self.wait_for(lambda: self.add("ready"), "forward a write")
        self.spawn("watch", *self.etcdctl, "watch", "--prefix", "", "--rev", "1")
        self.wait_for(lambda: self.has("ready"), "forward an event")

    def add(self, item):
        return command(*self.etcdctl, "put", item, "value", check=False).returncode == 0

    def has(self, item):
        return f"PUT\n{item}\nvalue\n" in (self.directory / "watch.txt").read_text("utf-8")


@harness.long_only("etcd-programs")
@unittest.skipUnless(all(map(shutil.which, CONDA_PROGRAMS)),
                     f'requires {", ".join(CONDA_PROGRAMS)}; see "etcd" in tests/README.md')
class Programs(unittest.TestCase):
    def test_programs_survive_the_loss_of_each_leader(self):
        credentials = keys.Keys()
        cert, key = credentials.issue("client", "operator")
        self.enterContext(unittest.mock.patch.dict(
            os.environ, NORIKVCTL_CERT_FILE=str(cert), NORIKVCTL_KEY_FILE=str(key)))
        cluster = Cluster(self, *keys.settings(tls__client_ca_file=credentials.ca), shards=1,
                          credentials=credentials)
        cluster.bootstrap()
        programs = [kind(self, cluster)
                    for kind in (Vault, Traefik, CoreDNS, SeaweedFS, MinIO, Proxy)]
        vault = programs[0]
        # A process is killed when the thread that started it exits, so this thread starts them all.
        for program in programs:
            program.start()
            report(f"started {program.name}")
        items = []

        def add_everywhere(item):
            harness.concurrently(lambda program: program.add_and_verify(item, items), programs)
            items.append(item)
            report(f"all programs serve {item}")

        add_everywhere("before-failures")
        for node in cluster.nodes:
            cluster.wait_ok_to_stop(node)
            cluster.wait_for_success("transfer", 0, node.node_id)
            node.kill()
            add_everywhere(f"without-{node.node_id}")
            vault.expect_lock_renewal()
            cluster.start(node)

        vault.fail_over()
        add_everywhere("after-vault-failover")


if __name__ == "__main__":
    harness.main()
