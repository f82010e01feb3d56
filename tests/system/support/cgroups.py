"""Runs processes under a real memory limit."""

import contextlib
import itertools
import os
import pathlib
import re

from support import harness

NUMBERS = itertools.count()


class Cgroup:
    """A memory cgroup without swap. With cgroup v2, it is a sibling of the test's own cgroup,
    because a cgroup that has processes cannot have children with controllers.

    The constructor raises SkipTest if the system does not allow such a cgroup."""

    def __init__(self, case, limit_bytes):
        lines = pathlib.Path("/proc/self/cgroup").read_text("utf-8").splitlines()
        own = dict(line.split(":", 2)[1:] for line in lines)
        self.is_v1 = "memory" in own
        parent = (pathlib.Path("/sys/fs/cgroup/memory" + own["memory"]) if self.is_v1
                  else pathlib.Path("/sys/fs/cgroup" + os.path.dirname(own[""])))
        self.path = parent / f"norikv-test-{os.getpid()}-{next(NUMBERS)}"
        try:
            self.path.mkdir()
            case.addCleanup(self.remove)
            self.write("memory.limit_in_bytes" if self.is_v1 else "memory.max", limit_bytes)
        except OSError as error:
            case.skipTest(f"cannot create a memory cgroup: {error}")

        # A kernel without support for swap lacks this file.
        with contextlib.suppress(OSError):
            self.write("memory.swappiness" if self.is_v1 else "memory.swap.max", 0)
        if self.is_v1:
            self.write("memory.oom_control", 0)
        self.wrapper = ("sh", "-c", 'echo 0 >"$0" && exec "$@"', str(self.path / "cgroup.procs"))

    def write(self, name, value):
        (self.path / name).write_text(str(value), "ascii")

    def kills(self):
        events = self.path / ("memory.oom_control" if self.is_v1 else "memory.events")
        return int(re.search(r"(?m)^oom_kill (\d+)", events.read_text("ascii"))[1])

    def remove(self):
        harness.wait_for(lambda: not (self.path / "cgroup.procs").read_text("ascii"),
                         "the cgroup to be empty")
        self.path.rmdir()
