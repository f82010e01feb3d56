"""Runs Go with Debian's libraries, which are installed as a GOPATH tree instead of as modules."""

import os
import pathlib
import re
import shutil
import subprocess
import zipfile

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


def _write_module_proxy(directory, packages):
    """Serves Debian's copies of the packages under the module versions that go.mod requires."""
    versions = dict(re.findall(r"(?m)^\t(\S+) (v\S+)", (CLIENT / "go.mod").read_text("utf-8")))
    # The gRPC of Debian 12 has one more dependency.
    legacy = "github.com/golang/protobuf"
    versions[legacy] = "v1.5.4"
    # `go mod tidy` follows the imports for Windows, but Debian lacks golang.org/x/sys/windows.
    omitted = ("_test.go", "_windows.go", "go.mod")
    language = re.search(r"go(\d+\.\d+)", run("go", "version", cwd=directory))[1]
    for module, version in versions.items():
        base = directory / module / "@v"
        base.mkdir(parents=True)
        requirement = f"require {legacy} {versions[legacy]}\n" if module.endswith("grpc") else ""
        (base / f"{version}.mod").write_text(f"module {module}\ngo {language}\n{requirement}")
        (base / f"{version}.info").write_text(f'{{"Version": "{version}"}}')
        with zipfile.ZipFile(base / f"{version}.zip", "w", strict_timestamps=False) as archive:
            archive.write(base / f"{version}.mod", f"{module}@{version}/go.mod")
            for package in (name for name in packages if f"{name}/".startswith(f"{module}/")):
                for file in (LIBRARIES / "src" / package).iterdir():
                    if file.is_file() and not file.name.endswith(omitted):
                        name = f"{package}/{file.name}".replace(module, f"{module}@{version}", 1)
                        archive.write(file, name)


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

    def serve_modules(self):
        """Returns the environment in which go runs in module mode without the network."""
        proxy = self.root / "proxy"
        proxy.mkdir()
        _write_module_proxy(proxy, self.go("list", "-deps", ".").split())
        # Go's package index assumes that the contents of a module version never change.
        return {"GO111MODULE": "on", "GOPROXY": proxy.as_uri(), "GOSUMDB": "off",
                "GODEBUG": "goindex=0", "GOFLAGS": "-modcacherw",
                "GOMODCACHE": str(self.root / "modules")}
