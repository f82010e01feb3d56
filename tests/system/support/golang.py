"""Runs Go with Debian's libraries, which are installed as a GOPATH tree instead of as modules."""

import os
import pathlib
import shutil
import subprocess

from support import harness

CLIENT = harness.SOURCE / "proto/clients/go"
MODULE = "github.com/norikv/norikv/proto/clients/go"
LIBRARIES = pathlib.Path("/usr/share/gocode")


def run(*words, cwd, **variables):
    """Runs a command without access to the network, and returns its output."""
    assert shutil.which("go") and (LIBRARIES / "src/google.golang.org/grpc").is_dir(), \
        "Go or its gRPC library is missing; run deploy/install-deps test-all"
    environment = {**os.environ, "GOPROXY": "off", "GOFLAGS": "", "GOWORK": "off", "PWD": str(cwd),
                   **variables}
    result = subprocess.run(words, cwd=cwd, env=environment, text=True, stdout=subprocess.PIPE,
                            stderr=subprocess.STDOUT, timeout=5 * harness.TIMEOUT_S, check=False)
    assert result.returncode == 0, f"{words} failed:\n{result.stdout}"
    return result.stdout


class Workspace:
    """A GOPATH with a copy of the client."""

    def __init__(self, directory, client=CLIENT):
        self.root = directory / "gopath"
        shutil.rmtree(self.root, ignore_errors=True)
        self.client = shutil.copytree(client, self.root / "src" / MODULE)

    def go(self, *words, **variables):
        """Runs go in the client's directory."""
        return run("go", *words, cwd=self.client, GO111MODULE="off",
                   GOPATH=f"{self.root}:{LIBRARIES}", **variables)
