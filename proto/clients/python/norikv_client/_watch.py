"""Watches that continue across the failures of their streams."""

import enum
import threading
from dataclasses import dataclass
from typing import Self

from grpc import StatusCode

from . import kv_pb2 as pb
from ._connection import Backoff, Endpoints, WatchStream
from ._errors import Error, UnavailableError
from ._values import Entry, Version, decode_entry


class EventType(enum.Enum):
    PUT = pb.Event.PUT
    DELETE = pb.Event.DELETE
    EXPIRE = pb.Event.EXPIRE


@dataclass(frozen=True)
class Event(Entry):
    """A change of a key. Only a PUT has a value and a TTL."""

    type: EventType


@dataclass(frozen=True)
class Update:
    """Events to apply together. A transaction is never split across updates."""

    events: list[Event]
    # If set, the events are one PUT for each existing key, and they replace all earlier state.
    reset: bool
    # A new watch with this token receives all later events, and may repeat some earlier events.
    resume_token: bytes


class Watch:
    """An iterator over the updates of a key or a range. Create it with `Client.watch`.

    An interrupted watch resumes without skipping or repeating events. If the cluster no longer has
    the missed events, the next update is a reset. If an outage outlasts the client's timeout, the
    iterator raises UnavailableError, and iterating again continues the watch.

    Only one thread may iterate, but any thread may call `close`.
    """

    def __init__(self, endpoints: Endpoints, request: pb.WatchRequest, timeout: float, *,
                 lazy: bool = False) -> None:
        self._endpoints = endpoints
        self._timeout = timeout
        # The request for the next stream, which always has the latest resume token.
        self._request = request
        # The events that the current stream has sent since the latest token.
        self._since_token: set[tuple[bytes, Version]] = set()
        # The events that the caller has received and the current stream has yet to repeat.
        self._repeats: set[tuple[bytes, Version]] = set()
        # The mutex prevents a stream from being opened after the watch has been closed.
        self._mutex = threading.Lock()
        self._stream: WatchStream | None = None
        self._closed = False
        self._resume_token = request.resume_token
        # A lazy watch opens its stream in the first iteration, which `close` can interrupt.
        self._first_update: Update | None = None if lazy else self._receive_with_retries()

    @property
    def resume_token(self) -> bytes:
        """A token for the events that follow the updates returned so far. It may be empty before
        the first iteration. Unlike the token of the last update, it advances while the iterator
        waits, so it does not expire when only other keys are written."""
        return self._resume_token

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Update:
        update, self._first_update = self._first_update, None
        while not self._closed:
            if update:
                self._resume_token = update.resume_token
                if update.events or update.reset:
                    return update
            update = self._receive_with_retries()
        raise StopIteration

    def close(self) -> None:
        """Ends the iteration, even if another thread is waiting for an update."""
        with self._mutex:
            self._closed = True
            if self._stream:
                self._stream.cancel()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _receive_with_retries(self) -> Update | None:
        """Returns the next update, which may be empty, or None if the watch has been closed."""
        backoff: Backoff | None = None
        while stream := self._open_stream():
            try:
                if self._request.resume_token:
                    return self._receive_changes(stream)
                return self._synchronize(stream)
            except Error as error:
                self._discard_stream(events_lost=error.code == StatusCode.OUT_OF_RANGE)
                if not isinstance(error, UnavailableError) and error.code not in (
                        StatusCode.OUT_OF_RANGE, StatusCode.RESOURCE_EXHAUSTED):
                    raise
                backoff = backoff or Backoff(self._timeout)
                if not self._closed and not backoff.wait():
                    raise UnavailableError(error.code, error.message) from None
        return None

    def _open_stream(self) -> WatchStream | None:
        with self._mutex:
            if self._closed:
                return None
            self._stream = self._stream or WatchStream(self._endpoints.connection(), self._request)
            return self._stream

    def _discard_stream(self, events_lost: bool) -> None:
        with self._mutex:
            self._stream = None
        self._repeats |= self._since_token
        self._since_token.clear()
        if events_lost:
            self._repeats.clear()
            self._request.resume_token = b""
            self._request.send_initial_state = True

    def _synchronize(self, stream: WatchStream) -> Update:
        """Reads a stream up to `synced`, because the state is inconsistent before that point."""
        events: list[Event] = []
        response = pb.WatchResponse()
        while not response.synced:
            response = stream.receive()
            events += map(_decode_event, response.events)
        reset = self._request.send_initial_state
        if reset:
            latest = {event.key: event for event in events}
            events = [latest[key] for key in sorted(latest) if latest[key].type is EventType.PUT]
        self._request.send_initial_state = False
        self._request.resume_token = response.resume_token
        return Update(events, reset, response.resume_token)

    def _receive_changes(self, stream: WatchStream) -> Update:
        """Reads one response, and omits the events that an earlier stream has delivered."""
        response = stream.receive()
        events = list(map(_decode_event, response.events))
        new_events = [event for event in events if (event.key, event.version) not in self._repeats]
        received = {(event.key, event.version) for event in events}
        self._repeats -= received
        self._since_token |= received
        if response.resume_token:
            self._request.resume_token = response.resume_token
            self._since_token.clear()
        return Update(new_events, False, self._request.resume_token)


def _decode_event(message: pb.Event) -> Event:
    entry = decode_entry(message.kv)
    return Event(entry.key, entry.value, entry.version, entry.ttl, EventType(message.type))
