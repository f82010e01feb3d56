"""Switches on each bug of bugs.txt, one after the other, and counts the seeds until it is found.

find_bugs.py NORIKV_SIM [BUG...]: writes the table of README.md anew, or only the lines of BUG..."""

import pathlib
import re
import subprocess
import sys

HERE = pathlib.Path(__file__).parent
ROOT = HERE.parent.parent
SEEDS_MAX = {"1": 20000, "2": 1000, "3": 1000}
HEAD = "| bug | tier | seeds | found by |\n|---|---|---|---|\n"


def meanings():
    text = (ROOT / "common/base/injected_bug.h").read_text()
    return dict(re.findall(r"X\((\w+)\)\s*/\* (.*?) \*/", text))


def find(program, bug, tier, checks):
    command = [program, "--tier", tier[0], "--bug", bug, "--seeds", str(SEEDS_MAX[tier[0]]),
               "--expect-failure", checks, *["--backups"] * tier.endswith("b"),
               *["--operator"] * tier.endswith("o"), *["--slow-network"] * tier.endswith("n")]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout
    found = re.search(r"^found: (\d+) of", output, re.MULTILINE)
    by = [check for check in re.findall(r"^seed \d+: \[(\w+)\]", output, re.MULTILINE)
          if check in checks.split(",")]
    return (found.group(1), by[0]) if found else (f"> {SEEDS_MAX[tier[0]]}", "")


def main(arguments):
    program, wanted = arguments[0], arguments[1:]
    readme = HERE / "README.md"
    before, table, after = re.split(f"({re.escape(HEAD)}(?:\\|.*\n)*)", readme.read_text())
    rows = {row.split("`")[1]: row for row in table.splitlines()[2:]}
    meaning = meanings()
    bugs = [line.split()[:3] for line in (HERE / "bugs.txt").read_text().splitlines()
            if not line.startswith("#")]
    for bug, tier, checks in bugs:
        if not wanted or bug in wanted:
            seeds, check = find(program, bug, tier, checks)
            rows[bug] = f"| `{bug}`: {meaning[bug]} | {tier} | {seeds} | {check} |"
            print(rows[bug], flush=True)
            lines = [rows[name] for name, _, _ in bugs if name in rows]
            readme.write_text(before + HEAD + "\n".join(lines) + "\n" + after)


if __name__ == "__main__":
    main(sys.argv[1:])
