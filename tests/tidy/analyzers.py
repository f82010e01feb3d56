"""Runs the static analyzers: clang-tidy, ShellCheck and flake8."""

import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

from files import GENERATED_SUFFIX

CLANG_TIDY = "clang-tidy-22"
PRODUCTION_DIRECTORIES = ("common/", "proto/", "services/")


def check_clang_tidy(tree):
    sources = [file for file in tree.files
               if file.startswith(PRODUCTION_DIRECTORIES) and file.endswith(".c")]
    return analyze(tree, [CLANG_TIDY, "--quiet", "-p", tree.build],
                   [[source] for source in sources])


def check_shellcheck(tree):
    scripts = _find_scripts(tree, (".sh", ".bash"), "sh|bash")
    return analyze(tree, ["shellcheck", "--format=gcc"], [scripts])


def check_flake8(tree):
    return analyze(tree, ["flake8"], [find_python_files(tree)])


def find_python_files(tree):
    return [file for file in _find_scripts(tree, (".py",), "python3?")
            if not file.endswith(GENERATED_SUFFIX)]


def _find_scripts(tree, suffixes, interpreter_pattern):
    """Returns the files that have one of the suffixes or name the interpreter in a #! line."""
    shebang = re.compile(rf"#!.*\b({interpreter_pattern})\b")
    return [file for file in tree.files
            if file.endswith(suffixes) or shebang.match(tree.read(file))]


def analyze(tree, command, batches):
    """Runs the command on each batch of files in parallel, and returns the output of each run that
    failed."""
    program = command[0]
    if shutil.which(program) is None:
        return [f"{program} is not installed; run tests/run analysis"]
    if not any(batches):
        return [f"found no files for {program}"]

    def run_batch(batch):
        return subprocess.run([*command, *batch], cwd=tree.source, encoding="utf-8",
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        return [f"{run.stdout}{program} exited with status {run.returncode}"
                for run in pool.map(run_batch, batches) if run.returncode != 0]
