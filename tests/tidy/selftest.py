"""Tests that each tidy check passes on a small valid source tree and detects a single violation."""

import os
import shutil
import subprocess
import tempfile
import textwrap
import unittest

import files
import hardening
import layers
import settings
import symbols
from tree import Tree

LAYERS = """\
nk_base|0|TRUE|FALSE|common/base|
engine|2|TRUE|FALSE|services/role/engine|nk_base
other|2|FALSE|FALSE|services/role/other|nk_base
role|4|FALSE|FALSE|services/role|engine;nk_base
"""

PROGRAMS = "role-main|services/role|main.c|role\n"

VALID_FILES = {
    "README.md": "# Sample\n\n[the engine](services/role/engine/README.md#how-it-works)\n",
    "CMakeLists.txt": "project(sample C)\n",
    "common/base/CMakeLists.txt": "nk_library(nk_base LAYER 0 PURE SOURCES base.c)\n",
    "common/base/base.h": "#pragma once\n\nint nk_base(void);\n",
    "common/base/base.c": """\
        #include "common/base/base.h"

        int nk_base(void)
        {
            return 1;
        }
        """,
    "services/role/engine/README.md": "# Engine\n\n## How it works\n",
    "services/role/engine/CMakeLists.txt":
        "nk_library(engine LAYER 2 PURE SOURCES engine.c DEPS nk_base) # A comment.\n",
    "services/role/engine/engine.h": "#pragma once\n\nint engine_run(int number);\n",
    "services/role/engine/private.h": "#pragma once\n",
    "services/role/engine/engine.c": """\
        #include "services/role/engine/engine.h"

        #include <string.h>

        #include "common/base/base.h"

        #include "private.h"

        static const char *const names[] = {"one", "two"};

        int engine_run(int number)
        {
            return nk_base() + (int)strlen(names[number & 1]);
        }
        """,
    "services/role/other/other.h": "#pragma once\n",
    "services/role/CMakeLists.txt": """\
        nk_library(role LAYER 4 SOURCES role.c DEPS engine nk_base)
        nk_program(role-main SOURCES main.c DEPS role)
        """,
    "services/role/role.h": "#pragma once\n\nint role_run(void);\n",
    "services/role/role.c": """\
        #include "services/role/role.h"

        #include "services/role/engine/engine.h"

        int role_run(void)
        {
            return engine_run(1);
        }
        """,
    "services/role/main.c": """\
        #include "services/role/role.h"

        int main(void)
        {
            return role_run();
        }
        """,
}

ARCHIVES = {
    "nk_base": ("common/base", "base.c"),
    "engine": ("services/role/engine", "engine.c"),
    "role": ("services/role", "role.c"),
}


class SampleTree:
    """A valid source tree in a temporary directory, into which a test introduces a violation."""

    def __init__(self, directory):
        self.source = os.path.join(directory, "source")
        self.build = os.path.join(directory, "build")
        for file, text in VALID_FILES.items():
            self.write(file, text)
        self._write(os.path.join(self.build, "layers.txt"), LAYERS)
        self._write(os.path.join(self.build, "programs.txt"), PROGRAMS)
        self._write(os.path.join(self.build, "CMakeCache.txt"), "NK_SANITIZE:STRING=\n")

    @staticmethod
    def _write(path, text):
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w", encoding="utf-8") as file:
            file.write(textwrap.dedent(text))

    def write(self, file, text):
        self._write(os.path.join(self.source, file), text)

    def append(self, file, text):
        with open(os.path.join(self.source, file), "a", encoding="utf-8") as out:
            out.write(text)

    def compile(self, *modified):
        """Creates object files and archives at the paths that CMake would use. Only the libraries
        named in `modified` are recompiled; the others reuse the objects of the valid tree."""
        for name in ARCHIVES:
            built = self.compile_one(name) if name in modified else VALID_OBJECTS[name]
            directory, source = ARCHIVES[name]
            target = os.path.join(self.build, directory, "CMakeFiles", name + ".dir")
            os.makedirs(target)
            shutil.copy(built, os.path.join(target, source + ".o"))
            archive = os.path.join(self.build, directory, f"lib{name}.a")
            subprocess.run(["ar", "rcs", archive, os.path.join(target, source + ".o")], check=True)

    def compile_one(self, name):
        directory, source = ARCHIVES[name]
        built = os.path.join(self.build, name + ".o")
        subprocess.run(["gcc", "-I", self.source, "-fno-builtin", "-c", "-o", built,
                        os.path.join(self.source, directory, source)], check=True)
        return built

    def problems(self, check):
        return check(Tree(self.source, self.build))


