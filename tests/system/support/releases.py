"""Provides the programs and the recorded data of the releases that deploy/releases.txt names."""

import hashlib
import json
import os
import pathlib
import shutil
import subprocess
import tarfile

from support import harness, keys
from support.cluster import Cluster

GOLDEN = harness.SOURCE / "tests/golden/cluster"


class Release:
    """The norikv-server and norikvctl in one directory, and the version that they report. The
    path of norikv-gateway is optional, because a build tree has it in another directory."""

    def __init__(self, directory, gateway=None):
        self.gateway = gateway
        self.server = directory / "norikv-server"
        self.ctl = directory / "norikvctl"
        self.version = subprocess.check_output([self.server, "--version"], text=True).split()[1]


def _commits():
    """Returns the commit of each release by version, oldest first."""
    lines = (harness.SOURCE / "deploy/releases.txt").read_text("utf-8").splitlines()
    return dict(line.split() for line in lines if not line.startswith("#"))


def versions():
    """Returns the versions of the releases, oldest first."""
    return list(_commits())


def last_sources():
    """Returns a directory with the sources of the last release, which are extracted only once."""
    *_, commit = _commits().values()
    source = harness.BUILD / "tests/system/releases" / commit
    if not source.exists():
        archive = subprocess.run(["git", "-C", harness.SOURCE, "archive", commit],
                                 stdout=subprocess.PIPE, check=False)
        assert archive.returncode == 0, f"failed to read {commit}; run `git fetch --unshallow`"
        # The sources are renamed into place, so that an interrupted run leaves no partial tree.
        staging = source.with_suffix(".tmp")
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(parents=True)
        subprocess.run(["tar", "-x", "-C", staging, "--anchored", "--exclude=tests"],
                       input=archive.stdout, check=True)
        staging.rename(source)
    return source


def _build():
    """Builds the last release, unless an earlier run has done so. Returns the directory of its
    programs."""
    source = last_sources()
    print(f"building {source}", flush=True)
    for arguments in (("--preset", "release"),
                      ("--build", "--preset", "release", "--target", "node")):
        result = subprocess.run(["cmake", *arguments], cwd=source, capture_output=True, text=True,
                                check=False)
        assert result.returncode == 0, result.stdout + result.stderr
    return source / "build/release/bin"


def last():
    """Returns the last release. It is built from the Git history, unless NK_RELEASE_BIN names a
    directory that contains its programs."""
    version = versions()[-1]
    release = Release(pathlib.Path(os.environ.get("NK_RELEASE_BIN") or _build()).resolve())
    assert release.version == version, f"{release.server} is {release.version}, not {version}"
    return release


def current():
    """Returns the programs under test."""
    return Release(harness.BUILD / "bin", harness.program("gateway"))


def future():
    """Returns programs that are linked from the same objects, but claim to be the next release."""
    directory = harness.BUILD / "tests/system/next"
    return Release(directory, directory / "norikv-gateway")


def unpack(version, name):
    """Returns a new directory with the recorded data of a release, and its manifest."""
    directory = harness.make_directory(name)
    with tarfile.open(GOLDEN / f"{version}.tar.xz") as archive:
        archive.extractall(directory)
    return directory, json.loads((GOLDEN / f"{version}.json").read_text("utf-8"))


def describe_trees(*roots):
    """Returns the mode, the modification time and the hash of every file and directory."""
    return {path: (path.stat().st_mode, path.stat().st_mtime_ns,
                   path.is_file() and hashlib.sha256(path.read_bytes()).digest())
            for root in roots for path in (root, *root.rglob("*"))}


def describe_store(node):
    """Returns the modification times and hashes of a node's tables, log and registry. Every start
    may restrict their modes, and records the node's listeners in its metadata."""
    trees = describe_trees(node.data_dir / "lsm", node.data_dir / "raft",
                           *node.data_dir.glob("registry"))
    return {path: description[1:] for path, description in trees.items()}


def expect_to_be_too_old(case, version, old, new):
    """Runs the recorded cluster of `version`, whose cluster version is held, with the release
    `old`. Checks that a member, a new node and a separate gateway of the release `new` exit without
    changing anything, and that they join once their instructions have been followed."""
    recorded, manifest = unpack(version, f"{case.id()}-recorded")

    # The recorded cluster has users, so its gateways are ready only with a secret.
    credentials = keys.Keys()
    cluster = Cluster(case, *credentials.secret, shards=manifest["total_shards"])
    nodes = list(cluster.nodes)
    for node in nodes:
        (recorded / node.node_id).rename(node.data_dir)
        node.command_path = old.server
    cluster.start().wait_for_success("user", "set", "anonymous", "--admin",
                                     "--secret-file", credentials.secret_file)
    cluster.wait_healthy()

    def registry_index():
        return max(node.metric("shardhost_registry_index") for node in nodes)
    index = registry_index()
    gateway = harness.Role(harness.make_directory(f"{case.id()}-gateway"), "gateway",
                           *cluster.seed_flags(), *cluster.flags, node_id="gateway")
    case.addCleanup(gateway.kill)

    def expect_exit(process, path):
        process.command_path = path
        process.start(wait=False)
        case.assertEqual(process.wait_for_exit(), 78, process.log_tail())
        case.assertRegex(process.log_tail(100),
                         f"the cluster version is {version} and node n. runs {old.version}, .* "
                         f"until the cluster version is {old.version} and release any hold")
    member = nodes[0]
    member.kill()
    store = describe_store(member)
    expect_exit(member, new.server)
    case.assertEqual(describe_store(member), store)

    # Without its registry, the member learns the cluster version only from its peers.
    (member.data_dir / "registry").unlink()
    store = describe_store(member)
    expect_exit(member, new.server)
    case.assertEqual(describe_store(member), store)
    member.command_path = old.server
    cluster.start(member)

    node = cluster.add_node()
    expect_exit(node, new.server)
    expect_exit(gateway, new.gateway)
    harness.wait_healthy(*nodes)
    case.assertEqual(registry_index(), index)

    cluster.json("user", "remove", "certified", "--secret-file", credentials.secret_file)
    cluster.json("cluster-version", "release", "--yes", "--secret-file", credentials.secret_file)
    harness.wait_for(lambda: all(each.page("gateway", "/health")["cluster_version"] == old.version
                                 for each in nodes), f"cluster version {old.version}")
    harness.start_all(node, gateway)
