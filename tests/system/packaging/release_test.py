"""Checks the GitHub workflows with actionlint, and runs deploy/release in a small sample tree."""

import fnmatch
import hashlib
import json
import re
import shutil
import subprocess
import tarfile
import unittest

import yaml

from support import harness, manifests

CHANGELOG = "# Changelog\n\n## 1.2.3\n\n### Fixed\n\n- New entry.\n\n## 1.2.2\n\n- Old entry.\n"
CHART = 'apiVersion: v2\nname: norikv\nversion: 1.2.3\nappVersion: "1.2.3"\n'


def run(*words, cwd):
    return subprocess.run(words, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                          text=True, timeout=harness.TIMEOUT_S, check=False)


def requires(program, package):
    return unittest.skipUnless(
        shutil.which(program), f"requires {program}; run `micromamba create -p DIR -c conda-forge "
        f"{package}` and add DIR/bin to PATH")


def jobs_of(workflow):
    text = (harness.SOURCE / ".github/workflows" / workflow).read_text("utf-8")
    return yaml.safe_load(text)["jobs"]


def job_text(workflow, job):
    """Returns the scripts and the inputs of a job's steps, in order and without comments."""
    return "\n".join(str(step.get("run") or step.get("with"))
                     for step in jobs_of(workflow)[job]["steps"])


def long_tests(option):
    """Returns the names that `tests/run long` prints with this option."""
    result = run("tests/run", "long", option, cwd=harness.SOURCE)
    assert result.returncode == 0, result.stdout
    return {line.split()[0] for line in result.stdout.splitlines()}


class Workflows(unittest.TestCase):
    def test_ci_installs_helm_and_actionlint_before_the_tests(self):
        for package in ("kubernetes-helm", "actionlint"):
            self.assertRegex(job_text("ci.yml", "test"), rf"(?s){package}=.*\.ci/run")

    def test_every_job_that_compiles_installs_the_toolchain_first(self):
        compiles = re.compile(r"\.ci/run|tests/run(?! long --list)|deploy/release package")
        checked = 0
        for path in (harness.SOURCE / ".github/workflows").iterdir():
            for name, job in jobs_of(path.name).items():
                used = []
                for step in job.get("steps", ()):
                    used.append(step.get("uses"))
                    if compiles.search(step.get("run", "")):
                        self.assertIn("./.github/actions/toolchain", used, f"{path.name}: {name}")
                        checked += 1
        self.assertGreater(checked, 0)

    def test_the_images_are_started_before_they_are_pushed(self):
        self.assertRegex(job_text("release.yml", "images"),
                         r"(?s)release images.*release smoke-test")
        self.assertIn("release push", job_text("release.yml", "publish"))
        self.assertIn("images", jobs_of("release.yml")["publish"]["needs"])

    def test_the_client_packages_are_published(self):
        self.assertIn("release clients build/dist", job_text("release.yml", "clients"))
        self.assertIn("clients", jobs_of("release.yml")["publish"]["needs"])

    def test_each_package_is_published_with_an_sbom(self):
        self.assertRegex(job_text("release.yml", "package"),
                         r"(?s)release package.*release sbom build/dist.*'path': 'build/dist'")

    def test_ci_covers_each_debian_release_that_has_a_package(self):
        self.assertEqual(jobs_of("ci.yml")["test"]["strategy"]["matrix"]["debian"],
                         jobs_of("release.yml")["package"]["strategy"]["matrix"]["debian"])

    def test_the_required_long_tests_run_weekly_and_before_a_release_without_skips(self):
        for workflow in ("scheduled.yml", "release.yml"):
            self.assertEqual(jobs_of(workflow)["long"]["uses"], "./.github/workflows/long.yml")
        self.assertIn("long", jobs_of("release.yml")["publish"]["needs"])
        self.assertIn("--list-required", job_text("long.yml", "list"))
        self.assertEqual(jobs_of("long.yml")["test"]["steps"][-1]["env"]["NK_FORBID_SKIPS"], 1)

    def test_a_long_test_is_required_unless_it_is_listed_as_optional(self):
        names, required = (long_tests(option) for option in ("--list", "--list-required"))
        text = (harness.SOURCE / "tests/runner/optional_long_tests.txt").read_text("utf-8")
        optional = set()
        for pattern in re.sub("#.*", "", text).split():
            self.assertTrue(fnmatch.filter(names, pattern), f"no long test matches {pattern}")
            optional.update(fnmatch.filter(names, pattern))
        self.assertEqual(required, names - optional)
        self.assertLessEqual({"etcd-apiserver", "etcd-differential", "etcd-suite", "hostile-tenant",
                              "overwrites", "patroni", "upgrade"}, required)

    @requires("actionlint", "actionlint")
    def test_actionlint_accepts_the_workflows(self):
        workflows = sorted((harness.SOURCE / ".github/workflows").iterdir())
        self.assertIn("release.yml", [path.name for path in workflows])
        result = run("actionlint", *workflows, cwd=harness.SOURCE)
        self.assertEqual(result.returncode, 0, result.stdout)


