"""Renders deploy/kubernetes with kustomize and validates the objects against their schemas."""

import functools
import hashlib
import json
import os
import pathlib
import shutil
import subprocess
import tempfile
import unittest

import yaml

from support import harness

OVERLAYS = harness.SOURCE / "deploy/kubernetes/overlays"
SCHEMA = pathlib.Path(__file__).parent / "schema"


def has_kustomize():
    """Returns whether kubectl includes a recent kustomize. Older versions, such as the one in
    Debian 12, cannot parse the manifests."""
    return shutil.which("kubectl") is not None and "kustomizeVersion" in subprocess.run(
        ["kubectl", "version", "--client", "--output=json"], capture_output=True, text=True,
        check=False).stdout


@functools.cache
def _render(overlay):
    if not has_kustomize():
        raise unittest.SkipTest("requires kubectl 1.27 or later")
    return subprocess.check_output(["kubectl", "kustomize", OVERLAYS / overlay], text=True)


def build(overlay, *kinds):
    """Returns the overlay's objects of the given kinds, or all objects if no kind is given."""
    return [each for each in yaml.safe_load_all(_render(overlay))
            if not kinds or each["kind"] in kinds]


def build_with_component(component):
    """Returns the objects of the base with one component added."""
    if not has_kustomize():
        raise unittest.SkipTest("requires kubectl 1.27 or later")
    directory = harness.make_directory(component).resolve()
    root = pathlib.Path(os.path.relpath(OVERLAYS.parent, directory))
    (directory / "kustomization.yaml").write_text(json.dumps({
        "resources": [str(root / "base")], "components": [str(root / "components" / component)]}))
    return list(yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", directory])))


def selects(selector, labels):
    return selector.items() <= labels.items()


def _has_registry():
    return subprocess.run(["npm", "view", "typescript", "version", "--fetch-retries=0",
                           "--fetch-timeout=60000"], capture_output=True,
                          check=False).returncode == 0


def npm_packages(directory):
    """Installs the packages in the directory's package-lock.json under the build directory, unless
    they are already installed. Returns the path of node_modules."""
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
    return subprocess.check_output(
        ["node", SCHEMA / "check.cjs"], input=json.dumps(objects), text=True,
        env={**os.environ, "NODE_PATH": str(npm_packages(SCHEMA))}).splitlines()
