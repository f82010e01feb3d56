"""Makes gRPC usable in a child process, or else detects that it is not.

A child inherits gRPC's state but not its threads, so its calls can hang. However, gRPC shuts down
when its last channel is closed, and starts again with the next channel. This module therefore
closes the channels of all synchronous clients before a fork. Both processes then reconnect, and the
parent retries the calls that were in progress.

The epoll instance of gRPC 1.51 outlives a shutdown. A parent and a child that share it receive each
other's events and crash, so this module starts gRPC with its `poll` engine instead.
"""

import atexit
import contextlib
import os
import threading
import time
import weakref
from pathlib import Path
from typing import Protocol

import grpc

from ._errors import Error

# The number of seconds for which a fork waits for gRPC to shut down, once it is not connecting.
_SHUTDOWN_TIMEOUT = 1.0

# The prefixes of the names of gRPC's threads, which exit in no particular order.
_THREAD_NAMES = (b"grpc", b"event_engine", b"lifeguard")

# A scan can miss a thread if threads start or exit meanwhile, as they do during gRPC's shutdown.
# Such a scan is repeated, but not forever, because the application may keep starting threads.
_MAX_SCANS = 10

_ENGINE_VARIABLE = "GRPC_POLL_STRATEGY"


class Disconnectable(Protocol):
    def disconnect(self) -> None: ...


# This mutex protects the opening and closing of channels and streams in all clients. It is held
# during a fork, so the child never inherits a partial change. Never await while holding it.
mutex = threading.RLock()

# After a failover, the threads of all watches and lock waits need the mutex at once, and thousands
# of them take many seconds to pass it on. They acquire the turnstile first, so that only one of
# them competes with a call, such as the renewal of a lock, that needs the mutex to reconnect. Never
# acquire the turnstile while holding the mutex, or in code that a finalizer can run.
turnstile = threading.RLock()

# The open channels that any thread can close.
channels: weakref.WeakSet[Disconnectable] = weakref.WeakSet()

# The threads that are in a blocking call. Closing a channel cancels such calls but does not wait
# for them, and gRPC must not shut down before they have returned.
callers: set[int] = set()

# The deadlines of the connections that are being established. gRPC cannot shut down before these
# times, because it keeps waiting for a silent node even after the channel has been closed.
setup_deadlines: set[float] = set()

# A channel that never connects. It keeps gRPC running until a fork requires the shutdown.
_anchor: grpc.Channel | None = None

# The process that owns gRPC's state, or None if gRPC has no state that a child must not share.
_owner_pid: int | None = None

# Whether gRPC was started without the `poll` engine, so that a shutdown leaves shared state.
_has_other_engine = False

# Whether the interpreter has begun to exit.
_exiting = False


def claim_grpc() -> None:
    """Starts gRPC, or raises Error if it belongs to a parent. The caller must hold the mutex."""
    global _anchor, _has_other_engine, _owner_pid
    if _exiting and threading.current_thread() is not threading.main_thread():
        raise SystemExit
    if _is_inherited():
        raise Error(grpc.StatusCode.FAILED_PRECONDITION,
                    "gRPC cannot be used in this process, because it could not be shut down before "
                    "the fork; create asyncio clients and other gRPC channels only after the fork, "
                    f"and do not set {_ENGINE_VARIABLE}")
    if _anchor is None:
        engine = os.environ.get(_ENGINE_VARIABLE)
        if engine not in (None, "poll") or _owner_pid is None and _has_grpc_threads():
            _has_other_engine = True
        # gRPC reads the variable when it starts. Other programs should not inherit it.
        os.environ.setdefault(_ENGINE_VARIABLE, "poll")
        _anchor = grpc.insecure_channel("127.0.0.1:1")
        if engine is None:
            del os.environ[_ENGINE_VARIABLE]
    _owner_pid = os.getpid()


def add_setup_deadline(timeout: float) -> float:
    """Returns a new member of `setup_deadlines`, which the caller discards when the connection has
    been established or refused."""
    now = time.monotonic()
    setup_deadlines.difference_update([each for each in setup_deadlines.copy() if each < now])
    setup_deadlines.add(now + timeout)
    return now + timeout


def _is_inherited() -> bool:
    return _owner_pid not in (None, os.getpid())


def _list_threads() -> set[Path]:
    return set(Path("/proc/self/task").glob("*"))


def _has_grpc_threads() -> bool:
    """gRPC has no interface that reports whether it is running, but Linux lists its threads."""
    for _ in range(_MAX_SCANS):
        paths = _list_threads()
        for path in paths:
            with contextlib.suppress(OSError):
                if (path / "comm").read_bytes().startswith(_THREAD_NAMES):
                    return True
        if _list_threads() == paths:
            break
    return False


def _disconnect_all() -> None:
    while channels:
        channels.pop().disconnect()


def _shut_down_grpc() -> bool:
    """Returns whether gRPC has shut down."""
    global _anchor
    deadline = max([time.monotonic(), *setup_deadlines.copy()]) + _SHUTDOWN_TIMEOUT
    _disconnect_all()
    while callers or _anchor or _has_grpc_threads():
        if _anchor and not callers:
            _anchor.close()
            _anchor = None
        elif time.monotonic() < deadline:
            time.sleep(0.001)
        else:
            return False
    setup_deadlines.clear()
    return True


def _before_fork() -> None:
    global _has_other_engine, _owner_pid
    # Other threads continue during this wait, so that their locks are renewed.
    for deadline in setup_deadlines.copy():
        while deadline in setup_deadlines and time.monotonic() < deadline:
            time.sleep(0.01)
    mutex.acquire()
    if _owner_pid == os.getpid():
        if _shut_down_grpc() and not _has_other_engine:
            _owner_pid = None
    elif _owner_pid is None and _has_grpc_threads():
        # Another library has started gRPC.
        _has_other_engine, _owner_pid = True, os.getpid()


def _after_fork_in_child() -> None:
    global mutex, turnstile
    mutex, turnstile = threading.RLock(), threading.RLock()
    callers.clear()
    setup_deadlines.clear()


def _before_exit() -> None:
    """The interpreter stops daemon threads at arbitrary points, and gRPC's finalizers would then
    wait forever for their locks. After this call, a thread that reconnects exits silently."""
    global _exiting
    with mutex:
        _exiting = True
        if not _is_inherited():
            _disconnect_all()


atexit.register(_before_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=lambda: mutex.release(),
                        after_in_child=_after_fork_in_child)
