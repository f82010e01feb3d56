"""Delays Ethernet frames for network.py, because some kernels lack the netem queueing discipline.

The program creates the TAP device that its argument names. It reads the frames that are redirected
to that device and writes each one back after the delay of its link. Frames of one link keep their
order, also when the delay is reduced.

Each line on standard input, "SOURCE_IP DESTINATION_IP SECONDS", sets the one-way delay of a link.
The program prints an empty line when the device exists and after each command. It exits at the end
of its input."""

import collections
import contextlib
import fcntl
import os
import select
import socket
import struct
import sys
import time

# These constants are defined in linux/if_tun.h.
TUNSETIFF = 0x400454CA
TUNSETOFFLOAD = 0x400454D0
IFF_TAP, IFF_NO_PI, IFF_VNET_HDR = 0x0002, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x01, 0x02

# The source and destination addresses follow the virtio header (10 bytes), the Ethernet header (14
# bytes) and the first 12 bytes of the IPv4 header.
ADDRESSES = slice(36, 44)
MAX_FRAME_BYTES = 1 << 17
MAX_READS_PER_ITERATION = 64


def open_tap(name):
    """Creates the device. Segmentation offload lets one frame carry up to 64 KiB of a TCP stream,
    so bulk transfers need few system calls."""
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, TUNSETIFF,
                struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR))
    fcntl.ioctl(tap, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    return tap


def main():
    # A higher priority keeps the delays accurate on a busy machine.
    with contextlib.suppress(PermissionError):
        os.nice(-15)
    tap = open_tap(sys.argv[1])
    delays_s = {}
    queues = collections.defaultdict(collections.deque)
    print(flush=True)
    while True:
        deadlines = [queue[0][0] for queue in queues.values() if queue]
        timeout_s = max(min(deadlines) - time.monotonic(), 0) if deadlines else None
        readable = select.select([tap, sys.stdin], [], [], timeout_s)[0]
        now = time.monotonic()
        if sys.stdin in readable:
            command = sys.stdin.readline()
            if not command:
                return
            source, destination, seconds = command.split()
            delays_s[socket.inet_aton(source) + socket.inet_aton(destination)] = float(seconds)
            print(flush=True)
        if tap in readable:
            with contextlib.suppress(BlockingIOError):
                for _ in range(MAX_READS_PER_ITERATION):
                    frame = os.read(tap, MAX_FRAME_BYTES)
                    link = frame[ADDRESSES]
                    if link in delays_s:
                        queues[link].append((now + delays_s[link], frame))
        for queue in queues.values():
            while queue and queue[0][0] <= now:
                os.write(tap, queue.popleft()[1])


if __name__ == "__main__":
    main()
