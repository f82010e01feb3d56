"""Runs the commands in the README, the tutorials, the how-to guides and the HTTP reference.

Each page runs in one shell, with its own directory, network namespace and PID namespace. Every
command in an `sh` block must succeed. In a `console` block, commands start with "$ " and must
also print the output that follows them, apart from version numbers.

A comment of the form <!-- test: DIRECTIVE --> adds a step that the reader does not see:

  run COMMAND          Run the command.
  until COMMAND        Repeat the command until it succeeds.
  include PAGE#ANCHOR  Run one section of another page.
  provide NAME         Provide software that the reader downloads: etcdctl, the dependencies of the
                       Go client (go), or the TypeScript or Python client (node, python).

These directives apply to the next block:

  skip REASON          Do not run the block.
  save FILE            Write the block to a file.
  poll                 Repeat each command until it has the expected result. Use this only where
                       the text tells the reader to wait, or where the state may still be settling.
  expect-failure       The last command must fail.
  variable-output      Do not compare the output.

With NK_RECORD=1, the test replaces the output in the pages with the actual output."""

import dataclasses
import os
import re
import select
import shlex
import shutil
import subprocess
import unittest

from support import etcd, golang, harness, namespaces, node_client

DOCS = harness.SOURCE / "deploy/docs"
PAGES = (harness.SOURCE / "README.md", DOCS / "reference/http.md",
         *sorted(DOCS.glob("tutorials/*.md")), *sorted(DOCS.glob("how-to/*.md")))
RECORD = os.environ.get("NK_RECORD") == "1"
ITEM = re.compile(r"^<!-- test: (?P<directive>\S+) ?(?P<argument>[^\n]*?) -->$|"
                  r"^```(?P<language>\w+)\n(?P<body>.*?)^```$", re.MULTILINE | re.DOTALL)
BLOCK_DIRECTIVES = {"skip", "save", "poll", "expect-failure", "variable-output"}


@dataclasses.dataclass
class Step:
    command: str
    poll: bool = False
    fails: bool = False
    # The expected output, or None if any output is acceptable.
    output: str = None
    # The position of the output in the page, or None if the page shows no output.
    span: tuple = None


def shell_commands(script):
    """Splits a script into its top-level commands."""
    command = ""
    for line in script.splitlines(keepends=True):
        command += line
        if command.strip() and not line.endswith("\\\n") and subprocess.run(
                ["bash", "-n", "-c", command], capture_output=True, check=False).returncode == 0:
            yield command.strip()
            command = ""
    assert not command.strip(), f"incomplete command: {command}"


def block_steps(block, options):
    if "skip" in options:
        assert options["skip"], "a skipped block needs a reason"
        return []
    if "save" in options:
        return [Step(f"printf %s {shlex.quote(block['body'])} >{options['save']}")]
    steps = []
    if block["language"] == "sh":
        steps = [Step(command) for command in shell_commands(block["body"])]
    elif block["language"] == "console":
        for match in re.finditer(r"(?m)^\$ (.*)\n((?:(?!\$ ).*\n)*)", block["body"]):
            span = tuple(block.start("body") + offset for offset in match.span(2))
            compare = not RECORD and "variable-output" not in options
            steps.append(Step(match[1], output=match[2] if compare else None, span=span))
    for step in steps:
        step.poll = "poll" in options
        step.fails = "expect-failure" in options and step is steps[-1]
    return steps


def included_steps(page, link):
    path, anchor = link.split("#")
    other = page.parent / path
    section = next(section for section in re.split("\n###? ", other.read_text("utf-8"))
                   if section.split("\n")[0].lower().replace(" ", "-") == anchor)
    # The section only sets up a cluster for this page, so fewer shards suffice and save time.
    setup = [] if RECORD else [Step("export NORIKV_TOTAL_SHARDS=16")]
    return setup + [dataclasses.replace(step, span=None) for step in parse_steps(other, section)]


def provide_etcdctl():
    return f"ln -s {shlex.quote(str(etcd.program('3.5', 'etcdctl')))} build/release/etcdctl"


def provide_go():
    # Go's build cache is effective only if the paths are the same in every run.
    workspace = golang.Workspace(harness.BUILD / "tests/system/manual-go")
    variables = {**workspace.serve_modules(), "GOCACHE": workspace.go("env", "GOCACHE").strip()}
    # The first build of gRPC can take longer than one command of a page may take.
    golang.run("go", "build", "-mod=mod", ".", cwd=workspace.client, **variables)
    return shlex.join(("export", *(f"{name}={value}" for name, value in variables.items())))


def provide_node():
    client = shlex.quote(str(node_client.build()))
    # The shell has a fixed PATH, which may not contain Node.js.
    programs = shlex.join(map(shutil.which, ("node", "npx")))
    return (f"ln -s {programs} ../release && "
            f"mkdir node_modules && ln -s {client} node_modules/norikv-client && "
            f"ln -s {client}/node_modules/{{.bin,@types}} node_modules")


