"""Checks the Go client's sources, and runs its unit tests, its examples and the code in its
documents. The conformance suite covers its behavior during failures."""

import re
import shutil
import subprocess

from support import golang, harness
from support.golang import CLIENT, MODULE

DRIVER = harness.SOURCE / "tests/system/clients/drivers/go"
BENCHMARK = harness.SOURCE / "tests/bench/go"
MANUAL = harness.SOURCE / "deploy/docs/how-to/go.md"

# Each Go block of the manual becomes a function. Those that wait or need files end with an error.
MANUAL_PROGRAM = """package main

import ("context"; "errors"; "fmt"; "log"; "os"; "time"; norikv "%s")

func main() {
    kv, _ := norikv.New(os.Args[1:])
    for _, example := range []func(context.Context, *norikv.Client) error{%s} {
        ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
        err := example(ctx, kv)
        cancel()
        if err != nil && err != context.DeadlineExceeded && !errors.Is(err, os.ErrNotExist) {
            log.Fatal(err)
        }
    }
}
"""


def code_blocks(page, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", page.read_text("utf-8"))


class GoClient(harness.NodeTest):
    keep_ports = True

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        # Go's build cache is effective only if the paths are the same in every run.
        cls.directory = harness.BUILD / "tests/system/go-client"
        shutil.rmtree(cls.directory, ignore_errors=True)
        cls.workspace = golang.Workspace(cls.directory)
        shutil.copytree(DRIVER, cls.workspace.client / "driver")
        shutil.copytree(BENCHMARK, cls.workspace.client / "bench")

    def test_gofmt_and_vet(self):
        # The generated file is omitted, because releases of gofmt format its comments differently.
        sources = [*CLIENT.glob("*.go"), DRIVER, BENCHMARK]
        self.assertEqual(golang.run("gofmt", "-d", *sources, cwd=CLIENT), "")
        self.workspace.go("vet", "-race", ".", "./driver", "./bench")

    @harness.long_only("go-client")
    def test_other_operating_systems(self):
        self.workspace.go("vet", ".", GOOS="darwin")
        if "golang.org/x/sys/windows" in self.workspace.go("list", "-e", "-deps", ".",
                                                           GOOS="windows").split():
            self.skipTest("this gRPC needs golang.org/x/sys/windows, which Debian lacks")
        self.workspace.go("vet", ".", GOOS="windows")

    def test_the_generated_code_is_current(self):
        committed = (CLIENT / "internal/pb/kv.pb.go").read_text("utf-8")
        if golang.run("protoc-gen-go", "--version", cwd=CLIENT).strip() not in committed:
            self.skipTest("the messages are generated with the protoc-gen-go of Debian 12")
        golang.run(CLIENT / "generate", self.directory, cwd=CLIENT)
        self.assertTrue((self.directory / "kv.pb.go").read_text("utf-8") == committed,
                        "kv.pb.go is out of date; run proto/clients/go/generate")

    def test_unit_tests_and_examples_under_the_race_detector(self):
        self.workspace.go("test", "-race", "-count=1", ".", NORIKV_ENDPOINT=self.node.endpoint)

    def test_the_manual(self):
        functions = [f"func(ctx context.Context, kv *norikv.Client) error {{\n{block}return nil}}"
                     for block in code_blocks(MANUAL, "go")]
        program = self.directory / "manual.go"
        program.write_text(MANUAL_PROGRAM % (MODULE, ",".join(functions)), "utf-8")
        self.assertEqual(self.workspace.go("run", "-race", program, self.node.endpoint),
                         "true\norders: 1\n2500\n2500 2500\nmap[]\n")

    def test_the_readme_leads_from_the_archive_to_a_running_module(self):
        project = self.directory / "project"
        subprocess.run([harness.SOURCE / "deploy/release", "clients", project, "go"], check=True)
        readme = CLIENT / "README.md"
        (project / "main.go").write_text(
            code_blocks(readme, "go")[0].replace("127.0.0.1:7447", self.node.endpoint), "utf-8")
        output = golang.run("sh", "-ec", "".join(code_blocks(readme, "sh")), cwd=project,
                            **self.workspace.serve_modules())
        self.assertTrue(output.endswith(code_blocks(readme, "text")[0]), output)


if __name__ == "__main__":
    harness.main()
