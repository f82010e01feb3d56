"""Generates ThreadSanitizer suppressions for system libraries. These libraries are not
instrumented, so ThreadSanitizer cannot see their synchronization and reports false data races.

NoriKV code is still checked. It is annotated wherever a library passes memory from one NoriKV
thread to another (see common/env_zmq)."""

import os
import re
import subprocess
import tempfile

INSTRUMENTED = re.compile(r"(libc|libm|libdl|libpthread|librt|libresolv|libgcc_s)\.so")
ROLES = ("gateway", "shardhost", "gossip", "admin", "server")


def is_used(build):
    cache = (build / "CMakeCache.txt").read_text(encoding="utf-8")
    return re.search(r"^NK_SANITIZE:\w+=thread$", cache, re.MULTILINE) is not None


def libraries(build):
    """Returns the shared libraries that ldd lists for the binaries, except for INSTRUMENTED."""
    found = set()
    for role in ROLES:
        listing = subprocess.run(["ldd", build / "services" / role / f"norikv-{role}"], check=True,
                                 capture_output=True, text=True).stdout
        found.update(re.findall(r"^\s*(lib\S+) =>", listing, re.MULTILINE))
    return sorted(name for name in found if not INSTRUMENTED.match(name))


def options(build):
    """Writes the suppression file and returns the value for TSAN_OPTIONS. The file is replaced
    atomically, because several tests may start at the same time."""
    lines = [f"called_from_lib:{name}" for name in libraries(build)]
    lines += ["race:libgrpc.so", "deadlock:libgrpc.so", "deadlock:libzmq.so"]
    # gRPC occasionally shuts down without joining one of its threads.
    lines += ["thread:libgpr.so"]
    path = build / "tests/system/tsan.suppressions"
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as file:
        file.write("\n".join(lines) + "\n")
    # Some tests run the binaries as a different user.
    os.chmod(file.name, 0o644)
    os.replace(file.name, path)
    return f'suppressions="{path}":' + os.environ.get("TSAN_OPTIONS", "")
