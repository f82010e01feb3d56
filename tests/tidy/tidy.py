"""Runs one of the architecture checks or static analyzers.

  Usage: tidy.py CHECK SOURCE_DIRECTORY BUILD_DIRECTORY

Prints one line per problem, and exits with status 1 if any problem was found."""

import sys

import analyzers
import files
import hardening
import layers
import new_files
import settings
import symbols
from tree import Tree

CHECKS = {
    "layers": (layers.check,),
    "external_apis": (symbols.check_external_apis,),
    "purity": (symbols.check_purity,),
    "cycles": (symbols.check_cycles,),
    "simulator": (symbols.check_simulator, files.check_simulator_messages),
    "hardening": (hardening.check, hardening.check_library_symbols, hardening.check_slow_disk),
    "settings": (settings.check,),
    "links": (files.check_links,),
    "tree": (files.check_built, files.check_git, files.check_words, files.check_columns,
             files.check_test_imports),
    "format": (files.check_format,),
    "clang_tidy": (analyzers.check_clang_tidy,),
    "shellcheck": (analyzers.check_shellcheck,),
    "flake8": (analyzers.check_flake8,),
    "new_clang_tidy": (new_files.check_clang_tidy,),
    "new_eslint": (new_files.check_eslint,),
    "new_tsc": (new_files.check_tsc,),
    "new_mypy": (new_files.check_mypy,),
}


def main(arguments):
    if len(arguments) != 3 or arguments[0] not in CHECKS:
        print(f"usage: tidy.py {'|'.join(CHECKS)} SOURCE_DIRECTORY BUILD_DIRECTORY",
              file=sys.stderr)
        return 2
    tree = Tree(arguments[1], arguments[2])
    problems = [problem for check in CHECKS[arguments[0]] for problem in check(tree)]
    for problem in problems:
        print(problem)
    print(f"tidy {arguments[0]}: {len(tree.files)} files, {len(problems)} problems")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
