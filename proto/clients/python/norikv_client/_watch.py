"""Watches that continue across the failures of their streams."""

import collections
import enum
import math
from dataclasses import dataclass
from typing import Self

from grpc import StatusCode

from . import kv_pb2 as pb
from ._errors import Error
from ._resource import Resource
from ._retry import Retry
from ._transport import Subscription, Transport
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


class Watch(Resource):
    """An iterator over the updates of a key or a range. Create it with `Client.watch`.

    An interrupted watch resumes without skipping or repeating events, however long the outage
    lasts. If the cluster no longer has the missed events, the next update is a reset. Canceling the
    wait for an update loses no events.

    Only one task or thread may iterate, but any may call `close`.
    """

    def __init__(self, transport: Transport, request: pb.WatchRequest, retry: Retry) -> None:
        # The request for the next stream, which always has the latest resume token.
        self._request = request
        self._subscription = Subscription(transport, "Watch", request, retry)
        self._timeout = retry.remaining()
        self._established = False
        # The updates that the caller has not received yet. They may be empty.
        self._updates: collections.deque[Update] = collections.deque()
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
        the first iteration. Unlike the token of the last update, it advances while the iterator
        waits, so it does not expire when only other keys are written."""
        return self._resume_token

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Update:
        await self._ensure_open()
        while not self._subscription.closed:
            if not self._updates:
                await self._receive()
                continue
            update = self._updates.popleft()
            self._resume_token = update.resume_token
            if update.events or update.reset:
                return update
        raise StopAsyncIteration

    async def close(self) -> None:
        """Ends the iteration, even if another task or thread is waiting for an update."""
        self._subscription.close()

    async def _open(self) -> None:
        retry = self._subscription.retry
        retry.deadline = math.inf
        retry.limit(self._timeout)
        try:
            while not self._established and not self._subscription.closed:
                if retry.remaining() <= 0:
                    raise retry.timeout_error()
                await self._receive()
        except BaseException:
            self._abandon_stream()
            raise

    async def _receive(self) -> None:
        """Processes one response or one failure."""
        try:
            message = await self._subscription.receive()
        except Error as error:
            self._prepare_next_stream(events_lost=error.code == StatusCode.OUT_OF_RANGE)
            await self._subscription.back_off(error)
            return
        if message is None:
            return
        response = pb.WatchResponse.FromString(message)
        if self._request.resume_token:
            self._add_changes(response)
        else:
            self._synchronize(response)
        if response.resume_token:
            self._subscription.retry.record_progress()
        if response.synced:
            self._established = True
            self._subscription.retry.deadline = math.inf

    def _abandon_stream(self) -> None:
        """Cancels the stream. The next iteration resumes the watch on a new stream."""
        self._subscription.drop_stream()
        self._prepare_next_stream(events_lost=False)

    def _prepare_next_stream(self, events_lost: bool) -> None:
        self._unsynced.clear()
        self._repeats |= self._since_token
        self._since_token.clear()
        if events_lost:
            self._repeats.clear()
            self._request.resume_token = b""
            self._request.send_initial_state = True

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
        self._updates.append(Update(events, reset, response.resume_token))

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
        self._updates.append(Update(new_events, False, self._request.resume_token))


def _decode_event(message: pb.Event) -> Event:
    entry = decode_entry(message.kv)
    return Event(entry.key, entry.value, entry.version, entry.ttl, EventType(message.type))
