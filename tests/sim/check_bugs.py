"""Verifies that the injected bugs in bugs.txt are detected.

Usage: check_bugs.py BUILD_DIR [--search] [BUG...]

Without --search, each test that bugs.txt names must pass without the bug and fail with it. With
--search, the simulator must detect each bug within a large number of seeds, starting at
NK_FIRST_SEED. The default is to check all bugs. The exit status is 1 if a bug was not detected."""

import collections
import concurrent.futures
import os
import pathlib
import re
import subprocess
import sys

TESTS = pathlib.Path(__file__).resolve().parents[1]

# The test "sim" is permitted only if at least 40% of all seeds detect the bug. The probability that
# a change of the schedules hides such a bug from this many seeds is about one in a billion.
SCENARIO_SEEDS = 40

# The limits of a search, by tier. They are about 20 times the number of seeds that the rarest bug
# of the tier needs on average.
SEARCH_SEEDS = {"1": 100_000, "2": 5000, "3": 5000}

Bug = collections.namedtuple("Bug", "name tier scenario checks tests")


def read_bugs():
    """Returns the entries of bugs.txt by name."""
    text = re.sub(r"(?m)^#.*\n", "", (TESTS / "sim/bugs.txt").read_text("utf-8"))
    bugs = {}
    for entry in re.split(r"\n(?=\S)", text.strip()):
        name, mode, checks, *tests = entry.split()
        tier, *scenario = mode.split("/")
        bugs[name] = Bug(name, tier, scenario, checks, tests)
    return bugs


def run(command, **variables):
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
                          errors="replace", check=False, env={**os.environ, **variables})


def simulate(build, bug, first, count):
    """Runs seeds until one detects the bug. Returns whether one did, and a description."""
    result = run([build / "tests/sim/norikv-sim", "--tier", bug.tier,
                  *(f"--{name}" for name in bug.scenario), "--bug", bug.name, "--first", str(first),
                  "--seeds", str(count), "--expect-failure", bug.checks])
    return result.returncode == 0, result.stdout.splitlines()[-1]


def command_of(build, test):
    """Returns the command that runs a unit test case or a script, or None if there is none."""
    match = re.fullmatch(r"(unit|script)\.(\w+):(\S+)", test)
    if not match:
        return None
    kind, library, case = match.groups()
    if kind == "script":
        return [build / "tests/script/run_script", library,
                TESTS / "script" / library / f"{case}.txt"]
    for line in (build / "programs.txt").read_text("utf-8").splitlines():
        program, directory, _ = line.split("|", 2)
        if program == f"unit_{library}":
            return [build / directory / program, "-j1", "--filter", case]
    return None


def check_test(build, bug, test):
    """Returns whether a test of bugs.txt detects the bug, and a description."""
    if test == "sim":
        return simulate(build, bug, 1, SCENARIO_SEEDS)
    command = command_of(build, test)
    if command is None:
        return False, f"{test} is not a test; see tests/sim/README.md"
    intact = run(command)
    if "Tested: 0 " in intact.stdout:
        return False, f"{test} does not exist"
    if intact.returncode != 0:
        return False, f"{test} fails even without the bug:\n{intact.stdout}"

    # Status 2 is a usage error, such as an unknown bug. A failed assertion raises a signal.
    faulty = run(command, NK_BUG=bug.name)
    detected = faulty.returncode not in (0, 2)
    return detected, f"{test} fails" if detected else f"{test} does not fail:\n{faulty.stdout}"


def check_bug(build, bug, search):
    """Prints the results for one bug, and returns whether it was detected."""
    if search:
        results = [simulate(build, bug, os.environ.get("NK_FIRST_SEED", 100001),
                            SEARCH_SEEDS[bug.tier])]
    else:
        results = [check_test(build, bug, test) for test in bug.tests]
    results = results or [(False, "bugs.txt names no test")]
    for detected, description in results:
        print(f"{'ok' if detected else 'FAILED'} {bug.name}: {description}", flush=True)
    return all(detected for detected, _ in results)


def main(arguments):
    search = "--search" in arguments
    arguments = [argument for argument in arguments if argument != "--search"]
    if not arguments or arguments[0].startswith("-"):
        return __doc__
    build, *names = arguments
    bugs = read_bugs()
    if unknown := set(names) - set(bugs):
        return f"not in bugs.txt: {' '.join(sorted(unknown))}"
    with concurrent.futures.ThreadPoolExecutor(os.cpu_count()) as pool:
        detected = list(pool.map(lambda name: check_bug(pathlib.Path(build), bugs[name], search),
                                 names or bugs))
    return 0 if all(detected) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
