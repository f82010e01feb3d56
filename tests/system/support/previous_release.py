"""Provides the binaries of the previous release for upgrade and downgrade tests.

NK_PREVIOUS_BUILD_DIR names a build directory of that release. If the variable is not set, the
release is built from the git history into build/previous-release, which takes about a minute the
first time."""

import fcntl
import functools
import os
import pathlib
import subprocess
import unittest

from support import harness

VERSION = "0.5.0"
COMMIT = "6ab9368"


def _git(*words, **options):
    return subprocess.run(["git", "-c", f"safe.directory={harness.SOURCE}", *words],
                          cwd=harness.SOURCE, capture_output=True, **options)


def _build_from_history():
    if _git("cat-file", "-e", f"{COMMIT}^{{commit}}", check=False).returncode != 0:
        reason = (f"the previous release is not available: fetch commit {COMMIT} (git fetch "
                  f"--unshallow), or set NK_PREVIOUS_BUILD_DIR to a build of version {VERSION}")
        raise unittest.SkipTest(reason)
    directory = harness.SOURCE / "build/previous-release" / COMMIT
    source, build, finished = directory / "source", directory / "build", directory / "finished"
    source.mkdir(parents=True, exist_ok=True)

    # The test suites of several presets may run at the same time.
    with open(directory / "lock", "w", encoding="utf-8") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not finished.exists():
            print(f"building version {VERSION} in {directory}", flush=True)
            subprocess.run(["tar", "-x", "-C", source], check=True,
                           input=_git("archive", COMMIT, ":!tests", check=True).stdout)
            subprocess.run(["cmake", "-S", source, "-B", build, "-G", "Ninja", "--log-level=ERROR",
                            "-DCMAKE_BUILD_TYPE=Debug"], check=True)
            subprocess.run(["cmake", "--build", build, "--", "--quiet"], check=True)
            finished.touch()
    return build


@functools.cache
def server():
    """Returns the path of the previous release's norikv-server. Raises unittest.SkipTest, with
    instructions, if the release is not available."""
    build = os.environ.get("NK_PREVIOUS_BUILD_DIR") or _build_from_history()
    return str(pathlib.Path(build).resolve() / "services/server/norikv-server")
