"""Checks that the flags in deploy/cmake/hardening.cmake take effect in the installed programs, and
that the programs use libraries only through their interfaces."""

import functools
import os
import re
import subprocess

PROGRAMS = ("server/norikv-server", "gateway/norikv-gateway", "shardhost/norikv-shardhost",
            "gossip/norikv-gossip", "admin/norikv-admin", "ctl/norikvctl")

# Maps each protection to a pattern in the output of readelf.
PROTECTIONS = {
    "PIE": r"\(FLAGS_1\).* PIE\b",
    "the stack protector": r" UND __stack_chk_fail\b",
    "fortified calls": r" UND __\w+_chk\b",
    "RELRO": r" GNU_RELRO ",
    "BIND_NOW": r"\(FLAGS_1\).* NOW\b",
    "a non-executable stack": r" GNU_STACK .* RW +0x",
}


def missing_protections(program):
    listing = subprocess.check_output(
        ["readelf", "--wide", "--segments", "--dynamic", "--dyn-syms", program], text=True)
    return [name for name, pattern in PROTECTIONS.items() if not re.search(pattern, listing)]


def check(tree):
    return [f"{os.path.basename(program)}: built without {name}" for program in PROGRAMS
            for name in missing_protections(os.path.join(tree.build, "services", program))]


@functools.cache
def _functions(file, *options):
    listing = subprocess.check_output(["nm", "--defined-only", "--no-sort", *options, file],
                                      text=True)
    return frozenset(re.findall(r"(?m)^\w+ [TWi] ([^@\s]+)", listing))


def library_symbols(program):
    """Returns the functions of shared libraries that the program replaces, and the functions with
    which it can look up symbols at run time."""
    libraries = re.findall(r"=> (/\S+)", subprocess.check_output(["ldd", program], text=True))
    exported = set().union(*(_functions(library, "--dynamic") for library in libraries))
    imports = subprocess.check_output(["nm", "--dynamic", "--undefined-only", program], text=True)
    # The toolchain adds these functions to programs and libraries alike.
    defined = _functions(program) - {"_init", "_fini"}
    return sorted((defined & exported)
                  | set(re.findall(r" (dlv?sym|dlm?open)\b", imports)))


def check_library_symbols(tree):
    return [f"{os.path.basename(program)}: defines or looks up a library's symbol ({name})"
            for program in PROGRAMS
            for name in library_symbols(os.path.join(tree.build, "services", program))]


def check_slow_disk(tree):
    """Reports fortified reads, because they bypass the pread() in slow_disk.c. The only other
    fortified variant of its functions, __openat_2, cannot create a file and needs no delay."""
    listing = subprocess.check_output(["nm", "--dynamic", "--print-file-name", *PROGRAMS],
                                      cwd=os.path.join(tree.build, "services"), text=True)
    return [f"{program}: calls {name}, which tests/system/support/slow_disk.c does not delay"
            for program, name in re.findall(r"(?m)^(\S+): +U (__pread\w*_chk)", listing)]
