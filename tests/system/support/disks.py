"""Fills file systems, as another program on the same disk would."""

import contextlib
import itertools
import os
import shutil
import subprocess

from support import namespaces

# The space that a new file system of a few hundred MiB needs for its journal and metadata.
_OVERHEAD_MIB = {"ext4": 64, "xfs": 112, "btrfs": 96}


def sync(directory):
    subprocess.run(["sync", "--file-system", directory], check=True)


def fill(path):
    """Appends to the file until the disk is full. The blocks become ever smaller, because a failed
    write may leave space for a smaller one."""
    for size in (1 << 20, 65536, 4096, 4096, 4096):
        block = os.urandom(size)
        with contextlib.suppress(OSError), open(path, "ab", buffering=0) as file:
            while file.write(block):
                pass
        sync(path.parent)


def fill_metadata(directory):
    """Creates long symbolic links, which btrfs stores in its metadata, until that fails."""
    with contextlib.suppress(OSError):
        for i in itertools.count():
            os.symlink("x" * 4000, directory / str(i))
    sync(directory)


def leave_free(path, mib):
    """Creates a file that takes all free space except `mib` MiB."""
    sync(path.parent)
    with open(path, "wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(path.parent).free - (mib << 20))
        os.fsync(file.fileno())


def mount_with_free_space(case, directory, kind, mib):
    """Mounts a new file system, such as "xfs", that has `mib` MiB of free space."""
    namespaces.mount_image(case, directory, kind, mib + _OVERHEAD_MIB[kind])
    leave_free(directory / "ballast", mib)
