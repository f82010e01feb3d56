"""Injects disk latency into a node by preloading the library built from slow_disk.c."""

import contextlib
import struct

from support import harness

HANG, BROKEN = 0xffffffff, 0xfffffffe


class SlowDisk:
    def __init__(self, node):
        """Configures the node to load the library. Must be called before the node is started."""
        self.path = node.directory / "slow-disk"
        self.path.write_bytes(bytes(4))
        node.environment = harness.preload_environment("slow_disk", NK_SLOW_DISK=str(self.path))

    def set(self, delay_us):
        with open(self.path, "r+b") as file:
            file.write(struct.pack("=I", delay_us))

    @contextlib.contextmanager
    def delayed(self, delay_us):
        self.set(delay_us)
        try:
            yield
        finally:
            self.set(0)
