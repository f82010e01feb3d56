"""Runs nodes in separate network namespaces and injects network faults between them.

A test program that uses this module calls main() instead of harness.main(). The program then runs
in a new network namespace, where a bridge connects it to one additional namespace per machine. No
packets leave these namespaces.

Faults affect only the traffic between machines, so the test can always reach every node, except
after Machine.set_connected(False). A bandwidth limit also applies to the traffic between the
machine and the test."""

import itertools
import os
import pathlib
import subprocess
import sys
import unittest

from support import harness, namespaces

RPC_PORT = 7447
HTTP_PORT = 8080
BRIDGE = "bridge"
DELAY_DEVICE = "delay"

# No interface has this address, so packets that are sent to it disappear without an error.
UNUSED_MAC_ADDRESS = "02:00:00:00:00:01"

# Whether enter_private_namespace() succeeded, or None if it has not been called.
_is_private = None


def ip(*words):
    subprocess.run(["ip", *words], check=True)


def tc(*words):
    subprocess.run(["tc", *words], check=True)


def address_of(number):
    """Returns the IP address of a machine. Machines are numbered from 0."""
    return f"10.99.0.{number + 1}"


def seed_flags(numbers):
    """Returns the flags that make the given machines a node's seeds."""
    return ("--seed-nodes", ",".join(f"{address_of(number)}:{RPC_PORT}" for number in numbers))


