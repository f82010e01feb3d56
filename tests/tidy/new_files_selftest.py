"""Tests that each check of new files reports a defect in a new file, but not in an older one."""

import json
import pathlib
import shutil
import subprocess
import unittest

import new_files
from selftest import TidyTest

SOURCE = pathlib.Path(__file__).resolve().parents[2]


class NewFiles(TidyTest):
    def git(self, *arguments):
        return subprocess.check_output(
            ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments],
            cwd=self.tree.source, text=True)

    def expect_only_in_new_file(self, check, pattern, defect, *fragments):
        """Writes `defect` to an older and to a new file. `pattern` formats their paths."""
        self.tree.write(pattern.format("old"), defect.replace("NAME", "first"))
        self.git("init", "--quiet")
        self.git("add", ".")
        self.git("commit", "--quiet", "--message", "release")
        self.tree.write("deploy/releases.txt",
                        f"{new_files.BASELINE} {self.git('rev-parse', 'HEAD')}")
        self.expect(check)
        self.tree.write(pattern.format("new"), defect.replace("NAME", "second"))
        self.expect(check, pattern.format("new"), *fragments)

    def test_clang_tidy_reads_new_tests(self):
        shutil.copy(SOURCE / ".clang-tidy", self.tree.source)
        pathlib.Path(self.tree.build, "compile_commands.json").write_text(json.dumps(
            [{"directory": self.tree.source, "file": "tests/new.c", "command": "cc tests/new.c"}]))
        self.expect_only_in_new_file(new_files.check_clang_tidy, "tests/{}.c",
                                     "int NAME(int a) { return a == a; }\n",
                                     "misc-redundant-expression")

    def test_eslint_reads_new_tests(self):
        self.expect_only_in_new_file(new_files.check_eslint, "tests/{}.mjs", "const NAME = 1;\n",
                                     "no-unused-vars")

    def test_tsc_checks_the_annotations_of_new_scripts(self):
        self.expect_only_in_new_file(new_files.check_tsc, "services/role/{}.js",
                                     "/** @type {string} */\nconst NAME = 1;\n", "TS2322")

    def test_mypy_requires_annotations_except_in_tests(self):
        self.expect_only_in_new_file(new_files.check_mypy, "deploy/{}.py",
                                     "def NAME(a):\n    return a\n", "no-untyped-def")
        pathlib.Path(self.tree.source, "deploy/new.py").unlink()
        self.tree.write("tests/new.py", "def third(a):\n    return a\n")
        self.expect(new_files.check_mypy)


if __name__ == "__main__":
    unittest.main()
