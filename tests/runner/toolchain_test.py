"""Tests deploy/toolchain, and that the commands of the README stop if the toolchain is too old.

The scripts run in a copy of the source tree, with programs that only print a version."""

import pathlib
import shutil
import subprocess
import tempfile
import unittest

SOURCE = pathlib.Path(__file__).resolve().parents[2]
COMMANDS = ("deploy/quickstart", "tests/run")


class Toolchain(unittest.TestCase):
    def setUp(self):
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in ("bin", "deploy", "tests"):
            (self.root / name).mkdir()
        for name in (*COMMANDS, "deploy/toolchain"):
            shutil.copy(SOURCE / name, self.root / name)
        for name in ("cat", "date", "dirname", "getopt", "grep", "head", "mkdir", "realpath", "rm",
                     "sort", "uname"):
            (self.root / "bin" / name).symlink_to(shutil.which(name))
        self.write_script("deploy/install-deps", "echo installing packages; exit 1")

    def write_script(self, name, body):
        (self.root / name).write_text(f"#!/bin/sh\n{body}\n", "ascii")
        (self.root / name).chmod(0o755)

    def provide(self, gcc, cmake):
        self.write_script("bin/gcc", f"echo {gcc}")
        self.write_script("bin/cmake", f"echo cmake version {cmake}")

    def expect_failure(self, *command):
        """Returns the output of a command that must exit with status 1."""
        result = subprocess.run(command, cwd=self.root, env={"PATH": f"{self.root}/bin"}, text=True,
                                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
        self.assertEqual(result.returncode, 1, result.stdout)
        return result.stdout

    def expect_rejection(self, *problems):
        for command in COMMANDS:
            output = self.expect_failure(command)
            self.assertEqual([line.partition(" requires ")[2] for line in output.splitlines()
                              if " requires " in line], list(problems))
            self.assertIn("deploy/toolchain install", output)
            self.assertNotIn("installing packages", output)

    def test_missing_programs_are_named(self):
        self.expect_rejection("GCC 16 or later, but gcc was not found",
                              "CMake 4.4 or later, but cmake was not found")

    def test_an_older_compiler_is_rejected(self):
        for version in ("9.5.0", "15.2.0"):
            self.provide(version, "4.4.0")
            self.expect_rejection(f"GCC 16 or later, but {self.root}/bin/gcc is version {version}")

    def test_an_older_cmake_is_rejected(self):
        for version in ("3.25.1", "4.3.9"):
            self.provide("16.1.0", version)
            self.expect_rejection(
                f"CMake 4.4 or later, but {self.root}/bin/cmake is version {version}")

    def test_the_required_and_later_versions_are_accepted(self):
        for versions in (("16.1.0", "4.4.0"), ("17.0.1", "4.10.0-rc1")):
            self.provide(*versions)
            for command in COMMANDS:
                self.assertIn("installing packages", self.expect_failure(command))

    def test_an_existing_directory_is_not_changed(self):
        self.write_script("bin/micromamba", "exit 1")
        before = set(self.root.rglob("*"))
        self.assertIn("already exists", self.expect_failure("deploy/toolchain", "install", "."))
        self.assertEqual(set(self.root.rglob("*")), before)

    def test_a_failed_installation_is_removed(self):
        self.write_script("bin/micromamba", "echo download failed; exit 1")
        self.assertIn("download failed", self.expect_failure("deploy/toolchain", "install", "new"))
        self.assertFalse((self.root / "new").exists())


if __name__ == "__main__":
    unittest.main()