VALID_OBJECTS = {}


def setUpModule():
    directory = tempfile.TemporaryDirectory(prefix="norikv-tidy-")
    unittest.addModuleCleanup(directory.cleanup)
    tree = SampleTree(directory.name)
    for name in ARCHIVES:
        VALID_OBJECTS[name] = tree.compile_one(name)


class TidyTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory(prefix="norikv-tidy-")
        self.addCleanup(directory.cleanup)
        self.tree = SampleTree(directory.name)

    def expect(self, check, *fragments):
        """Asserts that the check reports exactly one problem containing all of `fragments`, or no
        problems if `fragments` is empty."""
        problems = self.tree.problems(check)
        self.assertEqual(len(problems), 1 if fragments else 0, problems)
        for fragment in fragments:
            self.assertIn(fragment, problems[0])


class Layers(TidyTest):
    def test_valid_tree_passes(self):
        self.expect(layers.check)

    def test_an_upward_include_is_found(self):
        self.tree.append("services/role/engine/engine.c", '#include "services/role/role.h"\n')
        self.expect(layers.check, "engine/engine.c", "does not declare role", "layer 2 to layer 4")

    def test_an_upward_include_in_a_header_is_found(self):
        self.tree.append("common/base/base.h", '  #  include "services/role/engine/engine.h"\n')
        self.expect(layers.check, "common/base/base.h", "does not declare engine")

    def test_an_undeclared_dependency_is_found(self):
        self.tree.append("services/role/role.c", '#include "services/role/other/other.h"\n')
        self.expect(layers.check, "role.c", "does not declare other")

    def test_a_private_header_is_found(self):
        self.tree.append("services/role/role.c", '#include "services/role/engine/private.h"\n')
        self.expect(layers.check, "private to its directory")

    def test_programs_are_checked(self):
        self.tree.append("services/role/main.c", '#include "services/role/engine/engine.h"\n')
        self.expect(layers.check, "role-main does not declare engine")

    def test_programs_declared_in_another_directory_are_checked(self):
        source = os.path.join(self.tree.source, "services/role/main.c")
        self.tree.write("services/role/CMakeLists.txt",
                        "nk_library(role LAYER 4 SOURCES role.c DEPS engine nk_base)\n")
        for word in ("role/main.c", source):
            with self.subTest(word):
                self.tree._write(os.path.join(self.tree.build, "programs.txt"),
                                 f"role-main|services|{word}|role\n")
                self.expect(layers.check)
        self.tree.append("services/role/main.c", '#include "services/role/engine/engine.h"\n')
        self.expect(layers.check, "role-main does not declare engine")

    def test_program_without_a_library_owns_its_headers(self):
        self.tree._write(os.path.join(self.tree.build, "programs.txt"),
                         PROGRAMS + "tool|services/tool|main.c|nk_base\n")
        self.tree.write("services/tool/main.c", '#include "services/tool/commands/run.h"\n')
        self.tree.write("services/tool/commands/run.h", '#include "common/base/base.h"\n')
        self.expect(layers.check)
        self.tree.append("services/role/role.c", '#include "services/tool/commands/run.h"\n')
        self.expect(layers.check, "belongs to no library")

    def test_library_source_reused_by_a_program_is_checked_as_library_code(self):
        self.tree._write(os.path.join(self.tree.build, "programs.txt"),
                         PROGRAMS + "broken|tests/sim|../../services/role/role.c|role;other\n")
        self.tree.append("services/role/role.c", '#include "services/role/other/other.h"\n')
        self.expect(layers.check, "role does not declare other")

    def test_nested_library_may_include_private_headers_of_its_parent(self):
        self.tree._write(os.path.join(self.tree.build, "layers.txt"),
                         LAYERS + "front|5|FALSE|FALSE|services/role/front|role\n")
        self.tree.write("services/role/status.h", "#pragma once\n")
        self.tree.write("services/role/front/front.c", '#include "services/role/status.h"\n')
        self.expect(layers.check)
        self.tree.append("services/role/engine/engine.c", '#include "services/role/status.h"\n')
        self.expect(layers.check, "engine does not declare role")

    def test_generated_headers_are_accepted(self):
        self.tree.append("services/role/role.c", '#include "made/role.pb-c.h"\n')
        self.expect(layers.check, "no such file")
        self.tree._write(os.path.join(self.tree.build, "services/role/made/role.pb-c.h"), "")
        self.expect(layers.check)

    def test_unqualified_include_from_another_directory_is_found(self):
        self.tree.append("services/role/role.c", '#include "engine.h"\n')
        self.expect(layers.check, "not in this directory")

    def test_a_missing_header_is_found(self):
        self.tree.append("services/role/role.c", '#include "services/role/gone.h"\n')
        self.expect(layers.check, "no such file")

    def test_production_code_may_not_include_test_headers(self):
        self.tree.write("tests/sim/fs.h", "#pragma once\n")
        self.tree.append("services/role/role.c", '#include "tests/sim/fs.h"\n')
        self.expect(layers.check, "only tests may include test headers")

    def test_unit_tests_see_private_headers_and_the_simulator_does_not(self):
        private = '#include "services/role/engine/private.h"\n'
        self.tree.write("tests/unit/engine/engine_test.c", private)
        self.expect(layers.check)
        self.tree.write("tests/sim/world.c", private)
        self.expect(layers.check, "tests/sim/world.c", "private to its directory")


