"""Cross-compiles NoriKV for arm64, runs it under qemu-user, and checks that it behaves like the
x86-64 build and shares its formats. See "arm64" in tests/README.md for the limits of emulation."""

import json
import platform
import random
import shlex
import shutil
import subprocess
import unittest

from support import harness
from support.commands import command
from support.norikvctl import jsonl, parse_jsonl

ARM64_BUILD = harness.BUILD / "arm64"
LIBRARIES = f"{ARM64_BUILD}/sysroot/usr/lib/aarch64-linux-gnu"
# The Cortex-A72 implements ARMv8.0 with the optional CRC instructions. The dynamic loader is run
# explicitly, because QEMU's -L option also redirects "/", through which the admin opens backups.
EMULATOR = ("qemu-aarch64", "-cpu", "cortex-a72", f"{LIBRARIES}/ld-linux-aarch64.so.1",
            "--library-path", LIBRARIES)
ARM64_CTL = (*EMULATOR, ARM64_BUILD / harness.CTL.relative_to(harness.BUILD))
SIMULATOR = "tests/sim/norikv-sim"


@harness.long_only("arm64")
def setUpModule():
    if platform.machine() != "x86_64":
        raise unittest.SkipTest("requires an x86-64 machine")
    if not all(map(shutil.which, ("clang-22", "aarch64-linux-gnu-ld", "qemu-aarch64"))):
        raise unittest.SkipTest("requires a cross compiler and QEMU; run deploy/install-deps arm64")
    subprocess.run([harness.SOURCE / "tests/system/support/build-arm64", ARM64_BUILD, "node",
                    "norikv-sim"], check=True)


def make_emulated_server():
    """Returns the path of a script that runs the arm64 norikv-server.

    An emulated program cannot execute another arm64 program unless the emulator is registered with
    the kernel. The server therefore finds a similar script for each role in its PATH."""
    directory = harness.make_directory("programs")
    for role in ("server", *harness.ROLES):
        name = f"norikv-{role}"
        words = shlex.join([*EMULATOR, str(ARM64_BUILD / "services" / role / name)])
        (directory / name).write_text(
            f'#!/bin/bash\nPATH=${{0%/*}}:$PATH exec -a {name} {words} "$@"\n', "utf-8")
        (directory / name).chmod(0o755)
    return str(directory / "norikv-server")


def make_items(prefix):
    """Returns keys and values whose sizes cover every path of the CRC code. The keys contain bytes
    above 127, because char is signed on x86-64 and unsigned on arm64."""
    generator = random.Random(prefix)
    return {f"{prefix}/{'aéz語'[i % 4]}{i}": generator.randbytes(23 * i).hex() + "é" * (i % 7)
            for i in range(300)}


class Simulation(unittest.TestCase):
    def test_seeds_have_the_same_trace_on_both_architectures(self):
        for scenario in ("--tier 1 --seeds 50", "--tier 2 --seeds 5", "--tier 3 --seeds 5",
                         "--backups --seeds 1", "--data-api --seeds 1"):
            with self.subTest(scenario):
                self.assertEqual(self.traces(scenario, *EMULATOR, ARM64_BUILD / SIMULATOR),
                                 self.traces(scenario, harness.BUILD / SIMULATOR))

    def traces(self, scenario, *simulator):
        output = command(*simulator, "--hashes", *scenario.split()).stdout
        lines = [line for line in output.splitlines() if line.startswith("seed ")]
        self.assertEqual(len(lines), int(scenario.split()[-1]), output)
        return lines


class Formats(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.emulated_server = make_emulated_server()
        cls.backups = harness.make_directory("backups")

    def start(self, directory, arm64):
        self.node = harness.Node(directory, "--total-shards", "4",
                                 "--set", f"backup.target={self.backups}")
        self.addCleanup(self.node.kill)
        self.node.command_path = self.emulated_server if arm64 else None
        self.ctl_program = ARM64_CTL if arm64 else (harness.CTL,)
        self.node.start()
        harness.wait_healthy(self.node)

    def ctl(self, *words, **options):
        return command(*self.ctl_program, "--addr", self.node.rpc_address,
                       "--timeout", f"{harness.TIMEOUT_S}s", *words, **options).stdout

    def write(self, prefix):
        items = make_items(prefix)
        self.ctl("import", input=jsonl({"key": key, "value": items[key]} for key in items).decode())
        return items

    def expect_items(self, items):
        exported = parse_jsonl(self.ctl("export"))
        self.assertEqual([item["key"] for item in exported], sorted(items))
        for item in exported:
            self.assertEqual(item["value"], items[item["key"]], item["key"])

    def check_migration(self, name, to_arm64):
        directory = harness.make_directory(name)
        self.start(directory, arm64=not to_arm64)
        # The backup flushes the first keys to tables. The later keys exist only in the Raft log.
        in_tables = self.write("table")
        backup = json.loads(self.ctl("backup", "create", "--json"))["backup_id"]
        in_log = self.write("log")
        self.node.kill()
        self.assertTrue(list(self.node.data_dir.glob("lsm/*/*.sst")))

        self.start(directory, arm64=to_arm64)
        self.expect_items(in_tables | in_log)
        self.assertEqual(self.node.value_of("log/a200").decode(), in_log["log/a200"])
        self.assertEqual(self.node.stop(), 0)

        self.start(harness.make_directory(f"{name}-restored"), arm64=to_arm64)
        self.ctl("restore", backup)
        self.expect_items(in_tables)
        self.assertEqual(self.node.stop(), 0)

    def test_arm64_reads_the_data_directory_and_the_backup_of_x86_64(self):
        self.check_migration("to-arm64", to_arm64=True)

    def test_x86_64_reads_the_data_directory_and_the_backup_of_arm64(self):
        self.check_migration("from-arm64", to_arm64=False)


if __name__ == "__main__":
    harness.main()
