"""Runs norikvctl with pipes or on a pseudoterminal, and provides base classes for its tests."""

import json
import os
import pty
import select
import socket
import subprocess
import unittest

from support import harness
from support.cluster import Cluster
from support.keys import settings

# This timeout only guards against hangs.
LONG_TIMEOUT = ("--timeout", "60s")
SHARDS = ("--total-shards", "4")


def ctl(addresses, *words, stdin=b"", text=True):
    """Runs norikvctl with NORIKV_ADDR set to `addresses`. Returns its exit status, stdout and
    stderr."""
    result = subprocess.run([harness.CTL, *LONG_TIMEOUT, *words], input=stdin, capture_output=True,
                            check=False, timeout=harness.TIMEOUT_S,
                            env={**os.environ, "NORIKV_ADDR": addresses})
    return (result.returncode, result.stdout.decode() if text else result.stdout,
            result.stderr.decode())


def ctl_json(addresses, *words):
    """Returns the JSON output of a command. A negative result (exit status 1) is also accepted."""
    code, output, error = ctl(addresses, "--json", *words)
    assert code in (0, 1) and output, (code, error)
    return json.loads(output)


def ctl_bytes(address, *words, stdin=b""):
    """Runs norikvctl without a --timeout option. Returns its exit status, stdout as bytes, and
    stderr, which must be at most one line."""
    environment = {**os.environ, "NORIKV_ADDR": address}
    done = subprocess.run([harness.CTL, *words], input=stdin, capture_output=True, check=False,
                          timeout=harness.TIMEOUT_S, env=environment)
    assert done.stderr.count(b"\n") == (0 if done.stderr == b"" else 1), done.stderr
    return done.returncode, done.stdout, done.stderr.decode().removesuffix("\n")


def wait_until_healthy(addresses, *options):
    harness.wait_for(lambda: ctl(addresses, "status", *options)[0] == 0, "a healthy cluster")


def jsonl(items):
    return "".join(json.dumps(item) + "\n" for item in items).encode()


def parse_jsonl(text):
    return [json.loads(line) for line in text.split("\n")[:-1]]


def start(case, addresses, *words, **streams):
    process = subprocess.Popen([harness.CTL, "--addr", addresses, *LONG_TIMEOUT, *words], **streams)
    case.addCleanup(process.__exit__, None, None, None)
    case.addCleanup(process.kill)
    return process


class Terminal:
    """Runs norikvctl with the given standard streams connected to a pseudoterminal."""

    def __init__(self, case, words, streams):
        self.master, slave = pty.openpty()
        case.addCleanup(os.close, self.master)
        defaults = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
        self.process = start(case, case.node.rpc_address, *words,
                             **{**defaults, **dict.fromkeys(streams, slave)})
        os.close(slave)
        self.screen = ""

    def read(self):
        """Appends output to `screen`, and returns False when the program has exited."""
        assert select.select([self.master], [], [], harness.TIMEOUT_S)[0], self.screen
        try:
            self.screen += os.read(self.master, 65536).decode()
        except OSError:
            return False
        return True

    def answer(self, prompt, text):
        while prompt not in self.screen:
            assert self.read(), self.screen
        os.write(self.master, text.encode())

    def finish(self):
        """Returns the exit status and the output that did not go to the terminal."""
        while self.read():
            pass
        output = self.process.communicate()[0]
        return self.process.returncode, (output or b"").decode()


class CliTest(unittest.TestCase):
    def start_all(self, processes):
        for process in processes:
            self.addCleanup(process.kill)
        harness.start_all(*processes)
        return processes

    def start_cluster(self, *flags):
        return Cluster(self, *flags, shards=4).start().nodes

    def start_separate_roles(self, *flags):
        """Starts one node whose roles have their own addresses and data directories, as they do in
        containers. Returns the gateway's address."""
        port = harness.free_port()
        seed = f"127.0.{harness.ROLES.index('gossip')}.10:{port}"
        self.start_all([
            harness.Role(harness.make_directory(f"{self._testMethodName[5:20]}-{role}"), role,
                         "--seed-nodes", seed, *SHARDS, *settings(cluster__bootstrap_expect=1),
                         *flags, host=f"127.0.{i}.10", rpc_port=port)
            for i, role in enumerate(harness.ROLES)])
        return f"127.0.{harness.ROLES.index('gateway')}.10:{port}"

    def unused_address(self, listen=False):
        """Returns an address that refuses connections or, if `listen` is set, never responds."""
        listener = socket.socket()
        self.addCleanup(listener.close)
        listener.bind(("127.0.0.1", 0))
        if listen:
            listener.listen()
        return f"127.0.0.1:{listener.getsockname()[1]}"


class CtlBytesTest(harness.NodeTest):
    """Runs norikvctl against one node with default settings. Output is returned as bytes."""

    def ctl(self, *words, stdin=b""):
        return ctl_bytes(self.node.rpc_address, words[0], *LONG_TIMEOUT, *words[1:], stdin=stdin)

    def json(self, *words):
        code, out, error = self.ctl(words[0], "--json", *words[1:])
        self.assertEqual((code, error), (0, ""))
        return json.loads(out)


class DataCtlTest(harness.NodeTest):
    flags = ("--total-shards", "8")

    def ctl(self, *words, stdin=b""):
        return ctl(self.node.rpc_address, *words, stdin=stdin)

    def output(self, *words, stdin=b""):
        code, output, error = self.ctl(*words, stdin=stdin)
        self.assertEqual((code, error), (0, ""))
        return output

    def load(self, items):
        self.output("import", stdin=jsonl(items))

    def export(self, *words):
        return parse_jsonl(self.output("export", *words))