class DelayLine:
    """A port of the bridge that returns each frame after a delay; see delay_line.py."""

    def __init__(self):
        self._process = None
        self._redirected = set()

    def _start(self):
        if not os.access("/dev/net/tun", os.R_OK | os.W_OK):
            raise unittest.SkipTest("delaying packets requires access to /dev/net/tun")
        program = pathlib.Path(__file__).with_name("delay_line.py")
        self._process = subprocess.Popen([sys.executable, "-B", program, DELAY_DEVICE], text=True,
                                         stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._wait_for_acknowledgment()
        ip("link", "set", DELAY_DEVICE, "master", BRIDGE, "txqueuelen", "20000", "up")

        # Disable MAC learning. Delayed frames keep their source MAC addresses, so the bridge would
        # otherwise associate the machines with this port.
        ip("link", "set", DELAY_DEVICE, "type", "bridge_slave", "learning", "off", "flood", "off")

    def _wait_for_acknowledgment(self):
        if not self._process.stdout.readline():
            raise AssertionError(f"delay_line.py exited with status {self._process.wait()}")

    def set_delay(self, source, destination, delay_ms):
        """Sets the one-way delay of the IPv4 packets from one Machine to another."""
        if self._process is None:
            self._start()
        print(source.address, destination.address, delay_ms / 1000, file=self._process.stdin,
              flush=True)
        self._wait_for_acknowledgment()
        if (source, destination) not in self._redirected:
            self._redirected.add((source, destination))
            tc("qdisc", "replace", "dev", source.veth, "clsact")
            tc("filter", "add", "dev", source.veth, "ingress", "protocol", "ip", "u32",
               "match", "ip", "dst", destination.address,
               "action", "mirred", "egress", "redirect", "dev", DELAY_DEVICE)

    def close(self):
        if self._process is not None:
            self._process.communicate()


class Machine:
    """A network namespace that is connected to the bridge by the veth device `veth`."""

    def __init__(self, number, delay_line):
        self.address = address_of(number)
        self.delay_line = delay_line
        self.veth = f"cable{number}"

        # The namespace exists as long as this process does.
        self._owner = subprocess.Popen(harness.with_parent_death_signal("unshare", "--net", "sleep",
                                                                        "inf"))
        namespace = f"/proc/{self._owner.pid}/ns/net"
        harness.wait_for(lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"),
                         "a network namespace")
        self.wrapper = ("nsenter", f"--net={namespace}")
        ip("link", "add", self.veth, "type", "veth", "peer", "name", "eth0", "netns",
           str(self._owner.pid))
        ip("link", "set", self.veth, "master", BRIDGE, "up")
        self.run("ip", "-batch", "-", stdin=f"address add {self.address}/24 dev eth0\n"
                                            "link set eth0 up\nlink set lo up\n")

    def run(self, *command, stdin=""):
        subprocess.run([*self.wrapper, *command], input=stdin, text=True, check=True)

    def set_connected(self, connected):
        """Connects the machine to the bridge or disconnects it. A disconnected machine is also
        unreachable from the test."""
        ip("link", "set", self.veth, "up" if connected else "down")

    def close(self):
        ip("link", "delete", self.veth)
        self._owner.kill()
        self._owner.wait()


class Node(harness.Node):
    """A node that runs on a Machine, at the default ports."""

    def __init__(self, machine, node_id, directory, *flags):
        super().__init__(directory, *flags)
        self.node_id = node_id
        self.move_to(machine)

    def move_to(self, machine):
        """Selects the machine for the next start."""
        self.machine = machine
        self.address = machine.address
        self.wrapper = machine.wrapper

    @property
    def endpoint(self):
        return f"{self.address}:{RPC_PORT}"

    def address_flags(self):
        return ("--rpc-addr", self.endpoint, "--http-addr", f"{self.address}:{HTTP_PORT}")


class Gateway(harness.Role):
    """A standalone gateway that runs on a Machine."""

    def __init__(self, machine, node_id, directory, *flags):
        super().__init__(directory, "gateway", *flags, node_id=node_id, host=machine.address,
                         rpc_port=RPC_PORT)
        self.machine = machine
        self.address = machine.address
        self.wrapper = machine.wrapper


class Network:
    """The bridge, its machines and their nodes. All are destroyed when the test case ends."""

    def __init__(self, case):
        require_private_namespace()
        self._name = case.id().split(".", 1)[1]
        self._machines = {}
        self._nodes = []
        self._delay_line = DelayLine()
        ip("link", "add", BRIDGE, "type", "bridge")
        ip("address", "add", f"{address_of(253)}/24", "dev", BRIDGE)
        ip("link", "set", BRIDGE, "up")
        case.addCleanup(self._close)

    def _close(self):
        for node in self._nodes:
            node.kill()
        for machine in self._machines.values():
            machine.close()
        self._delay_line.close()
        ip("link", "delete", BRIDGE)

    def machine(self, number):
        """Returns a machine, and creates it on first use."""
        if number not in self._machines:
            self._machines[number] = Machine(number, self._delay_line)
        return self._machines[number]

    def unused_number(self):
        """Returns the lowest number that no machine has."""
        return next(number for number in itertools.count() if number not in self._machines)

    def add_node(self, number, *flags):
        """Creates the node "n<number>" on the machine with that number, but does not start it."""
        node = Node(self.machine(number), f"n{number}",
                    harness.make_directory(f"{self._name}-n{number}"), *flags)
        self._nodes.append(node)
        return node

    def add_gateway(self, number, *flags):
        """Creates the standalone gateway "g<number>" on the machine with that number, but does not
        start it."""
        gateway = Gateway(self.machine(number), f"g{number}",
                          harness.make_directory(f"{self._name}-g{number}"), *flags)
        self._nodes.append(gateway)
        return gateway


def cut(node, *others):
    """Silently drops all packets between a node's machine and the others, in both directions."""
    for source, destination in _directions(node, others):
        cut_one_way(source, destination)


def heal(node, *others):
    """Reverts cut()."""
    for source, destination in _directions(node, others):
        heal_one_way(source, destination)


def cut_one_way(source, destination):
    """Silently drops all packets from one node's machine to another's."""
    source.machine.run("ip", "neighbour", "replace", destination.address, "lladdr",
                       UNUSED_MAC_ADDRESS, "nud", "permanent", "dev", "eth0")


def heal_one_way(source, destination):
    """Reverts cut_one_way()."""
    source.machine.run("ip", "neighbour", "delete", destination.address, "dev", "eth0")


def _directions(node, others):
    return [pair for other in others for pair in ((node, other), (other, node))]


def drop_large_packets(node, *others, max_bytes=1400):
    """Silently drops larger packets between a node's machine and the others, in both directions,
    like a path with a small MTU on which ICMP is filtered."""
    for source, destination in _directions(node, others):
        destination.machine.run("nft", "-f", "-", stdin=f"""
            add table ip mtu
            add chain ip mtu input {{ type filter hook input priority 0; }}
            add rule ip mtu input ip saddr {source.address} meta length gt {max_bytes} drop
        """)


def pass_large_packets(*nodes):
    """Reverts drop_large_packets() on the machines of these nodes."""
    for node in nodes:
        node.machine.run("nft", "delete", "table", "ip", "mtu")


def delay(node, *others, round_trip_ms):
    """Sets the round-trip time between a node's machine and each of the others. Each direction
    gets half of it. The delay can be changed at any time, and 0 removes it."""
    for source, destination in _directions(node, others):
        source.machine.delay_line.set_delay(source.machine, destination.machine, round_trip_ms / 2)


def delay_all(nodes, round_trip_ms):
    """Sets the round-trip time between each pair of the nodes' machines."""
    for node, other in itertools.combinations(nodes, 2):
        delay(node, other, round_trip_ms=round_trip_ms)


def limit_bandwidth(*nodes, mbit_per_s, queue_ms=30, incoming=False):
    """Limits the rate at which each node's machine sends, or receives if `incoming` is set. All
    connections share one queue, which drops the packets that would wait longer than `queue_ms`.
    The limit can be changed at any time, and a rate of None removes it."""
    qdisc = ("pfifo",) if mbit_per_s is None else (
        "tbf", "rate", f"{mbit_per_s}mbit", "burst", "32k", "latency", f"{queue_ms}ms")
    for node in nodes:
        if incoming:
            tc("qdisc", "replace", "dev", node.machine.veth, "root", *qdisc)
        else:
            node.machine.run("tc", "qdisc", "replace", "dev", "eth0", "root", *qdisc)


def enter_private_namespace():
    """Re-executes this program in a new network namespace. If that is not permitted, returns
    without doing so, and require_private_namespace() then skips the tests."""
    global _is_private
    _is_private = namespaces.enter("--net")
    if _is_private:
        ip("link", "set", "lo", "up")


def require_private_namespace():
    """Prevents a test from changing the network of the host."""
    assert _is_private is not None, "the test program must call network.main()"
    if not _is_private:
        raise unittest.SkipTest("requires permission to create a network namespace")


def listening_hosts():
    """Returns the local addresses of all listening TCP and UDP sockets in the namespace."""
    sockets = subprocess.check_output(["ss", "--no-header", "-lntu"], text=True).splitlines()
    return {line.split()[4].rsplit(":", 1)[0].strip("[]").removeprefix("::ffff:")
            for line in sockets}


def main():
    enter_private_namespace()
    harness.main()
