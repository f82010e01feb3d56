"""Generates credentials with deploy/make-secrets and provides settings and clients for them."""

import hmac
import itertools
import re
import ssl
import subprocess
import time

import grpc

from support import clients, harness

_numbers = itertools.count()


def settings(**values):
    """Converts keyword arguments to --set flags, replacing "__" in each name with a dot."""
    return tuple(word for name, value in values.items()
                 for word in ("--set", f"{name.replace('__', '.')}={value}"))


def bearer(token):
    return {} if token is None else {"authorization": f"Bearer {token}"}


def rejections(node, check, role="gateway", token=None):
    page = node.http(role, "GET", "/metrics", headers=bearer(token)).body.decode()
    return sum(int(value)
               for labels, value in re.findall(r"norikv_rejected_total{(.*)} (\d+)", page)
               if f'"{check}"' in labels and f'"{role}"' in labels)


def audit(node):
    return [{"message": line["message"], **line["fields"]} for line in node.log()
            if line["target"] == "audit"]


def bus_port(node, role):
    """Returns the TCP port on which the role's process accepts connections from other nodes."""
    lines = subprocess.check_output(["ss", "-ltnpH"], text=True).splitlines()
    ports = {line.split()[3].rsplit(":", 1)[1] for line in lines
             if f"pid={node.pid(role)}," in line}
    port, = ports - {node.http_address(role).rsplit(":", 1)[1]}
    return int(port)


def status_of(call, *arguments, **options):
    """Makes the call and returns the name of its gRPC status code."""
    try:
        call(*arguments, **options)
        return "OK"
    except grpc.RpcError as error:
        return error.code().name


class Keys:
    def __init__(self, directory=None, names=("127.0.0.1", "norikv")):
        self.directory = directory or harness.make_directory(f"keys{next(_numbers)}")
        self.names = names
        if directory is None:
            subprocess.run([harness.SOURCE / "deploy/make-secrets", self.directory, *names],
                           stdout=subprocess.DEVNULL, check=True)
        self.ca = self.directory / "ca.pem"
        self.secret_file = self.directory / "cluster.secret"
        self.root_file = self.directory / "admin.token"
        self.root = self.root_file.read_text("utf-8").strip()
        self.metrics_token_file = self.directory / "metrics.token"
        self.secret = settings(cluster__secret_file=self.secret_file)
        self.tls = settings(tls__cert_file=self.directory / "server.pem",
                            tls__key_file=self.directory / "server.key")
        self.secure_flags = (*self.secret, *self.tls,
                             *settings(auth__required="true",
                                       auth__admin_token_file=self.root_file))

    def backup_key(self, key):
        """Writes a key of 64 hexadecimal digits to a file, and returns the flags that use it."""
        path = self.directory / "backup.key"
        path.touch(0o600)
        path.write_text(f"{key}\n", "ascii")
        return settings(backup__key_file=path)

    def proof(self, age_s=0):
        """Returns the token with which norikvctl proves that it has the cluster secret."""
        secret = bytes.fromhex(self.secret_file.read_text("utf-8"))
        key = hmac.digest(hmac.digest(bytes(32), secret, "sha256"), b"norikv proof 1\1", "sha256")
        text = f"nk-proof.{int((time.time() - age_s) * 1000)}."
        return text + hmac.digest(key, text.encode(), "sha256").hex()

    def issue(self, *words):
        """Runs deploy/make-certs. For a client, returns the paths of its certificate and key."""
        subprocess.run([harness.SOURCE / "deploy/make-certs", self.directory, *words], check=True)
        return self.directory / f"{words[-1]}.pem", self.directory / f"{words[-1]}.key"

    def reissue(self, user, name, end, address=None):
        """Creates NAME.pem, a certificate for the existing key of `user` that expires at the Unix
        time `end`, and is also valid for an IP `address`. Returns the paths of the certificate and
        the key."""
        extension = f"-addext subjectAltName=IP:{address}" if address else ""
        (self.directory / "index").write_bytes(b"")
        (self.directory / "ca.cnf").write_text(
            "[ca]\ndefault_ca=c\n[c]\ndatabase=index\nnew_certs_dir=.\ndefault_md=sha256\n"
            "copy_extensions=copy\nrand_serial=yes\npolicy=p\n[p]\ncommonName=supplied\n", "utf-8")
        subprocess.run(
            f"openssl req -new -key {user}.key -subj /CN={user} {extension} -out {user}.csr && "
            f"openssl ca -batch -config ca.cnf -cert ca.pem -keyfile ca.key -in {user}.csr -notext "
            f"-out {name}.pem -startdate 200101000000Z "
            f"-enddate {time.strftime('%y%m%d%H%M%SZ', time.gmtime(end))}",
            shell=True, cwd=self.directory, capture_output=True, check=True)
        return self.directory / f"{name}.pem", self.directory / f"{user}.key"

    def channel(self, address, token=None, cert_and_key=(), options=()):
        credentials = grpc.ssl_channel_credentials(
            self.ca.read_bytes(), *(file.read_bytes() for file in reversed(cert_and_key)))
        if token is not None:
            credentials = grpc.composite_channel_credentials(
                credentials, grpc.access_token_call_credentials(token))
        return grpc.secure_channel(address, credentials,
                                   options=(*clients.CHANNEL_OPTIONS, *options))

    def root_channel(self, address):
        return self.channel(address, self.root)

    def context(self, cert_and_key=()):
        context = ssl.create_default_context(cafile=self.ca)
        if cert_and_key:
            context.load_cert_chain(*cert_and_key)
        return context

    def ctl(self, node, *words, use_secret=True):
        """Runs norikvctl, authenticating with the cluster secret if `use_secret` is set."""
        return node.ctl(*words,
                        *(("--ca-file", self.ca) if node.run_file("gateway").get("tls") else ()),
                        *(("--secret-file", self.secret_file) if use_secret else ()))

    def tenant(self, node, name, *flags):
        """Creates a keyspace with the flags, and returns the token of a user of the same name."""
        result = self.ctl(node, "keyspace", "create", name, *flags)
        assert result.returncode == 0, result
        return self.user(node, "add", name, "--keyspace", name)

    def user(self, node, *words):
        """Runs `norikvctl user`, checks that it succeeds, and returns its output."""
        result = self.ctl(node, "user", *words)
        assert result.returncode == 0, result
        return result.stdout.strip()
