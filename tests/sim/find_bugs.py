"""Verifies that the simulator detects every injected bug, and updates the seeds in bugs.txt.

Usage: find_bugs.py NORIKV_SIM [--check] [BUG...]

Each search starts at the recorded seed, so a bug whose seed is still valid takes one run. Two
searches run in parallel. The exit status is 1 if a bug was not detected. With --check,
bugs.txt is not modified."""

import concurrent.futures
import pathlib
import re
import subprocess
import sys

BUGS_FILE = pathlib.Path(__file__).with_name("bugs.txt")
SEEDS_MAX = {"1": 20000, "2": 2000, "3": 2000}


def find_seed(program, line):
    """Returns the first seed from the recorded one onward that detects the bug, or None."""
    bug, mode, checks, first = line.split()
    tier, *scenario = mode.split("/")
    command = [program, "--tier", tier, *[f"--{name}" for name in scenario], "--bug", bug,
               "--first", first, "--seeds", str(SEEDS_MAX[tier]), "--expect-failure", checks]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout
    failures = re.findall(r"^seed (\d+): \[(\w+)\]", output, re.MULTILINE)
    return next((seed for seed, check in failures if check in checks.split(",")), None)


def main(arguments):
    if not arguments:
        return __doc__
    check_only = "--check" in arguments
    program, *wanted = (argument for argument in arguments if argument != "--check")
    lines = BUGS_FILE.read_text().splitlines()
    bugs = {line.split()[0]: i for i, line in enumerate(lines) if line[:1].isalpha()}
    if unknown := set(wanted) - set(bugs):
        return f"not in bugs.txt: {' '.join(sorted(unknown))}"
    status = 0
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        searches = {pool.submit(find_seed, program, lines[bugs[bug]]): bug
                    for bug in wanted or bugs}
        for search in concurrent.futures.as_completed(searches):
            bug, seed = searches[search], search.result()
            print(f"{bug}: seed {seed}" if seed else f"{bug}: NOT DETECTED", flush=True)
            if not seed:
                status = 1
            elif not check_only:
                lines[bugs[bug]] = f"{lines[bugs[bug]].rsplit(maxsplit=1)[0]} {seed}"
                BUGS_FILE.write_text("\n".join(lines) + "\n")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
