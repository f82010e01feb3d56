"""Validates Kubernetes objects against their schemas, and installs npm packages for tests."""

import hashlib
import json
import os
import pathlib
import shutil
import subprocess
import tempfile
import unittest

from support import harness

CHART = harness.SOURCE / "deploy/helm/norikv"
SCHEMA = pathlib.Path(__file__).parent / "schema"
NODE_VERSION = 26


def selects(selector, labels):
    return selector.items() <= labels.items()


def _has_node():
    if not (shutil.which("node") and shutil.which("npm")):
        return False
    version = subprocess.check_output(["node", "--version"], text=True)
    return int(version.removeprefix("v").split(".")[0]) >= NODE_VERSION


def require_node():
    """Skips the test unless PATH contains npm and a supported version of Node.js."""
    if not _has_node():
        raise unittest.SkipTest(f"requires Node.js {NODE_VERSION} or later; see deploy/toolchain")


def _has_registry():
    return subprocess.run(["npm", "view", "typescript", "version", "--fetch-retries=0",
                           "--fetch-timeout=60000"], capture_output=True,
                          check=False).returncode == 0


def npm_packages(directory):
    """Installs the packages in the directory's package-lock.json under the build directory, unless
    they are already installed. Returns the path of node_modules."""
    require_node()
    digest = hashlib.sha256((directory / "package-lock.json").read_bytes()).hexdigest()
    target = harness.BUILD / "tests/system" / f"{directory.name}-{digest[:16]}"
    if not (target / "node_modules").exists():
        target.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=target) as staging:
            shutil.copytree(directory, staging, dirs_exist_ok=True)
            run = subprocess.run(["npm", "ci", "--ignore-scripts", "--no-audit", "--prefer-offline",
                                  "--fetch-retries=0", "--fetch-timeout=60000"],
                                 cwd=staging, capture_output=True, text=True, check=False)
            if run.returncode != 0 and not _has_registry():
                raise unittest.SkipTest("the npm registry is unreachable")
            assert run.returncode == 0, run.stderr
            os.rename(f"{staging}/node_modules", target / "node_modules")
    return target / "node_modules"


def schema_errors(objects):
    # The script is passed as text, so that its imports are resolved in the working directory.
    return subprocess.check_output(
        ["node", "--input-type=module", "--eval", (SCHEMA / "check.mjs").read_text("utf-8")],
        cwd=npm_packages(SCHEMA).parent, input=json.dumps(objects), text=True).splitlines()
