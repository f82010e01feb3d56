"""Tests that .ci/run and tests/run continue after a failure, and list every failure at the end.

The scripts run in a copy of the source tree whose CMake project has only a few trivial tests."""

import json
import os
import pathlib
import shutil
import subprocess
import tempfile
import unittest

SOURCE = pathlib.Path(__file__).resolve().parents[2]

# A test or a build fails if the environment variable FAILING contains its name.
PROJECT = """
cmake_minimum_required(VERSION 4.4)
project(sample NONE)
enable_testing()
file(WRITE ${PROJECT_BINARY_DIR}/slots.txt "1 0\\n")
cmake_path(GET PROJECT_BINARY_DIR FILENAME preset)
add_custom_target(programs ALL sh ${PROJECT_SOURCE_DIR}/step ${preset}.build)
foreach(name fast other slow lint)
  add_test(NAME ${name} COMMAND sh ${PROJECT_SOURCE_DIR}/step ${preset}.${name})
endforeach()
set_tests_properties(fast PROPERTIES LABELS quick)
set_tests_properties(slow PROPERTIES LABELS slow)
set_tests_properties(lint PROPERTIES LABELS lint)
add_test(NAME skipping COMMAND echo "SKIPPED Cases.test_server: requires a server")
set_tests_properties(skipping PROPERTIES LABELS api)
"""
STEP = 'case " $FAILING " in *" $1 "*) exit 1 ;; esac\n'


class Failures(unittest.TestCase):
    def setUp(self):
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in (".ci/run", "tests/run", "tests/runner/summary.py"):
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(SOURCE / name, self.root / name)
        (self.root / "deploy").mkdir()
        for name in ("install-deps", "toolchain"):
            (self.root / "deploy" / name).symlink_to(shutil.which("true"))
        (self.root / "CMakeLists.txt").write_text(PROJECT)
        (self.root / "step").write_text(STEP)
        presets = [{"name": name, "configurePreset": name} for name in ("dev", "asan")]
        (self.root / "CMakePresets.json").write_text(json.dumps({
            "version": 6, "buildPresets": presets, "testPresets": presets,
            "configurePresets": [{"name": preset["name"], "generator": "Ninja",
                                  "binaryDir": "build/${presetName}"} for preset in presets]}))

    def run_script(self, *command, failing, forbid_skips=""):
        """Returns the exit status, and the lines from the last heading onward."""
        environment = {**os.environ, "FAILING": failing, "NK_FORBID_SKIPS": forbid_skips}
        environment.pop("NK_FAILURES_FILE", None)
        result = subprocess.run(command, cwd=self.root, env=environment, capture_output=True,
                                text=True, check=False)
        return result.returncode, result.stdout.rpartition("== ")[2].splitlines()

    def test_ci_lists_the_failed_tests_of_every_stage(self):
        failing = "dev.fast dev.other dev.lint asan.fast"
        self.assertEqual(self.run_script(".ci/run", failing=failing), (1, [
            "Failures of all stages",
            "dev: fast", "stage 'tests/run quick' exited with status 1",
            "dev: other", "stage 'tests/run remaining' exited with status 1",
            "dev: lint", "stage 'tests/run lint' exited with status 1",
            "asan: fast",
            "stage 'tests/run asan quick fuzz stress frontend' exited with status 1"]))
        self.assertEqual(self.run_script(".ci/run", failing=""), (0, ["All stages passed"]))

    def test_ci_continues_after_a_failed_build_but_does_not_test_that_build(self):
        status, lines = self.run_script(".ci/run", failing="dev.build dev.fast asan.fast")
        self.assertEqual((status, [line for line in lines[1:] if not line.startswith("stage")]),
                         (1, [*["dev: the build"] * 3, "asan: fast"]))

    def test_all_runs_the_remaining_tests_after_a_failure_in_the_quick_tier(self):
        self.assertEqual(self.run_script("tests/run", "all", failing="dev.fast dev.other"),
                         (1, ["Failures", "dev: fast", "dev: other"]))
        self.assertEqual(self.run_script("tests/run", "all", failing="dev.fast"),
                         (1, ["Failures", "dev: fast"]))

    def test_all_includes_the_slow_tier_but_ci_does_not(self):
        for tier in ("all", "slow"):
            self.assertEqual(self.run_script("tests/run", tier, failing="dev.slow"),
                             (1, ["Failures", "dev: slow"]))
        self.assertEqual(self.run_script(".ci/run", failing="dev.slow"), (0, ["All stages passed"]))

    def test_a_skipped_case_is_a_failure_only_if_skips_are_forbidden(self):
        self.assertEqual(self.run_script("tests/run", "api", failing="")[0], 0)
        self.assertEqual(self.run_script("tests/run", "quick", failing="", forbid_skips="1")[0], 0)
        self.assertEqual(self.run_script("tests/run", "api", failing="", forbid_skips="1"),
                         (1, ["Failures", "dev: the check of skipped tests"]))


if __name__ == "__main__":
    unittest.main()
