"""Lets tests mount file systems and create namespaces, even when run by an ordinary user.

A test program that needs these privileges calls main() instead of harness.main(). An ordinary user
then becomes root in a new user namespace. If the system does not permit that, only the test cases
that need the privileges are skipped."""

import functools
import os
import pathlib
import shutil
import subprocess
import sys
import unittest

from support import harness

# On Debian, the PATH of an ordinary user does not include programs such as tc and nft.
os.environ["PATH"] += ":/usr/sbin:/sbin"

# This decorator is for tests that need other user IDs or devices, which the user namespace of
# enter() does not provide. That namespace maps a single user ID.
requires_root = unittest.skipUnless(
    os.geteuid() == 0 and pathlib.Path("/proc/self/uid_map").read_text("ascii").split()[2] != "1",
    "requires root")


def _unshare(*options):
    # In a chroot, "/" is not a mount point, so unshare cannot make it private.
    with open("/proc/self/mountinfo", encoding="utf-8") as mounts:
        root_is_mount = any(line.split()[4] == "/" for line in mounts)
    return ("unshare", "--mount", *(() if root_is_mount else ("--propagation", "unchanged")),
            *options)


@functools.cache
def _is_permitted(*options):
    return subprocess.run([*_unshare(*options), "true"], stderr=subprocess.DEVNULL,
                          check=False).returncode == 0


def require_privileges():
    """Skips the current test unless it may mount file systems and create namespaces."""
    if not _is_permitted():
        raise unittest.SkipTest("requires permission to mount file systems and create namespaces")


def unshare(*options):
    """Returns a command prefix that creates a mount namespace, and the namespaces that these
    options of unshare(1) select."""
    require_privileges()
    return _unshare(*options)


def bind_mount(source, target, *options):
    """Like unshare(), but the command also sees the file or directory `source` at `target`."""
    return (*unshare(*options), "sh", "-ec", 'mount --bind "$1" "$2"; shift 2; exec "$@"', "sh",
            str(source), str(target))


def mount_tmpfs(case, directory, size):
    """Mounts an empty file system of the given size, such as "64m", until the test case ends."""
    require_privileges()
    directory.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "nk-test", directory], check=True)
    case.addCleanup(subprocess.run, ["umount", "--lazy", directory], check=True)


def mount_image(case, directory, kind, mib, *mount_options):
    """Mounts a new file system, such as "xfs", on a loop device until the test case ends."""
    require_privileges()
    with open("/proc/filesystems", encoding="utf-8") as known:
        is_supported = kind in known.read().split() or os.path.isdir("/lib/modules")
    if not (is_supported and shutil.which(f"mkfs.{kind}") and
            os.access("/dev/loop-control", os.W_OK)):
        raise unittest.SkipTest(f"requires root, loop devices and {kind}")
    directory.mkdir(exist_ok=True)
    image = directory.with_name(f"{directory.name}.image")
    with open(image, "wb") as file:
        file.truncate(mib << 20)
    options = ("-m", "0") if kind == "ext4" else ()
    subprocess.run([f"mkfs.{kind}", "-q", *options, image], stdout=subprocess.DEVNULL, check=True)
    subprocess.run(["mount", "-o", ",".join(("loop", *mount_options)), image, directory],
                   check=True)
    image.unlink()
    case.addCleanup(subprocess.run, ["umount", "--lazy", directory], check=True)


def enter(*options):
    """Re-executes this program as root in the namespaces of unshare(*options). Returns True in the
    re-executed program, or False if the namespaces cannot be created."""
    if "--inside" in sys.argv:
        sys.argv.remove("--inside")
        return True
    if os.geteuid() != 0:
        options += ("--map-root-user",)
    if _is_permitted(*options):
        os.execvp("unshare", [*_unshare(*options), sys.executable, "-B", *sys.argv, "--inside"])
    return False


def main():
    enter()
    harness.main()
