"""Tests the file layout and dependencies of `cmake --install` and the Debian package, and that a
node starts with the command in the systemd unit."""

import os
import re
import shlex
import subprocess
import unittest

from support import harness

PROGRAMS = ("norikv-server", "norikv-gateway", "norikv-shardhost", "norikv-gossip", "norikv-admin",
            "norikvctl")
# This path is relative to the installation prefix.
UNIT = "lib/systemd/system/norikv.service"
FILES = (*(f"bin/{name}" for name in PROGRAMS), UNIT,
         "share/man/man1/norikvctl.1", "share/man/man1/norikv-server.1",
         "share/bash-completion/completions/norikvctl", "share/zsh/vendor-completions/_norikvctl",
         "share/doc/norikv/examples/norikv.yaml", "share/doc/norikv/copyright",
         "share/doc/norikv/docs/how-to/secure.md")


def run(*command, **options):
    done = subprocess.run(command, check=False, text=True, stdout=subprocess.PIPE,
                          stderr=subprocess.STDOUT, timeout=harness.TIMEOUT_S, **options)
    if done.returncode != 0:
        raise AssertionError(f"{command} exited with status {done.returncode}:\n{done.stdout}")
    return done.stdout


def exec_start(unit):
    return shlex.split(re.search(r"^ExecStart=(.*)$", unit.read_text("utf-8"), re.MULTILINE)[1])


class Installed(unittest.TestCase):
    def setUp(self):
        self.directory = harness.make_directory(self.id().rsplit(".", 1)[1][:12])

    def expect_starts(self, program, settings):
        """Runs the unit's command line with free ports and a temporary data directory."""
        units = program.parents[1] / "lib/systemd/system"
        *make, secret, size = exec_start(units / "norikv-secret.service")
        self.assertIn(f"\nLoadCredential=cluster.secret:{secret}\n",
                      (units / "norikv.service").read_text("utf-8"))
        self.assertIn("secret_file: /run/credentials/norikv.service/cluster.secret\n",
                      settings.read_text("utf-8"))
        run(*make, str(self.directory / "copy"), size)
        node = harness.Node(self.directory, "--config", str(settings),
                            "--set", f"cluster.secret_file={self.directory}/copy")
        node.command_path = str(program)
        node.start()
        self.assertEqual(node.stop(), 0)

    def test_install_to_prefix_is_complete(self):
        prefix = self.directory / "prefix"
        run("cmake", "--install", str(harness.BUILD), "--prefix", str(prefix))
        for file in FILES:
            self.assertTrue((prefix / file).is_file(), file)
        links = [page.parent / target for page in (prefix / "share/doc/norikv").rglob("*.md")
                 for target in re.findall(r"\]\(([^)#:]+)[)#]", page.read_text("utf-8"))]
        self.assertGreater(len(links), 100)
        self.assertEqual([link for link in links if not link.exists()], [])
        settings = prefix / "etc/norikv/norikv.yaml"
        command = exec_start(prefix / UNIT)
        self.assertEqual(command, [str(prefix / "bin/norikv-server"), "--config", str(settings)])
        self.assertRegex((prefix / UNIT).read_text("utf-8"), r"(?m)^After=.*\btime-sync\.target\b")
        run("systemd-analyze", "verify", "--man=no", str(prefix / UNIT))
        self.expect_starts(prefix / "bin/norikv-server", settings)
        settings.write_text("node_id: mine\n", "utf-8")
        run("cmake", "--install", str(harness.BUILD), "--prefix", str(prefix))
        self.assertEqual(settings.read_text("utf-8"), "node_id: mine\n")

    def test_debian_package(self):
        run("cpack", "-G", "DEB", "--config", str(harness.BUILD / "CPackConfig.cmake"),
            "-B", str(self.directory))
        packages = list(self.directory.glob("*.deb"))
        self.assertEqual(len(packages), 1)
        package = str(packages[0])
        root = self.directory / "root"
        run("dpkg-deb", "--raw-extract", package, str(root))
        for file in FILES:
            self.assertTrue((root / "usr" / file).is_file(), file)
        self.assertEqual({path.name for path in root.iterdir()}, {"DEBIAN", "etc", "usr"})
        self.assertEqual((root / "DEBIAN/conffiles").read_text("utf-8"),
                         "/etc/norikv/norikv.yaml\n")
        depends = run("dpkg-deb", "--field", package, "Depends")
        for name in ("ca-certificates", "openssl", "libcurl", "libczmq", "libexpat", "libssl",
                     "libgrpc", "libjansson", "liblmdb", "liblz4", "libmicrohttpd", "libprotobuf-c",
                     "libsodium", "libyaml", "libzmq", "libzstd", "libarchive", "libisal",
                     "libunistring"):
            self.assertIn(name, depends)
        self.assertNotIn("libgnutls", depends)
        if not harness.SANITIZED:
            # A search path or a library of the compiler would not exist on other machines.
            self.assertNotRegex(run("readelf", "--dynamic", *(root / "usr/bin").iterdir()),
                                r"RPATH|RUNPATH|libatomic|libgcc_s|libstdc\+\+")
        self.assertEqual(exec_start(root / "usr" / UNIT),
                         ["/usr/bin/norikv-server", "--config", "/etc/norikv/norikv.yaml"])
        for script in ("postinst", "prerm", "postrm"):
            run("sh", "-n", str(root / "DEBIAN" / script))
            self.assertTrue(os.access(root / "DEBIAN" / script, os.X_OK))
            self.assertNotRegex((root / "DEBIAN" / script).read_text("utf-8"), r"systemctl start")
        self.expect_starts(root / "usr/bin/norikv-server", root / "etc/norikv/norikv.yaml")

    @unittest.skipUnless(os.geteuid() == 0, "requires root")
    @unittest.skipIf(harness.SANITIZED, "the container images do not support sanitizer builds")
    def test_image_file_systems_are_self_contained(self):
        programs, files, tools = (self.directory / name for name in ("programs", "files", "tools"))
        run("cmake", "--install", harness.BUILD, "--prefix", "/usr", "--strip",
            env={**os.environ, "DESTDIR": str(programs)})
        run(harness.SOURCE / "deploy/docker/collect", programs, files, tools)
        self.assertTrue((files / "var/lib/dpkg/status.d/libc6").is_file())
        for name in PROGRAMS:
            self.assertIn(harness.version(), run("chroot", files, f"/usr/bin/{name}", "--version"))

    def test_man_page_and_completions_list_every_option(self):
        deploy = harness.SOURCE / "deploy"
        man = (deploy / "man/norikvctl.1").read_text("utf-8").replace("\\-", "-")
        bash = (deploy / "completion/norikvctl.bash").read_text("utf-8")
        zsh = (deploy / "completion/_norikvctl").read_text("utf-8")
        for command in ("put", "get", "delete", "status", "nodes", "shards", "transfer", "move",
                        "remove", "user"):
            options = re.findall(r"^  (--[a-z0-9-]+)", run(harness.CTL, "help", command),
                                 re.MULTILINE)
            self.assertGreater(len(options), 2)
            for option in options:
                with self.subTest((command, option)):
                    for text in (man, bash, zsh):
                        self.assertIn(option, text)


if __name__ == "__main__":
    harness.main()
