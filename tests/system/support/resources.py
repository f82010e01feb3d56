"""Samples the CPU time of processes, and the traffic of the nodes of a network.Network."""

import collections
import contextlib
import os
import pathlib
import shutil
import time

TICKS_PER_S = os.sysconf("SC_CLK_TCK")

# `counters` maps a pair of a kind and a name to a growing number.
Sample = collections.namedtuple("Sample", "time counters")


def cpu_seconds(pid):
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text("utf-8").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def rates(first, last, kind):
    return {name: (value - first.counters.get((each, name), 0)) / (last.time - first.time)
            for (each, name), value in last.counters.items() if each == kind}


class Resources:
    def __init__(self, nodes, link_mbit_per_s):
        self.nodes = nodes
        self.link_mbit_per_s = link_mbit_per_s
        self.servers = {f"{node.node_id} {name.removeprefix('norikv-')}": pid for node in nodes
                        for pid, name in node.processes().items()}

        # The caller adds the names and the PIDs of its other processes.
        self.clients = {"test": os.getpid()}
        self.samples = []
        self.sample()

    def sample(self):
        """Takes a sample, unless the last one is less than a second old."""
        if self.samples and time.monotonic() < self.samples[-1].time + 1:
            return
        counters = dict(self.samples[-1].counters) if self.samples else {}
        for kind, processes in (("server", self.servers), ("client", self.clients)):
            for name, pid in processes.items():
                with contextlib.suppress(OSError):
                    counters[kind, name] = cpu_seconds(pid)
        machine = pathlib.Path("/proc/stat").read_text("ascii").split()
        counters["machine", "idle"] = int(machine[4]) / TICKS_PER_S
        counters["machine", "waiting for the disk"] = int(machine[5]) / TICKS_PER_S
        devices = {fields[0]: fields for fields in map(
            str.split, pathlib.Path("/proc/net/dev").read_text("ascii").replace(":", " ")
            .splitlines())}
        for node in self.nodes:
            fields = devices[node.machine.veth]
            counters["link", f"{node.node_id} out"] = int(fields[1]) * 8e-6
            counters["link", f"{node.node_id} in"] = int(fields[9]) * 8e-6

        # These counters are those of the test's own network namespace.
        names, values = (line.split() for line in pathlib.Path("/proc/net/snmp").read_text(
            "ascii").splitlines() if line.startswith("Tcp:"))
        for name in ("OutSegs", "RetransSegs"):
            counters["tcp", name] = int(values[names.index(name)])
        self.samples.append(Sample(time.monotonic(), counters))

    def describe(self, seconds=None):
        """Describes the last samples, or by default all of them."""
        samples = self.samples[-seconds - 1:] if seconds else self.samples[:]
        if len(samples) < 2:
            return "no samples"
        first, last = samples[0], samples[-1]
        cores = {name: rate for kind in ("server", "client", "machine")
                 for name, rate in rates(first, last, kind).items() if rate >= 0.02}
        tcp = rates(first, last, "tcp")
        return "\n".join((
            "cores: " + ", ".join(f"{name} {rate:.2f}" for name, rate in cores.items()),
            "Mbit/s: " + ", ".join(f"{name} {rate:.0f}"
                                   for name, rate in rates(first, last, "link").items()) +
            f"; the victims retransmitted {tcp['RetransSegs'] / max(tcp['OutSegs'], 1):.1%}",
            "free disk space in MiB: " + ", ".join(
                f"{node.node_id} {shutil.disk_usage(node.data_dir).free >> 20}"
                for node in self.nodes)))

    def saturated_share(self):
        """Returns the share of the samples in which a link was full, a server used a whole core, or
        the servers used most of a machine that had no idle time."""
        def is_saturated(first, last):
            servers = rates(first, last, "server").values()
            return (max(rates(first, last, "link").values()) > 0.9 * self.link_mbit_per_s or
                    max(servers) > 0.9 or (rates(first, last, "machine")["idle"] < 0.1 and
                                           sum(servers) > os.cpu_count() / 2))
        return sum(map(is_saturated, self.samples, self.samples[1:])) / len(self.samples)