class ExternalApis(TidyTest):
    def test_valid_tree_passes(self):
        self.tree.compile()
        self.expect(symbols.check_external_apis)

    def test_fails_if_nothing_is_built(self):
        self.expect(symbols.check_external_apis, "build first")

    def test_external_call_outside_the_allowed_paths_is_found(self):
        for call, api in (("zmq_ctx_new", "ZeroMQ"), ("czmq_version", "ZeroMQ"),
                          ("grpc_init", "gRPC"), ("gpr_free", "gRPC"), ("mdb_env_open", "LMDB"),
                          ("MHD_start_daemon", "libmicrohttpd"), ("pthread_create", "threads"),
                          ("clock_gettime", "clocks"), ("fdatasync", "files"),
                          ("openat", "files")):
            with self.subTest(call):
                self.setUp()
                self.tree.append("services/role/role.c",
                                 f"void {call}(void);\nvoid hidden(void)\n{{\n    {call}();\n}}\n")
                self.tree.compile("role")
                self.expect(symbols.check_external_apis, "services/role/role.c", call, api)

    def test_external_header_outside_the_allowed_paths_is_found(self):
        for header in ("zmq.h", "czmq.h", "grpc/grpc.h", "microhttpd.h", "lmdb.h", "pthread.h"):
            with self.subTest(header):
                self.setUp()
                self.tree.append("services/role/role.h", f"#include <{header}>\n")
                self.expect(symbols.check_includes, "services/role/role.h", header)

    def test_external_header_in_an_allowed_path_passes(self):
        self.tree.write("common/env_zmq/net_zmq.c", "#include <zmq.h>\n")
        self.tree.write("services/gateway/grpc/server.c", "#include <grpc/grpc.h>\n")
        self.expect(symbols.check_includes)


class Purity(TidyTest):
    def test_valid_tree_passes(self):
        self.tree.compile()
        self.expect(symbols.check_purity)

    def test_fails_if_nothing_is_built(self):
        problems = self.tree.problems(symbols.check_purity)
        self.assertEqual(len(problems), 2)
        self.assertIn("is not built", problems[0])

    def add_to_engine(self, text):
        self.tree.append("services/role/engine/engine.c", text)
        self.tree.compile("engine")

    def test_a_writable_global_is_found(self):
        self.add_to_engine("int engine_count;\n")
        self.expect(symbols.check_purity, "engine.c.o", "writable data: engine_count")

    def test_an_initialized_static_is_found(self):
        self.add_to_engine("static int last = 4;\n"
                           "int engine_last(void)\n{\n    return last++;\n}\n")
        self.expect(symbols.check_purity, "writable data: last")

    def test_a_thread_local_is_found(self):
        self.add_to_engine("_Thread_local int engine_mine;\n")
        self.expect(symbols.check_purity, "writable data: engine_mine")

    def test_a_common_symbol_is_found(self):
        self.add_to_engine("__attribute__((common)) int engine_common;\n")
        self.expect(symbols.check_purity, "writable data: engine_common")

    def test_a_system_call_is_found(self):
        self.add_to_engine("long time(long *);\nlong engine_now(void)\n{\n    return time(0);\n}\n")
        self.expect(symbols.check_purity, "references time")

    def test_a_call_to_a_higher_layer_is_found(self):
        self.add_to_engine("int role_run(void);\n"
                           "int engine_up(void)\n{\n    return role_run();\n}\n")
        self.expect(symbols.check_purity, "references role_run")