def provide_python():
    return "export PYTHONPATH=$PWD/proto/clients/python"


# Each function prepares a program or a library, and returns the command that makes it available.
PROVIDERS = {"etcdctl": provide_etcdctl, "go": provide_go, "node": provide_node,
             "python": provide_python}


def parse_steps(page, text):
    steps, options = [], {}
    for item in ITEM.finditer(text):
        directive = item["directive"]
        if directive is None:
            steps += block_steps(item, options)
            options = {}
        elif directive == "include":
            steps += included_steps(page, item["argument"])
        elif directive == "provide":
            steps.append(Step(PROVIDERS[item["argument"]]()))
        elif directive in ("run", "until"):
            steps.append(Step(item["argument"], poll=directive == "until"))
        else:
            assert directive in BLOCK_DIRECTIVES, f"{page}: unknown directive {directive}"
            options[directive] = item["argument"]
    return steps


def without_versions(text):
    """Masks key versions, which depend on the number of elections, and release numbers. IP
    addresses are not masked."""
    return re.sub(r'(?<![\d.])\d+(\.\d+){1,2}(?!\.?\d)|"(term|index)":\d+', "VERSION", text)


class Shell:
    """A shell in a directory that resembles a clone with a release build. Closing the shell kills
    every process that it has started."""

    def __init__(self, name):
        self.directory = harness.make_directory(name)
        for path in ("deploy", "proto"):
            (self.directory / path).symlink_to(harness.SOURCE / path)
        build = self.directory / "build/release"
        build.mkdir(parents=True)
        (build / "bin").symlink_to(harness.BUILD / "bin")
        # The programs are already built, so deploy/quickstart may only check the tools' versions.
        (build / "gcc").symlink_to(shutil.which("gcc"))
        cmake = shlex.quote(shutil.which("cmake"))
        (build / "cmake").write_text(f'#!/bin/sh\n[ "$1" != --version ] || {cmake} "$1"\n', "utf-8")
        (build / "cmake").chmod(0o755)
        environment = {"PATH": f"{build}:{build}/bin:/usr/bin:/usr/sbin:/bin:/sbin",
                       "PWD": str(self.directory),
                       **{key: value for key, value in os.environ.items() if "SAN_OPTIONS" in key}}
        # The PID namespace needs its own /proc, which LeakSanitizer and deploy/quickstart read.
        self.process = subprocess.Popen(
            harness.with_parent_death_signal(
                *namespaces.unshare("--net", "--pid", "--mount-proc", "--kill-child"), "bash"),
            cwd=self.directory, env=environment, text=True, stdin=subprocess.PIPE,
            stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.count = 0

    def run(self, command):
        """Returns the exit status and the output of a command."""
        self.count += 1
        path = self.directory / f"command-{self.count}.log"
        print(f"eval {shlex.quote(command)} </dev/null >{shlex.quote(str(path))} 2>&1; echo $?",
              file=self.process.stdin, flush=True)
        if not select.select([self.process.stdout], [], [], harness.TIMEOUT_S)[0]:
            raise harness.WaitTimeout(f"the command did not finish: {command}")
        status = int(self.process.stdout.readline())
        # The shell reports a killed background job in the output of a later command.
        output = re.sub(r"bash: line \d+: +\d+ Killed.*\n", "", path.read_text("utf-8"))
        return status, "".join(f"{line}\n" for line in output.splitlines())

    def close(self):
        self.process.kill()
        self.process.communicate()


class Pages(unittest.TestCase):
    def run_step(self, shell, step):
        """Runs a step and returns its output."""
        status, output = None, None

        def has_expected_result():
            nonlocal status, output
            status, output = shell.run(step.command)
            return (status != 0) == step.fails and (
                step.output is None or without_versions(output) == without_versions(step.output))
        try:
            passed = harness.wait_for(has_expected_result, step.command) if step.poll \
                else has_expected_result()
        except harness.WaitTimeout:
            passed = False
        self.assertTrue(passed, f"\n$ {step.command}\n{output}exit status: {status}\n"
                                f"expected output:\n{step.output}")
        return output

    def run_page(self, page):
        text = page.read_text("utf-8")
        shell = Shell(page.stem)
        self.addCleanup(shell.close)
        steps = [Step("ip link set lo up"), *parse_steps(page, text)]
        results = [(step.span, self.run_step(shell, step)) for step in steps]
        if RECORD:
            for span, output in reversed(results):
                if span is not None:
                    text = text[:span[0]] + output + text[span[1]:]
            page.write_text(text, "utf-8")


for _page in PAGES:
    setattr(Pages, f"test_{_page.stem.lower().replace('-', '_')}",
            lambda self, page=_page: self.run_page(page))

if __name__ == "__main__":
    namespaces.main()
