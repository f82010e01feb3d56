"""Builds and controls the drivers of the client conformance suite.

clients/README.md defines the protocol. NK_DRIVERS, a comma-separated list, selects the drivers."""

import concurrent.futures
import contextlib
import fcntl
import functools
import hashlib
import itertools
import json
import os
import runpy
import signal
import subprocess
import threading
import time

from support import harness

ALL = ("python", "asyncio", "go", "node", "norikvctl")
SELECTED = tuple((os.environ.get("NK_DRIVERS") or ",".join(ALL)).split(","))
# How long a command may take, in seconds. This limit only guards against hangs.
HANG_S = 60
# A deadline that never passes, because the test gives up first.
FOREVER_MS = 600_000

_numbers = itertools.count(1)


class NotApplicable(Exception):
    """Raised when a check needs a feature that the client does not have."""


@functools.cache
def _command(name, benchmark):
    launcher = runpy.run_path(str(harness.SOURCE / "tests/system/clients/drivers" / name
                                  / "launcher.py"))
    # Several source trees may use the same build directory.
    tree = hashlib.sha256(bytes(harness.SOURCE)).hexdigest()[:8]
    directory = harness.BUILD / "tests/system" / f"drivers-{tree}" / name
    directory.mkdir(parents=True, exist_ok=True)
    with open(f"{directory}.lock", "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return list(map(str, launcher["command"](directory, benchmark)))


class Call:
    """A command that has been sent to a driver."""

    def __init__(self, driver, command):
        self.driver = driver
        self.command = command
        self.future = concurrent.futures.Future()
        self._started_at = time.monotonic()
        self.finished_at = None

    def __str__(self):
        return json.dumps(self.command)[:300]

    def done(self):
        return self.future.done()

    def response(self, timeout_s=HANG_S):
        """Waits for the response, which may be an error."""
        try:
            response = self.future.result(timeout_s)
        except concurrent.futures.TimeoutError:
            raise harness.WaitTimeout(f"no response to {self} within {timeout_s} s") from None
        if response.get("error") == "unsupported":
            raise NotApplicable(response.get("message"))
        return response

    def result(self, timeout_s=HANG_S):
        """Waits for the command to succeed, and returns its result."""
        response = self.response(timeout_s)
        assert "error" not in response, f"{self} failed: {response}"
        return response.get("result")

    def fails(self, *kinds):
        """Waits for the command to fail with one of these errors, and returns the message. A batch
        also counts as failed if all of its operations have failed."""
        response = self.response()
        is_batch = self.command["op"] == "batch" and "error" not in response
        for outcome in response["result"]["results"] if is_batch else [response]:
            assert outcome.get("error") in kinds, \
                f"{self} should fail with {' or '.join(kinds)}, but returned {str(outcome)[:500]}"
        return outcome.get("message", "")

    def assert_pending(self):
        assert not self.done(), f"{self} ended too early: {self.response()}"

    @property
    def elapsed_s(self):
        return self.finished_at - self._started_at

    def cancel(self):
        self.driver.start("cancel", target=self.command["id"]).result()


class Driver:
    """A driver process. It must be created by a thread that outlives it."""

    def __init__(self, name, benchmark=False):
        self.name = name
        self.log_path = harness.make_directory(f"driver-{name}-{next(_numbers)}") / "driver.log"
        self._calls = {}
        self._mutex = threading.Lock()
        self._unsupported = ()
        with open(self.log_path, "wb") as log:
            self._process = subprocess.Popen(
                harness.with_parent_death_signal(*_command(name, benchmark)),
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, start_new_session=True)
        threading.Thread(target=self._read_responses, daemon=True).start()
        self._unsupported = self.start("hello").result().get("unsupported") or ()
        assert name == "norikvctl" or set(self._unsupported) <= (
            {"cancel"} if name == "python" else set()), f"{name} lacks {self._unsupported}"

    def _read_responses(self):
        with self._process.stdout as lines:
            for line in lines:
                response = json.loads(line)
                call = self._calls.pop(response["id"])
                call.finished_at = time.monotonic()
                call.future.set_result(response)
        with self._mutex:
            calls, self._calls = self._calls, None
        for call in calls.values():
            call.future.set_exception(self._exit_error())

    def _exit_error(self):
        return AssertionError(f"the driver has exited; see {self.log_path}")

    def supports(self, feature):
        return feature not in self._unsupported

    def require(self, feature):
        if not self.supports(feature):
            raise NotApplicable(feature)

    def start(self, op, **fields):
        """Sends a command, omitting the fields that are None. Returns a Call."""
        self.require(op)
        call = Call(self, {"id": next(_numbers), "op": op,
                           **{name: value for name, value in fields.items() if value is not None}})
        with self._mutex:
            if self._calls is None:
                raise self._exit_error()
            self._calls[call.command["id"]] = call
            self._process.stdin.write(json.dumps(call.command).encode() + b"\n")
            self._process.stdin.flush()
        return call

    def signal(self, number):
        """Sends a signal to the driver and to all processes in its session."""
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(ProcessLookupError):
                if os.getsid(int(pid)) == self._process.pid:
                    os.kill(int(pid), number)

    def kill(self):
        if self._process.returncode is None:
            # A process that has been stopped cannot react to the death of another one.
            self.signal(signal.SIGSTOP)
            self.signal(signal.SIGKILL)
            self._process.wait()
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.close()

    def close(self):
        """Kills the driver. Fails if it has crashed or has reported a data race."""
        crashed = self._process.returncode is None and self._calls is None
        self.kill()
        log = self.log_path.read_text("utf-8", errors="replace")
        assert not crashed and "DATA RACE" not in log, f"{self.log_path}:\n{log[-4000:]}"


class Handle:
    """A watch, a lock or a keep-alive helper. `creation` is the Call that creates it."""

    closing_op = None

    def __init__(self, client, op, **fields):
        self._driver = client.driver
        self._name = f"h{next(_numbers)}"
        self.creation = client.start(op, handle=self._name, **fields)
        self._closing = None
        client.handles.append(self)

    def _start(self, op):
        return self._driver.start(op, handle=self._name)

    def ready(self):
        """Waits until the creation has succeeded, and returns the handle."""
        self.creation.result()
        return self

    def start_closing(self):
        self._closing = self._closing or self._start(self.closing_op)
        return self._closing

    def close(self):
        self.start_closing().result()


class Watch(Handle):
    closing_op = "watch_close"

    def start_next(self):
        return self._start("watch_next")

    @staticmethod
    def changes(call):
        """Returns whether an update is a reset, and the type, key and value of its events."""
        update = call.result()
        return bool(update.get("reset")), [(event["type"], event["key"], event.get("value") or "")
                                           for event in update.get("events") or ()]

    def next(self):
        return self.changes(self.start_next())

    def values(self, count):
        """Returns the values of at least `count` more events. Fails if there is a reset."""
        values = []
        while len(values) < count:
            reset, events = self.next()
            assert not reset, f"unexpected reset after {values}: {events}"
            values += [value for _, _, value in events]
        return values


class Lock(Handle):
    closing_op = "unlock"

    @property
    def token(self):
        return self.creation.result()["token"]

    def held(self):
        return bool(self._start("lock_check").result().get("held"))

    def start_waiting_for_loss(self):
        return self._start("lock_wait_lost")


class KeepAlive(Handle):
    closing_op = "keep_alive_close"

    def start_waiting_for_loss(self):
        return self._start("keep_alive_wait_lost")


class Client:
    """A client in a driver. `options` are the fields of the `open` command."""

    def __init__(self, driver, **options):
        self.driver = driver
        self.handles = []
        self._name = f"c{next(_numbers)}"
        self.call("open", **options)

    def start(self, op, **fields):
        return self.driver.start(op, client=self._name, **fields)

    def call(self, op, **fields):
        return self.start(op, **fields).result()

    def value(self, key):
        """Returns the value of a key, or None if the key is missing."""
        item = self.call("get", key=key)
        return item and (item.get("value") or "")

    def watch(self, **fields):
        return Watch(self, "watch", **fields)

    def lock(self, key, **fields):
        return Lock(self, "lock", key=key, **fields)

    def keep_alive(self, key, value, **fields):
        return KeepAlive(self, "keep_alive", key=key, value=value, **fields)

    def close(self):
        """Closes the handles, ignoring their errors, and then the client."""
        for call in [handle.start_closing() for handle in self.handles
                     if handle.creation.done() and "error" not in handle.creation.future.result()]:
            call.response()
        self.call("close")
