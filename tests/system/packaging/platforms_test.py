"""Follows the README in fresh Debian systems, as an ordinary user with sudo. The script first-use
contains the user's commands. The resulting Debian package is then installed in a second fresh
system, which has no toolchain.

The sources are unpacked without .git into a long path that contains spaces. The systems share the
host's network, because they download packages."""

import pathlib
import shutil
import socket
import subprocess
import unittest

from support import harness, namespaces

CHECKOUT = pathlib.Path("srv", "a directory with a long name" + ", and more" * 10, "norikv source")
LOCAL_AUTHORITIES = pathlib.Path("/usr/local/share/ca-certificates")

# Arguments: the root directory of the system, and the source directory within it.
ENTER_SYSTEM = """
mount -t proc proc "$1/proc"
mount -t devpts devpts "$1/dev/pts"
mount -t tmpfs tmpfs "$1/dev/shm"
chroot "$1" update-ca-certificates
chroot "$1" useradd --create-home user
chroot "$1" chown -R user: "$2"
chroot "$1" su --login user --command "cd '$2' && tests/system/packaging/first-use"
"""

# Arguments: the root directory of the system, which contains the package as /norikv.deb.
USE_PACKAGE = """
mount -t proc proc "$1/proc"
mount -t devpts devpts "$1/dev/pts"
exec chroot "$1" env -i PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive sh -exc '
    apt-get -qq update
    apt-get -qq install --no-install-recommends /norikv.deb >/dev/null
    cd /tmp
    setpriv --reuid norikv --regid norikv --clear-groups norikv-server >/norikv.log 2>&1 &
    norikvctl put --timeout 2m hello world
    test "$(norikvctl get hello)" = world'
"""


def run_isolated(*command):
    """Runs a command whose mounts and processes are removed when it exits."""
    subprocess.run(harness.with_parent_death_signal(*namespaces.unshare("--pid", "--kill-child"),
                                                    *command),
                   stdin=subprocess.DEVNULL, check=True, timeout=3600)


def copy_sources(destination):
    destination.mkdir(parents=True)
    files = subprocess.check_output(["git", "ls-files", "-z"], cwd=harness.SOURCE)
    tarball = subprocess.check_output(["tar", "-c", "--null", "-T", "-"], input=files,
                                      cwd=harness.SOURCE)
    subprocess.run(["tar", "-x"], input=tarball, cwd=destination, check=True)


@harness.long_only("platforms")
@namespaces.requires_root
class FreshSystem(unittest.TestCase):
    def follow_readme(self, suite):
        micromamba = shutil.which("micromamba")
        if micromamba is None:
            self.skipTest("requires micromamba, which installs the toolchain")
        with socket.socket() as probe:
            self.assertNotEqual(probe.connect_ex(("127.0.0.1", 7447)), 0,
                                "this test needs the default ports; stop the node on port 7447")
        root = harness.make_directory(suite)
        run_isolated("debootstrap", "--variant=minbase", "--include=ca-certificates,sudo", suite,
                     root)
        shutil.copy("/etc/hosts", root / "etc")
        without_toolchain = harness.make_directory(f"{suite}-package")
        subprocess.run(["cp", "-a", "-T", root, without_toolchain], check=True)
        shutil.copy(micromamba, root / "usr/local/bin")
        # The host may reach conda-forge through a proxy with its own certificate authority.
        shutil.copytree(LOCAL_AUTHORITIES, root / LOCAL_AUTHORITIES.relative_to("/"),
                        dirs_exist_ok=True)
        (root / "etc/sudoers.d/user").write_text("user ALL=(ALL) NOPASSWD: ALL\n", "utf-8")
        copy_sources(root / CHECKOUT)
        run_isolated("sh", "-ec", ENTER_SYSTEM, "sh", root, f"/{CHECKOUT}")
        package, = (root / CHECKOUT / "build/dist").glob("*.deb")
        shutil.copy(package, without_toolchain / "norikv.deb")
        run_isolated("sh", "-ec", USE_PACKAGE, "sh", without_toolchain)
        shutil.rmtree(root)
        shutil.rmtree(without_toolchain)

    def test_debian_12(self):
        self.follow_readme("bookworm")

    def test_debian_13(self):
        self.follow_readme("trixie")


if __name__ == "__main__":
    harness.main()
