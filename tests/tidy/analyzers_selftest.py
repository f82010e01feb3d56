"""Tests that each analyzer, with the project's configuration, accepts correct code and reports a
defect. These tests are separate from selftest.py because they require the analyzers. CTest
selects them by the name of the analyzer, which every test name must include."""

import json
import pathlib
import shutil
import unittest

import analyzers
from selftest import TidyTest

SOURCE = pathlib.Path(__file__).resolve().parents[2]


class ClangTidy(TidyTest):
    def setUp(self):
        super().setUp()
        shutil.copy(SOURCE / ".clang-tidy", self.tree.source)
        commands = [{"directory": self.tree.source, "file": str(path),
                     "arguments": ["gcc", "-std=c23", "-I.", f"-I{SOURCE}", "-c", str(path)]}
                    for path in pathlib.Path(self.tree.source).rglob("*.c")]
        pathlib.Path(self.tree.build, "compile_commands.json").write_text(json.dumps(commands))

    def test_clang_tidy_accepts_the_valid_tree(self):
        self.expect(analyzers.check_clang_tidy)

    def test_clang_tidy_finds_misuse_of_the_project_allocator(self):
        self.tree.write("services/role/role.c", """\
            #include "common/base/alloc.h"
            int use_after_free(int *number) { nk_free(number); return *number; }
            void leak(void) { char *text = nk_alloc(1); *text = 0; }
            """)
        self.expect(analyzers.check_clang_tidy, "role.c:2:", "role.c:3:", "unix.Malloc")

    def test_clang_tidy_finds_a_defect_in_a_header(self):
        self.tree.append("services/role/engine/private.h",
                         "static inline int equal(int a, int b) { return a == a; }\n")
        self.expect(analyzers.check_clang_tidy, "private.h:2:", "misc-redundant-expression")


class ShellCheck(TidyTest):
    def test_shellcheck_checks_a_script_without_a_suffix(self):
        self.tree.write("deploy/show", '#!/bin/sh\ncat "$1"\n')
        self.expect(analyzers.check_shellcheck)
        self.tree.append("deploy/show", "cat $2\n")
        self.expect(analyzers.check_shellcheck, "deploy/show:3:", "SC2086")

    def test_shellcheck_fails_if_no_scripts_are_found(self):
        self.expect(analyzers.check_shellcheck, "found no files")


class Flake8(TidyTest):
    def test_flake8_checks_modules_and_scripts_without_a_suffix(self):
        shutil.copy(SOURCE / ".flake8", self.tree.source)
        self.tree.write("deploy/show", "#!/usr/bin/env python3\n")
        self.tree.write("deploy/text.py", f"TEXT = '{'a' * 91}'\n")
        self.expect(analyzers.check_flake8)
        self.tree.append("deploy/show", "print(undefined)\n")
        self.tree.append("deploy/text.py", f"TEXT = '{'a' * 92}'\n")
        self.expect(analyzers.check_flake8, "show:2:7: F821", "text.py:2:101: E501")


if __name__ == "__main__":
    unittest.main()