class Cycles(unittest.TestCase):
    @staticmethod
    def cycle_members(*calls):
        """Returns the files in cycles, given `calls` as (caller, callee) pairs. Each file defines
        one function with the same name as the file."""
        names = {name for call in calls for name in call}
        return symbols.files_in_cycles(
            [symbols.Symbol(name, ".text", name) for name in names]
            + [symbols.Symbol(caller, "*UND*", called) for caller, called in calls])

    def test_acyclic_calls_pass(self):
        self.assertEqual(self.cycle_members(("a", "b"), ("a", "c"), ("b", "c")), [])

    def test_only_the_files_in_a_cycle_are_reported(self):
        self.assertEqual(self.cycle_members(("top", "a"), ("a", "b"), ("b", "c"), ("c", "a"),
                                            ("c", "leaf")), ["a", "b", "c"])


class Simulator(TidyTest):
    def link(self, *libraries):
        source = os.path.join(self.tree.source, "services/role/role.c")
        target = os.path.join(self.tree.build, "tests/sim/norikv-sim")
        os.makedirs(os.path.dirname(target))
        subprocess.run(["gcc", "-shared", "-fPIC", "-I", self.tree.source, "-Wl,--no-as-needed",
                        "-o", target, source, *libraries], check=True)

    def test_simulator_without_io_libraries_passes(self):
        self.link("-lpthread")
        self.expect(symbols.check_simulator)

    def test_simulator_linked_with_an_io_library_fails(self):
        self.link("-lzmq")
        self.expect(symbols.check_simulator, "libzmq")

    def test_fails_if_nothing_is_built(self):
        self.expect(symbols.check_simulator, "is not built")


class Files(TidyTest):
    def test_valid_tree_passes(self):
        for check in (files.check_links, files.check_built, files.check_git, files.check_words,
                      files.check_columns):
            self.expect(check)

    def test_broken_links_are_found(self):
        for link in ("gone.md", "services/role/engine/README.md#gone", "../outside.md", "#nowhere"):
            with self.subTest(link):
                self.setUp()
                self.tree.append("README.md", f"[dead]({link})\n")
                self.expect(files.check_links, "README.md", link)

    def test_external_links_and_links_in_code_are_ignored(self):
        self.tree.append("README.md", "[x](https://x.example/y)\n```\n[a](b)\n```\n`[c](d)`\n")
        self.expect(files.check_links)

    def test_a_source_missing_from_the_build_is_found(self):
        self.tree.write("services/role/engine/forgotten.c", "")
        self.expect(files.check_built, "forgotten.c")

    def test_a_source_in_a_comment_is_not_built(self):
        self.tree.write("services/role/engine/forgotten.c", "")
        self.tree.append("services/role/engine/CMakeLists.txt", "# forgotten.c\n")
        self.expect(files.check_built, "forgotten.c")

    def test_a_source_of_a_program_is_built(self):
        self.tree.write("services/role/made.c", "")
        self.expect(files.check_built, "made.c")
        self.tree._write(os.path.join(self.tree.build, "programs.txt"),
                         PROGRAMS + "role-made|services|role/made.c|role\n")
        self.expect(files.check_built)

    def test_an_untracked_file_is_found(self):
        for command in (["init", "-q"], ["add", "."]):
            subprocess.run(["git", *command], cwd=self.tree.source, check=True)
        self.expect(files.check_git)
        self.tree.write("services/role/new.c", "")
        self.expect(files.check_git, "services/role/new.c")

    def test_forbidden_words_are_found(self):
        for word in ("TO" + "DO", "FIX" + "ME", "X" + "XX", "/wo" + "rk/", "../sha" + "red"):
            with self.subTest(word):
                self.setUp()
                self.tree.append("services/role/role.c", f"/* {word} later */\n")
                self.expect(files.check_words, "services/role/role.c:", word)

    def test_a_literal_log_message_in_the_simulator_is_found(self):
        self.tree.write("tests/sim/hooks.c", "bool a = strcmp(message, LOG_JOINED) == 0;\n")
        self.expect(files.check_simulator_messages)
        self.tree.append("tests/sim/hooks.c", 'bool b = strstr(message, "joined") != NULL;\n')
        self.expect(files.check_simulator_messages, "tests/sim/hooks.c:2")

    def test_an_import_of_a_test_program_is_found(self):
        self.tree.write("tests/system/a_test.py", "from support import harness\n")
        self.expect(files.check_test_imports)
        for line in ("import b_test", "import os, b_test as b", "    from b_test import Client"):
            with self.subTest(line):
                self.tree.write("tests/system/a_test.py", f"import unittest\n{line}\n")
                self.expect(files.check_test_imports, "tests/system/a_test.py:2")

    def test_a_long_line_is_found(self):
        self.tree.append("services/role/role.c", f"/* {'x' * 94} */\n")
        self.expect(files.check_columns)
        self.tree.append("services/role/role.c", f"/* {'ä' * 95} */\n")
        self.expect(files.check_columns, "101 columns")

    def test_formatting_is_checked(self):
        self.tree.write(".clang-format", "BasedOnStyle: LLVM\nIndentWidth: 4\n"
                        "BreakBeforeBraces: Linux\nSortIncludes: false\n"
                        "AllowShortFunctionsOnASingleLine: None\n")
        self.expect(files.check_format)
        self.tree.append("services/role/role.c", "int  badly;\n")
        self.expect(files.check_format, "services/role/role.c")


