"""Creates certificate authorities and their certificates with openssl."""

import itertools
import pathlib
import subprocess

from support import harness

# The names that kubeadm uses in every control plane.
KUBEADM_AUTHORITY = "etcd-ca"
KUBEADM_CLIENT = "kube-apiserver-etcd-client"

Pair = tuple[pathlib.Path, pathlib.Path]

_numbers = itertools.count()


def _create(subject: str, *options: str | pathlib.Path) -> Pair:
    directory = harness.make_directory(f"certificate{next(_numbers)}")
    pair = directory / "cert.pem", directory / "key.pem"
    subprocess.run(["openssl", "req", "-config", "/dev/null", "-x509", "-newkey", "ec", "-pkeyopt",
                    "ec_paramgen_curve:P-256", "-nodes", "-days", "100", "-subj", subject,
                    "-out", pair[0], "-keyout", pair[1], *options], check=True, capture_output=True)
    return pair


class Authority:
    """A root, or an intermediate of `parent`. `pem` is the path of its certificate."""

    def __init__(self, name: str = KUBEADM_AUTHORITY, parent: "Authority | None" = None) -> None:
        self.pem, self.key = _create(f"/CN={name}", "-addext", "basicConstraints=critical,CA:true",
                                     *(("-CA", parent.pem, "-CAkey", parent.key) if parent else ()))
        self._chain = self.pem.read_bytes() + parent._chain if parent else b""

    def issue(self, *names: str) -> Pair:
        """Returns the files of a client with these common names, including its intermediates."""
        subject = "".join(f"/CN={name}" for name in names)
        pair = _create(subject, "-CA", self.pem, "-CAkey", self.key,
                       "-addext", "extendedKeyUsage=clientAuth")
        pair[0].write_bytes(pair[0].read_bytes() + self._chain)
        return pair


def write_bundle(path: pathlib.Path, *authorities: Authority) -> pathlib.Path:
    """Replaces a file atomically with the certificates of `authorities`, and returns its path."""
    staging = path.with_suffix(".new")
    staging.write_bytes(b"".join(authority.pem.read_bytes() for authority in authorities))
    return staging.replace(path)
