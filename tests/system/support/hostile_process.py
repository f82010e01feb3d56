"""Runs the generator in tests/hostile, whose README describes its input and output."""

import collections
import contextlib
import subprocess
import threading

from support import harness

PROGRAM = harness.BUILD / "tests/hostile/hostile_tenant"

# The kernel may schedule sessions before their processes, and each node has its own session.
LOW_PRIORITY = ("setsid", "sh", "-c", '{ echo 10 >/proc/self/autogroup; } 2>&-; exec nice "$@"',
                "sh")


class HostileProcess:
    """Runs on a network.Machine while its context is open. It has a low priority, because real
    clients would not take CPU time from the servers. Its output is in the test's directory."""

    def __init__(self, name, machine, keys, nodes, token, *flags):
        self.name = name
        self.command = harness.with_parent_death_signal(
            *machine.wrapper, *LOW_PRIORITY, PROGRAM, "--ca-file", keys.ca, "--token", token,
            *map(str, flags),
            *(word for node in nodes
              for word in ("--grpc", node.endpoint, "--http", node.http_address())))
        self.log_path = harness.work_directory() / f"{name}.txt"
        self.process = self.reader = None

        # The lines that have started the last stages, because a plan can have a late effect.
        self.stages = collections.deque(maxlen=3)
        self.delays = []
        self.successes = collections.Counter()
        self.failure_count = 0

    def __enter__(self):
        self.process = subprocess.Popen(self.command, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                                        bufsize=0)
        self.reader = threading.Thread(target=self.read_output, daemon=True)
        self.reader.start()
        return self

    def __exit__(self, *_):
        self.process.stdin.close()
        try:
            self.process.wait(harness.TIMEOUT_S)
        finally:
            self.process.kill()
            self.reader.join()

    def read_output(self):
        with (self.process.stdout, open(self.log_path, "w", 1, "utf-8") as log,
              open(self.process.stdout.fileno(), encoding="utf-8", errors="replace",
                   closefd=False) as lines):
            for line in lines:
                log.write(line)
                kind, _, rest = line.rstrip().partition(" ")
                if kind == "calls":
                    method, protocol, successes, failures = rest.split()[:4]
                    self.successes[method, protocol] += int(successes)
                    self.failure_count += int(failures)
                elif kind == "delay":
                    mean_ms, longest_ms, plan = rest.split(" ", 2)
                    self.delays.append((int(mean_ms), int(longest_ms), plan))
                else:
                    self.stages.append(line.rstrip())

    def report_delay(self, delay_s):
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(b"%d\n" % (delay_s * 1000))

    def describe_stage(self):
        *earlier, current = list(self.stages) or ["starting"]
        before = [line for line in earlier if line.startswith("plan")][-1:]
        return "\n".join((f"{self.name}: {current}", *(f"  after {line}" for line in before)))

    def describe(self):
        return "\n".join((
            f"{self.name}: {len(self.delays)} plans; {self.successes.total():,} calls of "
            f"{len({method for method, _ in +self.successes})} methods succeeded, and "
            f"{self.failure_count:,} failed; these plans delayed the victims most:",
            *(f"  mean {mean_ms} ms, longest {longest_ms} ms: {plan}"
              for mean_ms, longest_ms, plan in sorted(self.delays)[:-4:-1])))
