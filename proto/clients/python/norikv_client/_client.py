"""The methods of the data API. The synchronous client runs the same code on another runtime."""

import copy
from collections.abc import AsyncGenerator, Callable, Iterable
from types import EllipsisType
from typing import Any, ClassVar, Self

from . import kv_pb2 as pb
from ._batch import Batch, commit
from ._errors import BatchError, first_error
from ._lock import KeepAlive, Lock
from ._operations import (Check, Delete, Get, Write, encode_data, encode_delete, encode_get,
                          encode_increment, encode_op, encode_put, encode_range, encode_touch)
from ._retry import Retry
from ._runtime import Runtime
from ._tasks import TaskRuntime
from ._tls import TLS
from ._transport import Transport
from ._values import (Commit, Consistency, Counter, Data, Entry, Result, Version, decode_counter,
                      decode_entry, decode_get, decode_version)
from ._watch import EventType, Watch

_MAX_PAGE_SIZE = 10_000


class Scan(AsyncGenerator[Entry, None]):
    """A generator of the keys in a range. Create it with `Client.scan`."""

    def __init__(self, entries: AsyncGenerator[Entry, None],
                 is_snapshot: Callable[[], bool]) -> None:
        self._entries = entries
        self._is_snapshot = is_snapshot

    @property
    def is_snapshot(self) -> bool:
        """Whether all pages so far were read from one snapshot. This is false before the first
        page, and for a range that spans hash tags."""
        return self._is_snapshot()

    async def __anext__(self) -> Entry:
        return await anext(self._entries)

    async def asend(self, value: None) -> Entry:
        return await self._entries.asend(value)

    async def athrow(self, *exception: Any) -> Entry:
        return await self._entries.athrow(*exception)

    async def aclose(self) -> None:
        await self._entries.aclose()


