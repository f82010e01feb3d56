"""Provides the programs of the last release, which deploy/releases.txt names."""

import os
import pathlib
import shutil
import subprocess

from support import harness


class Release:
    """The norikv-server and norikvctl in one directory, and the version that they report."""

    def __init__(self, directory):
        self.server = directory / "norikv-server"
        self.ctl = directory / "norikvctl"
        self.version = subprocess.check_output([self.server, "--version"], text=True).split()[1]


def _build(commit):
    """Builds a commit of this repository, unless an earlier run has done so. Returns the directory
    of its programs."""
    source = harness.BUILD / "tests/system/releases" / commit
    if not source.exists():
        archive = subprocess.run(["git", "-C", harness.SOURCE, "archive", commit],
                                 stdout=subprocess.PIPE, check=False)
        assert archive.returncode == 0, (f"failed to read commit {commit}; run `git fetch "
                                         "--unshallow`, or set NK_RELEASE_BIN")
        # The sources are renamed into place, so that an interrupted run leaves no partial tree.
        staging = source.with_suffix(".tmp")
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(parents=True)
        subprocess.run(["tar", "-x", "-C", staging, "--anchored", "--exclude=tests"],
                       input=archive.stdout, check=True)
        staging.rename(source)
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
    lines = (harness.SOURCE / "deploy/releases.txt").read_text("utf-8").splitlines()
    version, commit = lines[-1].split()
    release = Release(pathlib.Path(os.environ.get("NK_RELEASE_BIN") or _build(commit)).resolve())
    assert release.version == version, f"{release.server} is {release.version}, not {version}"
    return release


def current():
    """Returns the programs under test."""
    return Release(harness.BUILD / "bin")
