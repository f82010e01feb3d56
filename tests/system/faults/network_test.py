"""Tests that the delays and bandwidth limits in network.py take effect.

The tests for slow networks would otherwise pass trivially. Only lower bounds on elapsed time are
asserted, because they hold even on a busy machine."""

import subprocess
import sys
import unittest

from support import harness, network

# Responds to each datagram, and to each TCP stream when the stream ends.
SERVER = """
import select, socket
tcp, udp = socket.create_server(("", 9)), socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", 9))
print(flush=True)
while True:
    if udp in select.select([tcp, udp], [], [])[0]:
        udp.sendto(*udp.recvfrom(100))
        continue
    with tcp.accept()[0] as connection:
        connection.sendall(b"%d" % len(connection.makefile("rb").read()))
"""

# Sends a TCP stream of the given size, or a datagram if the size is 0, and prints the elapsed time
# in seconds.
CLIENT = """
import socket, sys, time
size, started = int(sys.argv[2]), time.monotonic()
client = socket.socket(type=socket.SOCK_STREAM if size else socket.SOCK_DGRAM)
client.connect((sys.argv[1], 9))
client.sendall(bytes(size or 1))
if size:
    client.shutdown(socket.SHUT_WR)
assert client.recv(100) == (b"%d" % size if size else bytes(1))
print(time.monotonic() - started)
"""


class SlowLinks(unittest.TestCase):
    def setUp(self):
        machines = network.Network(self)
        self.client, self.server = machines.add_node(0), machines.add_node(1)
        server = self.enterContext(subprocess.Popen(
            harness.with_parent_death_signal(*self.server.wrapper, sys.executable, "-c", SERVER),
            stdout=subprocess.PIPE))
        self.addCleanup(server.kill)
        server.stdout.readline()

    def exchange_s(self, size=0):
        return float(subprocess.check_output(
            [*self.client.wrapper, sys.executable, "-c", CLIENT, self.server.address, str(size)],
            timeout=harness.TIMEOUT_S))

    def test_a_delay_applies_to_udp_and_tcp_and_can_be_changed(self):
        for round_trip_ms in (50, 150, 0):
            network.delay(self.client, self.server, round_trip_ms=round_trip_ms)
            self.assertGreaterEqual(self.exchange_s(), round_trip_ms / 1000)
            self.assertGreaterEqual(self.exchange_s(100_000), 2 * round_trip_ms / 1000)

    def test_a_bandwidth_limit_applies_to_the_sender_or_to_the_receiver(self):
        network.delay(self.client, self.server, round_trip_ms=2)
        for node, incoming in ((self.client, False), (self.server, True)):
            network.limit_bandwidth(node, mbit_per_s=8, incoming=incoming)
            self.assertGreaterEqual(self.exchange_s(300_000), 0.25)
            network.limit_bandwidth(node, mbit_per_s=None, incoming=incoming)


if __name__ == "__main__":
    network.main()