class Settings(TidyTest):
    TABLE = """\
        static const struct config_key keys[] = {
            {.name = "role.count",
             FIELD(role.count),
             .help = "Number of items."},
            {.name = "role.later",
             FIELD(role.later),
             .unused = true,
             .help = "Reserved."},
        };
        """

    def setUp(self):
        super().setUp()
        self.tree.write("common/config/table.c", self.TABLE)
        self.tree.append("services/role/role.c", "int count = config->role.count;\n")

    def test_valid_tree_passes(self):
        self.expect(settings.check)

    def test_an_unread_key_is_found(self):
        self.tree.write("services/role/role.c", "int count = config->role.counter;\n")
        self.expect(settings.check, "role.count is never read")

    def test_reads_inside_the_config_library_do_not_count(self):
        self.tree.write("services/role/role.c", "")
        self.tree.write("common/config/check.c", "int count = config->role.count;\n")
        self.expect(settings.check, "role.count is never read")

    def test_fails_if_no_keys_are_found(self):
        self.tree.write("common/config/table.c", "")
        self.expect(settings.check, "no keys found")


class Hardening(unittest.TestCase):
    def test_each_missing_protection_is_detected(self):
        source = '#include <stdio.h>\nint main(void) { int n = 0; return printf("%p", &n); }\n'
        hardened = ("-O1", "-fPIE", "-pie", "-fstack-protector-strong", "-D_FORTIFY_SOURCE=2",
                    "-Wl,-z,relro,-z,now")
        for flag, missing in (("-g", []), ("-no-pie", ["PIE"]),
                              ("-fno-stack-protector", ["the stack protector"]),
                              ("-U_FORTIFY_SOURCE", ["fortified calls"]),
                              ("-Wl,-z,norelro", ["RELRO"]), ("-Wl,-z,lazy", ["BIND_NOW"]),
                              ("-Wl,-z,execstack", ["a non-executable stack"])):
            with self.subTest(flag), tempfile.TemporaryDirectory() as directory:
                program = os.path.join(directory, "program")
                subprocess.run(["gcc", *hardened, flag, "-o", program, "-xc", "-"], input=source,
                               text=True, check=True)
                self.assertEqual(hardening.missing_protections(program), missing)

    def test_interposition_and_lookups_are_detected(self):
        for source, found in (("int main(void) { return 0; }", []),
                              ("int accept4(void) { return 0; } int main(void) {}", ["accept4"]),
                              ('#include <dlfcn.h>\nint main(void) { dlsym(0, "x"); }', ["dlsym"])):
            with self.subTest(source), tempfile.TemporaryDirectory() as directory:
                program = os.path.join(directory, "program")
                subprocess.run(["gcc", "-o", program, "-xc", "-"], input=source, text=True,
                               check=True)
                self.assertEqual(hardening.library_symbols(program), found)


if __name__ == "__main__":
    unittest.main()