class ReleaseScript(unittest.TestCase):
    def setUp(self):
        self.root = harness.make_directory(self.id().rsplit(".", 1)[-1])
        (self.root / "deploy/helm/norikv/templates").mkdir(parents=True)
        shutil.copy(harness.SOURCE / "deploy/release", self.root / "deploy")
        self.write("CMakeLists.txt", "project(norikv VERSION 1.2.3 LANGUAGES C)\n")
        self.write("deploy/CHANGELOG.md", CHANGELOG)
        self.write("deploy/helm/norikv/Chart.yaml", CHART)
        shutil.copy(harness.SOURCE / "deploy/helm/norikv/values.yaml",
                    self.root / "deploy/helm/norikv")

    def write(self, name, text):
        (self.root / name).write_text(text, encoding="utf-8")

    def expect_success(self, *words):
        result = run("deploy/release", *words, cwd=self.root)
        self.assertEqual(result.returncode, 0, result.stdout)

    def expect_failure(self, message, *words):
        result = run("deploy/release", *words, cwd=self.root)
        self.assertEqual(result.returncode, 1, result.stdout)
        self.assertIn(message, result.stdout)

    def test_the_tag_must_match_the_version(self):
        self.expect_success("check", "v1.2.3")
        for tag in ("v1.2.4", "1.2.3", "v1.2.30", "v1.2.3-rc1", ""):
            self.expect_failure("requires the tag v1.2.3", "check", tag)

    def test_the_chart_must_match_the_version(self):
        for field, line in (("version", "version: 1.2.3"), ("appVersion", 'appVersion: "1.2.3"')):
            self.write("deploy/helm/norikv/Chart.yaml", CHART.replace(line, f"{field}: 1.2.2"))
            self.expect_failure(f" {field} in deploy/helm/norikv/Chart.yaml", "check", "v1.2.3")

    def test_the_changelog_must_describe_the_version(self):
        self.write("deploy/CHANGELOG.md", CHANGELOG.replace("1.2.3", "1.2.30"))
        self.expect_failure("no entries for 1.2.3", "check", "v1.2.3")
        self.write("deploy/CHANGELOG.md", f"## Unreleased\n\n- Pending entry.\n\n{CHANGELOG}")
        self.expect_failure("Unreleased section", "check", "v1.2.3")

    def test_the_notes_contain_only_the_entries_of_the_version(self):
        self.expect_success("notes", "notes.md")
        self.assertEqual((self.root / "notes.md").read_text("utf-8").strip(),
                         "### Fixed\n\n- New entry.")

    def test_the_links_in_the_notes_refer_to_the_tag(self):
        self.write("deploy/CHANGELOG.md",
                   "## 1.2.3\n[a](docs/a.md#b), [c](../README.md), [d](#e), [f](https://g.test)\n")
        result = run("env", "SOURCE_URL=https://github.com/owner/norikv", "deploy/release", "notes",
                     "notes.md", cwd=self.root)
        self.assertEqual(result.returncode, 0, result.stdout)
        base = "https://github.com/owner/norikv/blob/v1.2.3/deploy"
        self.assertEqual((self.root / "notes.md").read_text("utf-8"),
                         f"[a]({base}/docs/a.md#b), [c]({base}/../README.md), "
                         f"[d]({base}/CHANGELOG.md#e), [f](https://g.test)\n")

    def test_each_client_gets_a_package_with_a_checksum(self):
        manifests.require_node()
        package = '{"name": "@norikv/client", "version": "1.2.3", "lockfileVersion": 3, ' \
                  '"packages": {}}'
        for name, text in (("go/go.mod", "module sample\n"), ("node/package.json", package),
                           ("node/package-lock.json", package),
                           ("python/pyproject.toml",
                            '[project]\nname = "norikv-client"\nversion = "1.2.3"\n')):
            (self.root / "proto/clients" / name).parent.mkdir(parents=True, exist_ok=True)
            self.write(f"proto/clients/{name}", text)
        self.write("LICENSE", "license\n")
        sources = sorted((self.root / "proto").rglob("*"))
        self.expect_failure("unknown client", "clients", "dist", "rust")
        self.expect_success("clients", "dist")
        self.expect_success("checksums", "dist")
        self.assertCountEqual((self.root / "dist/SHA256SUMS").read_text("utf-8").split()[1::2],
                              ["norikv-go-1.2.3.tar.gz", "norikv-client-1.2.3.tgz",
                               "norikv_client-1.2.3-py3-none-any.whl"])
        with tarfile.open(self.root / "dist/norikv-go-1.2.3.tar.gz") as archive:
            self.assertCountEqual(archive.getnames(),
                                  ["norikv-go", "norikv-go/LICENSE", "norikv-go/go.mod"])
        self.assertEqual(sorted((self.root / "proto").rglob("*")), sources)

    def test_the_checksums_detect_a_modified_file(self):
        dist = self.root / "dist"
        dist.mkdir()
        self.expect_failure("No such file", "checksums", "dist")
        for name in ("norikv_1.2.3_amd64.deb", "norikv-1.2.3.tgz"):
            self.write(f"dist/{name}", name)
        self.expect_success("checksums", "dist")
        verify = ("sha256sum", "--check", "SHA256SUMS")
        self.assertEqual(run(*verify, cwd=dist).stdout.count(": OK"), 2)
        self.write("dist/norikv-1.2.3.tgz", "modified")
        self.assertEqual(run(*verify, cwd=dist).returncode, 1)

    def build_package(self, depends):
        architecture = run("dpkg", "--print-architecture", cwd=self.root).stdout.strip()
        for directory in ("package/DEBIAN", "package/usr/bin", "dist"):
            (self.root / directory).mkdir(mode=0o755, parents=True, exist_ok=True)
        self.write("package/DEBIAN/control",
                   f"Package: norikv\nVersion: 1.2.3\nArchitecture: {architecture}\n"
                   f"Maintainer: test\nDescription: test\nDepends: {depends}\n")
        shutil.copy("/bin/true", self.root / "package/usr/bin/norikvctl")
        result = run("dpkg-deb", "--build", "package", "dist/norikv_1.2.3.deb", cwd=self.root)
        self.assertEqual(result.returncode, 0, result.stdout)

    @unittest.skipUnless(shutil.which("dpkg-deb"), "requires dpkg")
    def test_the_sbom_lists_the_installed_dependencies_of_the_package(self):
        shutil.copy(harness.SOURCE / "deploy/sbom", self.root / "deploy")
        self.expect_failure("contains no package", "sbom", "dist")
        self.build_package("no-such-package")
        self.expect_failure("no-such-package is not installed", "sbom", "dist")
        self.assertFalse(list(self.root.glob("dist/*.json")))

        self.build_package("no-such-package | libzstd1 (>= 1.0)")
        self.expect_success("sbom", "dist")
        sbom = json.loads((self.root / "dist/norikv_1.2.3.cdx.json").read_text("utf-8"))
        package = sbom["metadata"]["component"]
        self.assertEqual(package["hashes"][0]["content"], hashlib.sha256(
            (self.root / "dist/norikv_1.2.3.deb").read_bytes()).hexdigest())
        self.assertEqual([file["name"] for file in package["components"]], ["/usr/bin/norikvctl"])
        graph = {entry["ref"]: entry["dependsOn"] for entry in sbom["dependencies"]}
        self.assertEqual(graph.pop("norikv"), ["libxxhash-dev", "libzstd1"])
        self.assertIn("libc6", graph["libzstd1"])
        versions = {component["name"]: component["version"] for component in sbom["components"]}
        self.assertEqual(versions.keys(), graph.keys())
        self.assertIn(f"\t{versions['libc6']}\n",
                      run("dpkg-query", "--show", "libc6", cwd=self.root).stdout)

    def test_the_smoke_test_rejects_a_broken_image(self):
        for last_image, status, message in (("echo norikv-admin 1.2.3", 0, ""),
                                            ("echo norikv-admin 1.2.2", 1, "printed"),
                                            ("exit 127", 1, "failed to run")):
            self.write("docker", f"""#!/bin/sh
                for word; do
                    case $word in
                    norikv-admin:1.2.3) {last_image} ;;
                    norikv-*:1.2.3) echo "${{word%:*}} 1.2.3" ;;
                    esac
                done
                """)
            (self.root / "docker").chmod(0o755)
            result = run("env", "DOCKER=./docker", "deploy/release", "smoke-test", cwd=self.root)
            self.assertEqual(result.returncode, status, result.stdout)
            self.assertIn(message, result.stdout)

    def test_the_pushed_images_include_both_architectures(self):
        self.write("docker", '#!/bin/sh\necho "$*" >>calls\n')
        (self.root / "docker").chmod(0o755)
        push = ("env", "DOCKER=./docker", "deploy/release", "push", ".", "r.test")
        for architecture in jobs_of("release.yml")["images"]["strategy"]["matrix"]["architecture"]:
            self.assertIn(f"{architecture}.image.tar is missing", run(*push, cwd=self.root).stdout)
            self.assertFalse((self.root / "calls").exists())
            for target in ("server", *harness.ROLES):
                self.write(f"norikv-{target}-1.2.3-{architecture}.image.tar", "")
        self.assertEqual(run(*push, cwd=self.root).returncode, 0)
        image = "r.test/norikv-admin:1.2.3"
        self.assertEqual((self.root / "calls").read_text("utf-8").splitlines()[-8:], [
            "load --input ./norikv-admin-1.2.3-amd64.image.tar",
            f"tag norikv-admin:1.2.3 {image}-amd64",
            f"push {image}-amd64",
            "load --input ./norikv-admin-1.2.3-arm64.image.tar",
            f"tag norikv-admin:1.2.3 {image}-arm64",
            f"push {image}-arm64",
            f"manifest create {image} {image}-amd64 {image}-arm64",
            f"manifest push --purge {image}"])

    @requires("helm", "kubernetes-helm")
    def test_the_chart_is_packaged_under_its_version(self):
        self.expect_success("chart", "dist")
        self.assertEqual([path.name for path in (self.root / "dist").iterdir()],
                         ["norikv-1.2.3.tgz"])

    @requires("helm", "kubernetes-helm")
    def test_the_packaged_chart_uses_the_pushed_image(self):
        result = run("env", "IMAGE_PREFIX=ghcr.io/owner", "deploy/release", "chart", "dist",
                     cwd=self.root)
        self.assertEqual(result.returncode, 0, result.stdout)
        with tarfile.open(self.root / "dist/norikv-1.2.3.tgz") as package:
            values = yaml.safe_load(package.extractfile("norikv/values.yaml"))
        self.assertEqual(values["image"]["repository"], "ghcr.io/owner/norikv-server")


if __name__ == "__main__":
    harness.main()
