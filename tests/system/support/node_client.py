"""Builds the TypeScript client under the build directory, and creates projects that use it."""

import fcntl
import hashlib
import json
import shutil
import subprocess

from support import harness, manifests

SOURCE = harness.SOURCE / "proto/clients/node"
PROTO = harness.SOURCE / "proto/norikv/v1/kv.proto"
VERSION = json.loads((SOURCE / "package.json").read_text("utf-8"))["version"]
PACKAGE = f"norikv-client-{VERSION}.tgz"


def build():
    """Runs `npm pack` in a copy of the client, unless an earlier test has done so. Returns the
    directory of the copy, which contains PACKAGE."""
    manifests.require_node()
    files = sorted(path for pattern in ("*.json", "*.mjs", "*.md", "src/*.ts", "test/*")
                   for path in SOURCE.glob(pattern))
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in (PROTO, *files))).hexdigest()
    root = harness.BUILD / "tests/system" / f"node-client-{digest[:16]}"
    directory = root / "clients/node"
    root.mkdir(exist_ok=True)
    with open(root / "lock", "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / PACKAGE).exists():
            shutil.rmtree(directory, ignore_errors=True)
            for path in (PROTO, *files):
                copy = root / path.relative_to(harness.SOURCE / "proto")
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(path, copy)
            (directory / "node_modules").symlink_to(manifests.npm_packages(SOURCE))
            subprocess.run(["npm", "pack", "--loglevel=error"], cwd=directory, check=True)
    return directory


def make_project(directory, packages):
    """Returns a new project in `directory` that can import the packed client and everything in the
    node_modules directory `packages`."""
    shutil.rmtree(directory, ignore_errors=True)
    project = directory / "project"
    client = project / "node_modules/norikv-client"
    client.mkdir(parents=True)
    (directory / "node_modules").symlink_to(packages)
    subprocess.run(["tar", "-xf", build() / PACKAGE, "--strip-components=1"], cwd=client,
                   check=True)
    return project


def compile_typescript(project, *arguments):
    """Compiles files with `tsc --strict`, which also checks the client's declarations."""
    subprocess.run([build() / "node_modules/.bin/tsc", "--strict", "--target", "es2025", "--lib",
                    "es2025", "--module", "nodenext", "--types", "node", *arguments], cwd=project,
                   check=True)