class Client:
    """An asyncio client for one cluster. All tasks of one event loop can share it.

    `endpoints` are the gRPC addresses of gateways, as a list or separated by commas. The client
    uses a random endpoint until it is unavailable or stops responding, and then the next. It
    retries transient failures for `timeout` seconds, allowing `attempt_timeout` seconds for each
    attempt, and then raises UnavailableError.

    Every write has an idempotency key, so retries do not apply it twice. Pass your own
    `idempotency_key` only if you need to repeat a call, for example after your process restarts.
    The cluster retains such a key for 24 hours by default, and a generated key only for `timeout`.
    """

    _runtime_type: ClassVar[type[Runtime]] = TaskRuntime

    def __init__(self, endpoints: str | Iterable[str] = "127.0.0.1:7447", *,
                 tls: TLS | None = None, token: str | None = None, timeout: float = 30,
                 attempt_timeout: float = 5) -> None:
        for name, seconds in (("timeout", timeout), ("attempt_timeout", attempt_timeout)):
            if not (isinstance(seconds, int | float) and seconds > 0):
                raise ValueError(f"{name} must be a positive number of seconds; got {seconds!r}")
        if isinstance(endpoints, str):
            endpoints = endpoints.split(",")
        self._transport = Transport(self._runtime_type(), [each.strip() for each in endpoints], tls,
                                    token)
        self.timeout = timeout
        self.attempt_timeout = attempt_timeout

    def with_timeout(self, timeout: float, attempt_timeout: float | None = None) -> Self:
        """Returns a client that has other timeouts but shares this client's connection."""
        client = copy.copy(self)
        client.timeout = timeout
        client.attempt_timeout = attempt_timeout or self.attempt_timeout
        return client

    async def close(self) -> None:
        """Closes the connection. Calls and watches that are in progress fail, and the keys of
        locks and keep-alives are no longer renewed."""
        await self._transport.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def get(self, key: Data, *, consistency: Consistency = "lease") -> Entry | None:
        """Reads a key. Returns None if the key does not exist."""
        request = encode_get(key, consistency)
        response = await self._transport.read("Get", request, pb.GetResponse, self._retry())
        return decode_get(request, response)

    async def put(self, key: Data, value: Data, *, ttl: float | None = None, keep_ttl: bool = False,
                  if_match: Version | None = None, idempotency_key: str | None = None) -> Version:
        """Writes a key and returns its new version. Without a `ttl`, the key never expires. With
        `keep_ttl`, an existing key keeps its expiration time, and `ttl` applies only to a new key.

        Raises ConflictError if `if_match` is given and the key has another version, or if the key
        is missing and `keep_ttl` is given without a `ttl`. To create a key only if it does not
        exist, pass `if_match=ABSENT`.
        """
        response = await self._transport.write(
            "Put", encode_put(key, value, ttl, keep_ttl, if_match), pb.PutResponse, self._retry(),
            idempotency_key)
        return decode_version(response.version)

    async def delete(self, key: Data, *, if_match: Version | None = None,
                     idempotency_key: str | None = None) -> bool:
        """Deletes a key and returns whether it existed. See `put` for `if_match`."""
        response = await self._transport.write(
            "Delete", encode_delete(key, if_match), pb.DeleteResponse, self._retry(),
            idempotency_key)
        return response.tombstoned

    async def increment(self, key: Data, delta: int = 1, *, ttl: float | None = None,
                        idempotency_key: str | None = None) -> Counter:
        """Atomically adds to a decimal integer. A missing key counts as 0.

        The `ttl` applies only if this call creates the key.
        """
        return decode_counter(await self._transport.write(
            "Increment", encode_increment(key, delta, ttl), pb.IncrementResponse, self._retry(),
            idempotency_key))

    async def touch(self, key: Data, ttl: float | None, *, if_match: Version | None = None) -> bool:
        """Gives a key a new TTL, or removes its TTL, and returns whether the key existed.

        The key keeps its value and its version, and watches receive no event. Raises ConflictError
        if `if_match` is given and the key is missing or has another version.
        """
        response = await self._transport.write("Touch", encode_touch(key, ttl, if_match),
                                               pb.TouchResponse, self._retry())
        return bool(response.HasField("version"))

    async def txn(self, ops: Iterable[Write | Check], *,
                  idempotency_key: str | None = None) -> Commit:
        """Atomically applies up to 128 operations on keys that have the same hash tag.

        Raises TxnConflictError if a condition is not met.
        """
        return await commit(self._transport, ops, self._retry(), idempotency_key)

    async def snapshot(self, *keys: Data,
                       consistency: Consistency = "lease") -> list[Entry | None]:
        """Reads up to 128 keys that have the same hash tag at one point in time."""
        ops = [encode_op(Get(key, consistency=consistency)) for key in keys]
        response = await self._transport.read("Txn", pb.TxnRequest(ops=ops), pb.TxnResponse,
                                              self._retry())
        return [decode_get(op.get, result.get) for op, result in zip(ops, response.results)]

    async def batch(self, ops: Iterable[Get | Write], *,
                    idempotency_key: str | None = None) -> list[Result]:
        """Executes any number of independent operations, and returns their results in order.

        A batch is not atomic, and only its failed operations are retried. The timeout applies to
        each request of up to 1,000 operations. Raises BatchError, which also contains the
        successful results, if any operation ultimately fails.
        """
        return await Batch(self._transport, ops, idempotency_key).execute(self._retry)

    def scan(self, prefix: Data = b"", *, start: Data = b"", end: Data = b"",
             reverse: bool = False, keys_only: bool = False, consistency: Consistency = "lease",
             page_size: int = 1000, segment: int = 0, total_segments: int = 1,
             snapshot: bool = True) -> Scan:
        """Yields the keys that have the prefix and lie in [start, end), in bytewise order.

        Pages are fetched on demand, and the timeout applies to each page. If the range lies within
        one hash tag, all pages are read from one snapshot, unless `snapshot` is false. The scan
        then raises SnapshotLostError if the snapshot is lost, for example because its node fails or
        more than 30 seconds pass between two pages. The pages of any other range are read at
        different times. The property `is_snapshot` of the result shows which applies.

        To scan in parallel, give each of `total_segments` workers a different `segment`.
        """
        is_snapshot = False

        async def read_entries() -> AsyncGenerator[Entry, None]:
            nonlocal is_snapshot
            request = pb.ScanRequest(
                range=encode_range(prefix, start, end), reverse=reverse, keys_only=keys_only,
                consistency=consistency, limit=page_size, segment=segment,
                total_segments=total_segments, prefer_snapshot=snapshot)
            while True:
                page = await self._read_page(request)
                is_snapshot = page.is_snapshot
                for item in page.items:
                    yield decode_entry(item)
                if not page.next_page_token:
                    return

        return Scan(read_entries(), lambda: is_snapshot)

    async def count(self, prefix: Data = b"", *, start: Data = b"", end: Data = b"") -> int:
        """Returns the number of keys that have the prefix and lie in [start, end). This scans the
        keys, so see `scan` for the timeout and for snapshots."""
        request = pb.ScanRequest(range=encode_range(prefix, start, end), keys_only=True,
                                 limit=_MAX_PAGE_SIZE, prefer_snapshot=True)
        count = 0
        while True:
            page = await self._read_page(request)
            count += len(page.items)
            if not page.next_page_token:
                return count

    async def delete_prefix(self, prefix: Data) -> int:
        """Deletes the keys that have the prefix, and returns their number.

        The call is not atomic, so keys that are written meanwhile may remain, and a failure may
        leave some keys undeleted. The timeout applies to each request of up to 1,000 keys.
        """
        if not encode_data(prefix):
            raise ValueError("prefix must not be empty, because that would delete every key")
        request = pb.ScanRequest(range=encode_range(prefix, b"", b""), keys_only=True)
        count = 0
        while True:
            page = await self._read_page(request)
            try:
                count += (await self.batch(Delete(item.key) for item in page.items)).count(True)
            except BatchError as error:
                raise first_error(error) from None
            if not page.next_page_token:
                return count

    def watch(self, key: Data | EllipsisType = ..., *, prefix: Data = b"", start: Data = b"",
              end: Data = b"", keys_only: bool = False, initial_state: bool = True,
              resume_token: bytes = b"") -> Watch:
        """Watches a key or a range. Once the watch is open, every later write is delivered.

        The first update is a reset with the existing keys, unless `initial_state` is false or
        `resume_token` continues an earlier watch of the same keys.
        """
        request = pb.WatchRequest(keys_only=keys_only, resume_token=resume_token,
                                  send_initial_state=initial_state and not resume_token)
        key_range = encode_range(prefix, start, end)
        if isinstance(key, EllipsisType):
            request.range.CopyFrom(key_range)
        elif prefix or start or end:
            raise ValueError("key cannot be combined with prefix, start or end")
        else:
            request.key = encode_data(key)
        return Watch(self._transport, request, self._retry())

    async def follow(self, prefix: Data) -> AsyncGenerator[dict[bytes, bytes], None]:
        """Yields a new dictionary of the keys under a prefix, at first and whenever it changes."""
        state: dict[bytes, bytes] | None = None
        async with self.watch(prefix=prefix) as watch:
            async for update in watch:
                updated = {} if update.reset or state is None else dict(state)
                for event in update.events:
                    if event.type is EventType.PUT:
                        updated[event.key] = event.value
                    else:
                        updated.pop(event.key, None)
                if updated != state:
                    state = updated
                    yield dict(state)

    def lock(self, key: Data, *, ttl: float = 20, wait: float | None = None,
             value: Data | None = None) -> Lock:
        """Returns a context manager that holds a lock and renews it in the background.

        The lock is not reentrant. It becomes free at most `ttl` seconds after its holder fails.
        Entering the block waits for `wait` seconds, or forever by default. It then raises
        LockHeldError if another client holds the lock, or UnavailableError during an outage.
        Leaving the block raises LockLostError if the lock has been lost.

        Other clients can read `value` from the key while the lock is held. The default is the host
        name and the process ID of the holder.
        """
        return Lock(self._transport, key, value, ttl, self.timeout, self.attempt_timeout, wait)

    def keep_alive(self, key: Data, value: Data, *, ttl: float) -> KeepAlive:
        """Writes a key with a TTL, and renews it in the background until it is closed.

        A key that is deleted, or that expires during an outage, is created again. If another client
        writes the key, the renewals end, which `held` and `wait_lost` report.
        """
        return KeepAlive(self._transport, key, value, ttl, self.timeout, self.attempt_timeout)

    async def _read_page(self, request: pb.ScanRequest) -> pb.ScanResponse:
        """Reads a page, and advances the request to the next one."""
        page = await self._transport.read("Scan", request, pb.ScanResponse, self._retry())
        request.page_token = page.next_page_token
        return page

    def _retry(self) -> Retry:
        return Retry(self.timeout, self.attempt_timeout)
