"""Watches that continue across the failures of their streams."""

import collections
import dataclasses
import enum
import math
from dataclasses import dataclass
from typing import Self

from grpc import StatusCode

from . import _fork
from . import kv_pb2 as pb
from ._errors import Error
from ._resource import Resource
from ._retry import Retry
from ._subscription import Subscription
from ._transport import Transport
from ._values import Entry, Version, decode_entry

# A watch is canceled once this much memory is waiting for the application, and resumes when the
# application has caught up. Its stream cannot wait instead, because other watches share it.
_MAX_BACKLOG_BYTES = 1 << 20

# The approximate size of an event's objects, without the key and the value.
_EVENT_BYTES = 400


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


class Watch(Subscription, Resource):
    """An iterator over the updates of a key or a range. Create it with `Client.watch`.

    An interrupted watch resumes without skipping or repeating events, however long the outage
    lasts. If the cluster no longer has the missed events, the next update is a reset. Canceling the
    wait for an update loses no events, and a watch that is read slowly does not delay others.

    Only one task or thread may iterate, but any may call `close`.
    """

    def __init__(self, transport: Transport, request: pb.WatchRequest, retry: Retry) -> None:
        super().__init__(transport)
        # The request for the next stream, which always has the latest resume token.
        self._request = request
        self._retry = retry
        self._timeout = retry.remaining()
        self._established = False
        # The updates that the caller has not received yet, and the memory of their changes.
        self._updates: collections.deque[Update] = collections.deque()
        self._backlog_bytes = 0
        # The events of a stream without a token, which are inconsistent until it sends `synced`.
        self._unsynced: list[Event] = []
        # The events that the current stream has sent since the latest token.
        self._since_token: set[tuple[bytes, Version]] = set()
        # The events that an earlier stream has sent and the current stream has yet to repeat.
        self._repeats: set[tuple[bytes, Version]] = set()
        self._resume_token = request.resume_token

    @property
    def resume_token(self) -> bytes:
        """A token for the events that follow the updates returned so far. It may be empty before
        the first iteration. Unlike the token of the last update, it advances while there are no
        events, so it does not expire when only other keys are written."""
        return self._resume_token

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Update:
        await self._ensure_open()
        while not self._closed.is_set():
            if not self._updates:
                await self._receive()
                continue
            with _fork.turnstile, _fork.mutex:
                update = self._updates.popleft()
                self._resume_token = update.resume_token
                self._backlog_bytes -= _size(update)
            return update
        raise StopAsyncIteration

    async def close(self) -> None:
        """Ends the iteration, even if another task or thread is waiting for an update."""
        self._close()

    async def _open(self) -> None:
        self._retry.deadline = math.inf
        self._retry.limit(self._timeout)
        try:
            while not self._established and not self._closed.is_set():
                if self._retry.remaining() <= 0:
                    raise self._retry.timeout_error()
                await self._receive()
        except BaseException:
            self._unsubscribe()
            raise
        self._retry.deadline = math.inf

    async def _receive(self) -> None:
        """Waits for an update, or handles one failure."""
        try:
            await self._wait(self._retry)
        except Error as error:
            if error.code == StatusCode.OUT_OF_RANGE:
                self._since_token.clear()
                self._repeats.clear()
                self._request.resume_token = b""
                self._request.send_initial_state = True
            await self._back_off(error, self._retry)

    def _next_request(self) -> pb.WatchRequest:
        self._unsynced.clear()
        self._repeats |= self._since_token
        self._since_token.clear()
        return self._request

    def _deliver(self, response: pb.WatchResponse) -> None:
        is_backlogged = self._backlog_bytes >= _MAX_BACKLOG_BYTES
        if is_backlogged and response.events:
            self._unsubscribe()
        elif self._request.resume_token:
            self._add_changes(response)
        else:
            self._synchronize(response)
        if response.resume_token:
            self._retry.record_progress()
        # A watch with a token may have more to catch up on than its backlog can hold.
        if not self._established and (response.synced or is_backlogged):
            self._established = True
            self._changed.notify()

    def _add_update(self, update: Update) -> None:
        if update.events or update.reset:
            self._updates.append(update)
            self._backlog_bytes += _size(update)
            self._changed.notify()
        elif self._updates:
            self._updates[-1] = dataclasses.replace(self._updates[-1],
                                                    resume_token=update.resume_token)
        else:
            self._resume_token = update.resume_token

    def _synchronize(self, response: pb.WatchResponse) -> None:
        self._unsynced += map(_decode_event, response.events)
        if not response.synced:
            return
        events, self._unsynced = self._unsynced, []
        reset = self._request.send_initial_state
        if reset:
            latest = {event.key: event for event in events}
            events = [latest[key] for key in sorted(latest) if latest[key].type is EventType.PUT]
        self._request.send_initial_state = False
        self._request.resume_token = response.resume_token
        self._add_update(Update(events, reset, response.resume_token))

    def _add_changes(self, response: pb.WatchResponse) -> None:
        """Omits the events that an earlier stream has delivered."""
        events = list(map(_decode_event, response.events))
        new_events = [event for event in events if (event.key, event.version) not in self._repeats]
        received = {(event.key, event.version) for event in events}
        self._repeats -= received
        self._since_token |= received
        if response.resume_token:
            self._request.resume_token = response.resume_token
            self._since_token.clear()
        self._add_update(Update(new_events, False, self._request.resume_token))


def _size(update: Update) -> int:
    """A reset does not count, because a watch must be able to continue after a large one."""
    if update.reset:
        return 0
    return sum(_EVENT_BYTES + len(event.key) + len(event.value) for event in update.events)


def _decode_event(message: pb.Event) -> Event:
    entry = decode_entry(message.kv)
    return Event(entry.key, entry.value, entry.version, entry.ttl, EventType(message.type))
