"""Runs the linters and type checkers that apply only to the files added after release 0.12.0.
The linters also read tests, but the type checkers do not."""

import contextlib
import json
import os
import shutil
import subprocess
import tempfile

from analyzers import CLANG_TIDY, analyze, find_python_files

BASELINE = "0.12.0"
JAVASCRIPT_TOOLS = os.path.join(os.path.dirname(os.path.abspath(__file__)), "javascript")


def check_clang_tidy(tree):
    """Checks the new source files, and the new headers that they include."""
    files = _select_new(tree, [file for file in tree.files if file.endswith((".c", ".h"))])
    only_new = json.dumps([{"name": file} for file in files])
    command = [CLANG_TIDY, "--quiet", "-p", tree.build, f"--line-filter={only_new}"]
    sources = [[file] for file in files if file.endswith(".c")]
    return analyze(tree, command, sources) if sources else []


def check_eslint(tree):
    files = _select_new(tree, [file for file in tree.files if file.endswith((".js", ".mjs"))])
    if not files:
        return []
    with _install_javascript_tools(tree) as tools:
        return analyze(tree, [f"{tools}/node_modules/.bin/eslint", "--config",
                              f"{tools}/eslint.config.mjs"], [files])


def check_tsc(tree):
    """Checks the console. Its older scripts are read too, because all scripts share one scope."""
    scripts = [file for file in tree.files if file.startswith("services/") and file.endswith(".js")]
    files = _select_new(tree, scripts)
    if not files:
        return []
    with _install_javascript_tools(tree) as tools:
        run = subprocess.run(
            [f"{tools}/node_modules/.bin/tsc", "--noEmit", "--allowJs", "--checkJs", "--strict",
             "false", "--target", "esnext", "--moduleDetection", "legacy", "--pretty", "false",
             *scripts],
            cwd=tree.source, encoding="utf-8", stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    older = tuple(f"{file}(" for file in scripts if file not in files)

    # An indented line continues the previous message.
    return [line for line in run.stdout.splitlines() if not line.startswith((*older, " "))]


def check_mypy(tree):
    files = _select_new(tree, [file for file in find_python_files(tree)
                               if not {"test", "tests"} & set(file.split("/"))])
    command = ["/usr/bin/python3", "-m", "mypy", "--strict", "--follow-imports=silent",
               f"--cache-dir={tree.build}/mypy"]
    return analyze(tree, command, [[file] for file in files]) if files else []


def _select_new(tree, files):
    commit, = (line.split()[1] for line in tree.read("deploy/releases.txt").splitlines()
               if line.startswith(f"{BASELINE} "))
    listing = subprocess.run(
        ["git", "-c", f"safe.directory={tree.source}", "ls-tree", "-r", "-z", "--name-only",
         commit], cwd=tree.source, capture_output=True, text=True)
    if listing.returncode != 0:
        raise SystemExit(f"failed to list the files of {BASELINE}; use a complete Git clone")
    released = set(listing.stdout.split("\0"))
    return [file for file in files if file not in released]


@contextlib.contextmanager
def _install_javascript_tools(tree):
    """Yields a temporary copy of the directory javascript/ in which its packages are installed."""
    with tempfile.TemporaryDirectory(dir=tree.build) as directory:
        shutil.copytree(JAVASCRIPT_TOOLS, directory, dirs_exist_ok=True)
        subprocess.run(["npm", "ci", "--ignore-scripts", "--no-audit", "--prefer-offline"],
                       cwd=directory, check=True, stdout=subprocess.DEVNULL)
        yield directory
