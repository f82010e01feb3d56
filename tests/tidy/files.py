"""Checks the source tree for broken links, sources missing from the build, untracked files,
forbidden words, long lines and formatting errors."""

import os
import re
import shutil
import subprocess

COLUMNS_MAX = 100
TEXT_SUFFIXES = (".c", ".h", ".S", ".py", ".sh", ".proto", ".md", ".txt", ".yaml", ".yml", ".json",
                 ".cmake", ".in")
CODE_SUFFIXES = (".c", ".h", ".S", ".py", ".proto")
GENERATED_SUFFIX = "_pb2.py"
# The version is fixed because versions format casts and macros differently.
CLANG_FORMAT = "clang-format-19"

# The patterns are split into pieces so that this file does not match them.
FORBIDDEN = {
    "unfinished work": re.compile(r"\b(TO" r"DO|FIX" r"ME|X" r"XX)\b"),
    "machine-specific path": re.compile(r"/wo" r"rk/|/ho" r"me/\w|\.\./sha" r"red"),
}


def _is_text(file):
    return file.endswith(TEXT_SUFFIXES) or "." not in os.path.basename(file)


def check_links(tree):
    problems = []
    for file in tree.files:
        if file.endswith(".md"):
            text = _without_code(tree.read(file))
            for target in re.findall(r'(?:\]\(|\bsrc(?:set)?=")([^)"\s]+)[)"]', text):
                if not re.match(r"\w+:", target) and not _link_is_valid(tree, file, target):
                    problems.append(f"{file}: broken link {target}")
    return problems


def _without_code(text):
    without_blocks = re.sub(r"^```.*?^```", "", text, flags=re.DOTALL | re.MULTILINE)
    return re.sub(r"`[^`\n]*`", "", without_blocks)


def _link_is_valid(tree, file, target):
    path, _, anchor = target.partition("#")
    linked = os.path.normpath(os.path.join(os.path.dirname(file), path)) if path else file
    if linked.startswith("..") or not tree.exists(linked):
        return False
    return not anchor or not linked.endswith(".md") or anchor in _anchors(tree.read(linked))


def _anchors(text):
    """Returns the anchors that a Git hosting service generates for Markdown headings."""
    found = set()
    for heading in re.findall(r"^#+\s+(.*?)\s*$", text, re.MULTILINE):
        words = re.sub(r"[^\w\- ]", "", heading.lower())
        found.add(words.replace(" ", "-"))
    return found


def check_built(tree):
    return [f"{file}: not listed in any CMakeLists.txt" for file in tree.files
            if file.endswith((".c", ".S")) and file not in tree.named_sources]


def check_git(tree):
    """Reports untracked files, because a build that depends on them fails in a fresh clone."""
    if not tree.is_git():
        return []
    untracked = tree.git_files("--others", "--exclude-standard")
    return [f"{file}: not tracked by git" for file in untracked]


def check_words(tree):
    problems = []
    for file in tree.files:
        if not _is_text(file):
            continue
        for number, line in enumerate(tree.read(file).splitlines(), 1):
            for description, pattern in FORBIDDEN.items():
                match = pattern.search(line)
                if match:
                    problems.append(f"{file}:{number}: {description}: {match.group(0)}")
    return problems


def check_simulator_messages(tree):
    """Reports simulator code that compares a log message with a string literal, because rewording
    the message would silently disable the check."""
    return [f"{file}:{number}: log message compared with a literal; use a shared constant"
            for file in tree.files if file.startswith("tests/sim/") and file.endswith(".c")
            for number, line in enumerate(tree.read(file).splitlines(), 1)
            if re.search(r'\bstr(str|n?cmp)\(message, "', line)]


def check_test_imports(tree):
    """Reports imports of a system test program, because shared code belongs in support/."""
    return [f"{file}:{number}: imports a test program; move the shared code to tests/system/support"
            for file in tree.files if file.startswith("tests/") and file.endswith(".py")
            for number, line in enumerate(tree.read(file).splitlines(), 1)
            if re.match(r"\s*(from|import) ([\w.]+, )*[\w.]+_test\b", line)]


def check_columns(tree):
    problems = []
    for file in tree.files:
        if file.endswith(CODE_SUFFIXES) and not file.endswith(GENERATED_SUFFIX):
            for number, line in enumerate(tree.read(file).splitlines(), 1):
                if len(line) > COLUMNS_MAX:
                    problems.append(f"{file}:{number}: line has {len(line)} columns; "
                                    f"the limit is {COLUMNS_MAX}")
    return problems


def check_format(tree):
    program = shutil.which(CLANG_FORMAT)
    if program is None:
        return [f"{CLANG_FORMAT} is not installed; run deploy/install-deps test"]
    sources = [tree.path(file) for file in tree.files if file.endswith((".c", ".h"))]
    if not sources:
        return []
    half = (len(sources) + 1) // 2
    runs = [subprocess.Popen([program, "--dry-run", *part], cwd=tree.source, text=True,
                             stderr=subprocess.PIPE)
            for part in (sources[:half], sources[half:]) if part]
    problems = {}
    for run in runs:
        for line in run.communicate()[1].splitlines():
            if "[-Wclang-format-violations]" in line:
                path, number = line.split(":")[:2]
                problems.setdefault(os.path.relpath(path, tree.source), number)
    return [f"{file}:{number}: not formatted; run {CLANG_FORMAT} -i"
            for file, number in problems.items()]
