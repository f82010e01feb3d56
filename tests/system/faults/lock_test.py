"""Runs twenty contenders for `norikvctl lock` while holders, gateways and nodes are killed, paused
and partitioned. Commands must never overlap, and fencing tokens must only increase.

Each command and its children hold a kernel file lock for as long as they live, so an overlap is
detected without comparing times. A command that finds the file `hold` keeps running until the file
is removed, so that every fault hits a lock that is held."""

import pathlib
import signal
import subprocess
import threading
import unittest

from support import faults, harness, network, sharding

CONTENDERS = 20
SHARDS = 4
KEY = "locks/subject"

# The machines of the contenders, which can be partitioned from the nodes.
CLIENT_MACHINES = (10, 11)

# Half of the contenders on each machine ignore SIGTERM, so only SIGKILL stops them.
COMMAND = """
[ $(($1 / 2 % 2)) = 0 ] || trap '' TERM
exec 9>>mutex
flock --nonblock 9 || echo "$NORIKV_FENCING_TOKEN" >>overlaps
echo "$NORIKV_FENCING_TOKEN" >>tokens
if [ -e hold ]; then
    echo "$1 $$ $NORIKV_FENCING_TOKEN" >>holders
    (while [ -e hold ]; do sleep 0.1; done) &
    wait
fi
"""

# Success, no reachable node at startup, a lost lock, and the signals that the test sends.
EXPECTED_STATUSES = (0, 2, 125, -signal.SIGKILL)


class Contender:
    """Runs `norikvctl lock` again and again on a client machine."""

    def __init__(self, number, machine, nodes, directory):
        self.machine = machine
        self.address = machine.address
        self.process = None
        self.statuses = []
        first = number % len(nodes)
        addresses = harness.addresses_of(nodes[first:] + nodes[:first])
        self._command = harness.with_parent_death_signal(
            *machine.wrapper, harness.CTL, "lock", "--addr", addresses, "--ttl", "3s", KEY, "--",
            "sh", "-c", COMMAND, "sh", str(number))
        self._directory = directory
        self._is_stopping = False
        self._thread = threading.Thread(target=self._repeat, daemon=True)
        self._thread.start()

    def _repeat(self):
        with open(self._directory / "contenders.log", "ab") as log:
            while not self._is_stopping:
                self.process = subprocess.Popen(self._command, cwd=self._directory,
                                                stdin=subprocess.DEVNULL, stdout=log, stderr=log)
                self.statuses.append(self.process.wait())

    def stop(self):
        self._is_stopping = True

        def has_stopped():
            if self.process is not None:
                self.process.kill()
            return not self._thread.is_alive()
        harness.wait_for(has_stopped, "a contender to stop")


class Contention(unittest.TestCase):
    def setUp(self):
        self.driver = faults.Driver(self, nodes=4 if harness.LONG else 3, shards=SHARDS)
        self.driver.shards = [sharding.shard_of(KEY.encode(), SHARDS)]
        self.directory = harness.make_directory("contenders")
        for name in ("holders", "overlaps", "tokens"):
            (self.directory / name).touch()
        machines = [self.driver.cluster.network.machine(number) for number in CLIENT_MACHINES]
        self.contenders = []
        for number in range(CONTENDERS):
            self.contenders.append(Contender(number, machines[number % len(machines)],
                                             self.driver.nodes, self.directory))
            self.addCleanup(self.contenders[-1].stop)

    def lines_of(self, name):
        return (self.directory / name).read_text("utf-8").split("\n")[:-1]

    def wait_for_successor(self, token):
        harness.wait_for(lambda: self.lines_of("tokens")[-1] != token, "another command to start")

    def pass_the_lock_on(self):
        """Lets a few commands run to completion, and makes the next command keep the lock."""
        (self.directory / "hold").unlink(missing_ok=True)
        count = len(self.lines_of("tokens")) + 3
        harness.wait_for(lambda: len(self.lines_of("tokens")) >= count, "three commands to start")
        (self.directory / "hold").touch()
        self.current_holder()

    def current_holder(self):
        """Waits for a command that keeps the lock, and returns its contender, its norikvctl process
        and its token."""
        def find():
            for line in self.lines_of("holders")[-1:]:
                number, pid, token = line.split()
                contender = self.contenders[int(number)]
                process = contender.process
                if pathlib.Path("/proc", pid).exists():
                    return contender, process, token
            return None
        return harness.wait_for(find, "a command to keep the lock")

    def kill_holder(self, _node):
        _, process, token = self.current_holder()
        process.kill()
        self.wait_for_successor(token)

    def pause_holder(self, _node):
        _, process, token = self.current_holder()
        process.send_signal(signal.SIGSTOP)
        self.wait_for_successor(token)
        process.send_signal(signal.SIGCONT)

    def isolate_holder(self, _node):
        holder, _, token = self.current_holder()
        network.cut(holder, *self.driver.nodes)
        self.wait_for_successor(token)
        network.heal(holder, *self.driver.nodes)

    def kill_gateways(self, _node):
        for node in self.driver.nodes:
            harness.wait_for(lambda node=node: node.kill_role("gateway"), "the gateway to run")

    def test_commands_never_overlap_and_tokens_only_increase(self):
        self.driver.run(self.pass_the_lock_on, rounds=3 if harness.LONG else 1,
                        extra=[self.kill_holder, self.pause_holder, self.isolate_holder,
                               self.kill_gateways])
        for contender in self.contenders:
            contender.stop()
        self.assertEqual(self.lines_of("overlaps"), [])
        tokens = self.lines_of("tokens")
        self.assertEqual(tokens, sorted(set(tokens)))
        statuses = [status for contender in self.contenders for status in contender.statuses]
        self.assertLessEqual(set(statuses), set(EXPECTED_STATUSES))
        print(f"{len(tokens)} commands ran, and {statuses.count(125)} lost the lock", flush=True)


if __name__ == "__main__":
    network.main()
