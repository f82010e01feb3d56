"""Prints the line coverage of each component, from the profiles of a coverage build.

  Usage: coverage_report.py BUILD_DIRECTORY

Run it in the root of the source tree. It also writes the annotated sources and the LCOV file
coverage.info to BUILD_DIRECTORY/report. Tests and generated code are not counted.

llvm-cov warns that functions "have mismatched data". These are the placeholders that Clang emits
for inline functions in the files that do not call them."""

import collections
import os
import pathlib
import shutil
import subprocess
import sys

PRODUCT_DIRECTORIES = ("common", "proto", "services")


def programs(build):
    """Returns the paths of the programs in the build directory."""
    names = {line.split("|")[0]
             for line in (build / "programs.txt").read_text("utf-8").splitlines()}
    return sorted(path for top in ("services", "tests") for path in (build / top).rglob("*")
                  if path.name in names and path.is_file() and "system" not in
                  path.relative_to(build).parts)


def count_lines(lcov):
    """Returns two counters by component: the executed lines and all executable lines."""
    executed, total = collections.Counter(), collections.Counter()
    for line in lcov.splitlines():
        kind, _, value = line.partition(":")
        if kind == "SF":
            parts = pathlib.Path(os.path.relpath(value)).parent.parts
            component = "/".join(parts[:2])
        # llvm-cov exports every file if the paths contain "..", as they do with ccache's base_dir.
        elif kind == "DA" and parts[0] in PRODUCT_DIRECTORIES:
            total[component] += 1
            executed[component] += int(value.split(",")[1]) > 0
    return executed, total


def main(build):
    report = build / "report"
    shutil.rmtree(report, ignore_errors=True)
    report.mkdir()
    profile = build / "merged.profdata"
    subprocess.run(["llvm-profdata-22", "merge", "-o", profile, build / "profiles"], check=True)
    first, *others = programs(build)
    inputs = [f"-instr-profile={profile}", first, *(f"-object={path}" for path in others),
              *PRODUCT_DIRECTORIES]
    subprocess.run(["llvm-cov-22", "show", "-format=html", "-show-instantiations=false",
                    f"-output-dir={report}", *inputs], check=True)
    lcov = subprocess.check_output(["llvm-cov-22", "export", "-format=lcov", *inputs], text=True)
    (report / "coverage.info").write_text(lcov, "utf-8")

    executed, total = count_lines(lcov)
    rows = [(name, executed[name], total[name]) for name in sorted(total)]
    print(f"\n{'COMPONENT':<22}{'EXECUTED':>9}{'LINES':>8}{'COVERAGE':>10}")
    for name, part, whole in (*rows, ("total", executed.total(), total.total())):
        print(f"{name:<22}{part:>9}{whole:>8}{part / whole:>10.1%}")
    print(f"\nThe annotated sources are in {report}/index.html")


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]))
