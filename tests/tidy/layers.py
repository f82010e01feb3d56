"""Checks that #include directives follow the layering rules.

A library may include any header in its own directory. From a declared dependency, it may include
only the public header, which is named after the directory (for example, raft/raft.h). There are two
exceptions. All headers in PUBLIC_DIRECTORIES are public, and a library in a subdirectory, such as a
role's frontend, may include any header of the enclosing library.

The same rules apply to the programs in services/. Tests may include private headers, except for the
simulator, which must use the public interfaces like any other program."""

import os
import re

PUBLIC_DIRECTORIES = {"common/base", "common/bridge", "common/env", "common/registry",
                      "common/rpc", "common/service", "common/view", "proto"}
WHITE_BOX_TESTS = ("tests/unit/", "tests/fuzz/", "tests/script/", "tests/stress/", "tests/bench/",
                   "tests/hostile/")

INCLUDE = re.compile(r'^[ \t]*#[ \t]*include[ \t]+"([^"]+)"', re.MULTILINE)


def check(tree):
    problems = []
    for file in tree.files:
        if file.endswith((".c", ".h")):
            for target in INCLUDE.findall(tree.read(file)):
                problem = _check_include(tree, file, target)
                if problem:
                    problems.append(f'{file}: includes "{target}": {problem}')
    return problems


def _check_include(tree, file, target):
    directory = os.path.dirname(file)
    if "/" not in target:
        if tree.exists(f"{directory}/{target}"):
            return None
        return "not in this directory; use a path relative to the repository root"
    if target.startswith(("proto/etcd/", "proto/grpc/", "proto/norikv/")):
        owner = next((library for library in tree.libraries.values()
                      if library.directory == "proto"), None)
    elif not tree.exists(target):
        generated = os.path.exists(os.path.join(tree.build, directory, target))
        return None if generated else "no such file"
    else:
        owner = tree.library_of(target)
    if target.startswith("tests/"):
        return None if file.startswith("tests/") else "only tests may include test headers"
    if file.startswith(WHITE_BOX_TESTS):
        return None
    if owner is None:
        program = tree.program_of(target)
        return None if program and program is tree.program_of(file) else "belongs to no library"
    return _check_dependency(tree, file, target, owner)


def _check_dependency(tree, file, target, owner):
    program = tree.program_of(file)
    library = None if program else tree.library_of(file)
    if library is owner or (program and os.path.dirname(target) == program.directory):
        return None
    if not file.startswith("tests/"):
        user = program or library
        if user is None:
            return f"{file} belongs to no library or program"
        if owner.name not in user.dependencies:
            layers = f" (layer {library.layer} to layer {owner.layer})" if library else ""
            return f"{user.name} does not declare {owner.name}{layers}"
    public_header = f"{owner.directory}/{os.path.basename(owner.directory)}.h"
    inside = os.path.dirname(file).startswith(owner.directory + "/")
    if owner.directory not in PUBLIC_DIRECTORIES and not inside and target != public_header:
        return f"private to its directory; include {public_header} instead"
    return None
