"""Tests that skipped cases are reported from the system test harness through CTest's report."""

import pathlib
import subprocess
import sys
import tempfile
import unittest

import summary

PARTLY_SKIPPED = """
class Cases(unittest.TestCase):
    def test_runs(self):
        print("incomplete line", end="")

    @unittest.skip("requires root: uid is 1")
    def test_skipped(self):
        pass

class Fixture(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        raise unittest.SkipTest("requires kubectl")

    def test_first(self):
        pass
"""

FULLY_SKIPPED = """
def setUpModule():
    raise unittest.SkipTest("requires podman")

class Cases(unittest.TestCase):
    def test_first(self):
        pass

    def test_second(self):
        pass
"""


class Summary(unittest.TestCase):
    def run_ctest(self, program):
        """Runs the program as the test "sample". Returns CTest's output and the skipped cases."""
        with tempfile.TemporaryDirectory() as name:
            directory = pathlib.Path(name)
            (directory / "sample.py").write_text(
                f"import unittest\nfrom support import harness\n{program}\nharness.main()\n")
            (directory / "CTestTestfile.cmake").write_text(
                f'add_test(sample "{sys.executable}" -B sample.py)\n'
                "set_tests_properties(sample PROPERTIES SKIP_RETURN_CODE 77)\n")
            output = subprocess.check_output(["ctest", "--output-junit", "report.xml"],
                                             cwd=directory, text=True)
            return output, summary.skipped_cases(directory / "report.xml")

    def test_lists_the_skipped_cases_of_a_program_that_passed(self):
        output, cases = self.run_ctest(PARTLY_SKIPPED)
        self.assertNotIn("Skipped", output)
        self.assertEqual(cases, {"requires root: uid is 1": ["sample Cases.test_skipped"],
                                 "requires kubectl": ["sample Fixture.test_first"]})

    def test_lists_every_case_of_a_skipped_module(self):
        output, cases = self.run_ctest(FULLY_SKIPPED)
        self.assertIn("Skipped", output)
        self.assertEqual(cases, {"requires podman": ["sample Cases.test_first",
                                                     "sample Cases.test_second"]})


if __name__ == "__main__":
    unittest.main()
