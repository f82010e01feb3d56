"""The methods of the data API."""

import copy
import secrets
import time
from collections.abc import Generator, Iterable, Iterator
from contextlib import AbstractContextManager
from types import EllipsisType
from typing import Self

from google.protobuf.message import Message
from grpc import StatusCode

from . import kv_pb2 as pb
from ._connection import MAX_SILENCE, TLS, Backoff, Connection, Endpoints, Response
from ._errors import (AwaitingRestoreError, Error, UnavailableError, check_batch, result_error,
                      txn_error)
from ._lock import Lock
from ._operations import (Check, Delete, Get, Increment, Put, Write, encode_data, encode_op,
                          encode_range)
from ._retry_window import ClusterClock, RetryWindow
from ._values import (Commit, Consistency, Counter, Data, Entry, Result, Version, decode_counter,
                      decode_entry, decode_get, decode_result, decode_version)
from ._watch import EventType, Watch

WriteRequest = pb.PutRequest | pb.DeleteRequest | pb.IncrementRequest | pb.TxnRequest


class Client:
    """A client for one cluster. It is safe to use from several threads.

    `endpoints` are the gRPC addresses of gateways, as a list or separated by commas. The client
    uses the first endpoint until it is unavailable or stops responding, and then the next. It
    retries transient failures for `timeout` seconds, allowing `attempt_timeout` seconds for each
    attempt, and then raises UnavailableError.

    Every write has an idempotency key, so retries do not apply it twice. Pass your own
    `idempotency_key` only if you need to repeat a call, for example after your process restarts.
    The cluster retains such a key for 24 hours by default, and a generated key only for `timeout`.
    """

    def __init__(self, endpoints: str | Iterable[str] = "127.0.0.1:7447", *,
                 tls: TLS | None = None, token: str | None = None, timeout: float = 30,
                 attempt_timeout: float = 5) -> None:
        if isinstance(endpoints, str):
            endpoints = endpoints.split(",")
        self._endpoints = Endpoints([endpoint.strip() for endpoint in endpoints], tls, token)
        self._clock = ClusterClock()
        self.timeout = timeout
        self.attempt_timeout = attempt_timeout
        self._max_silence = MAX_SILENCE

    def with_timeout(self, timeout: float, attempt_timeout: float | None = None) -> Self:
        """Returns a client that has other timeouts but shares this client's connection."""
        client = copy.copy(self)
        client.timeout = timeout
        client.attempt_timeout = attempt_timeout or self.attempt_timeout
        return client

    def close(self) -> None:
        """Closes the connection. Calls and watches that are in progress fail."""
        self._endpoints.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def get(self, key: Data, *, consistency: Consistency = "lease") -> Entry | None:
        """Reads a key. Returns None if the key does not exist."""
        op = encode_op(Get(key, consistency=consistency))
        return decode_get(op.get, self._call("Get", op.get, pb.GetResponse))

    def put(self, key: Data, value: Data, *, ttl: float | None = None,
            if_match: Version | None = None, idempotency_key: str | None = None) -> Version:
        """Writes a key and returns its new version. Without a `ttl`, the key never expires.

        Raises ConflictError if `if_match` is given and the key has another version. To create a
        key only if it does not exist, pass `if_match=ABSENT`.
        """
        op = encode_op(Put(key, value, ttl=ttl, if_match=if_match))
        return decode_version(self._write("Put", op.put, pb.PutResponse, idempotency_key).version)

    def delete(self, key: Data, *, if_match: Version | None = None,
               idempotency_key: str | None = None) -> bool:
        """Deletes a key and returns whether it existed. See `put` for `if_match`."""
        op = encode_op(Delete(key, if_match=if_match))
        return self._write("Delete", op.delete, pb.DeleteResponse, idempotency_key).tombstoned

    def increment(self, key: Data, delta: int = 1, *, ttl: float | None = None,
                  idempotency_key: str | None = None) -> Counter:
        """Atomically adds to a decimal integer. A missing key counts as 0.

        The `ttl` applies only if this call creates the key.
        """
        op = encode_op(Increment(key, delta, ttl=ttl))
        return decode_counter(
            self._write("Increment", op.increment, pb.IncrementResponse, idempotency_key))

    def txn(self, ops: Iterable[Write | Check], *, idempotency_key: str | None = None) -> Commit:
        """Atomically applies up to 128 operations on keys that have the same hash tag.

        Raises TxnConflictError if a condition is not met.
        """
        request = pb.TxnRequest(ops=[encode_op(op) for op in ops])
        response = self._write("Txn", request, pb.TxnResponse, idempotency_key)
        if not response.succeeded:
            raise txn_error(request, response)
        results = list(map(decode_result, request.ops, response.results))
        return Commit(decode_version(response.version), results)

    def snapshot(self, *keys: Data, consistency: Consistency = "lease") -> list[Entry | None]:
        """Reads up to 128 keys that have the same hash tag at one point in time."""
        ops = [encode_op(Get(key, consistency=consistency)) for key in keys]
        response = self._call("Txn", pb.TxnRequest(ops=ops), pb.TxnResponse)
        return [decode_get(op.get, result.get) for op, result in zip(ops, response.results)]

    def batch(self, ops: Iterable[Get | Write], *,
              idempotency_key: str | None = None) -> list[Result]:
        """Executes up to 1,000 independent operations, and returns their results in order.

        A batch is not atomic, and only its failed operations are retried. Raises BatchError,
        which also contains the successful results, if any operation ultimately fails.
        """
        batch_id = idempotency_key or _new_id()
        pending = {i: encode_op(op, f"{batch_id}/{i}") for i, op in enumerate(ops)}
        outcomes: list[Result | Error] = [None] * len(pending)
        backoff = Backoff(self.timeout)
        window = RetryWindow(self._clock, backoff, default_retention=bool(idempotency_key))
        while pending:
            attempted, pending = pending, {}
            errors = []
            results = self._try_batch(list(attempted.values()), backoff, window)
            for i, outcome in zip(attempted, results):
                outcomes[i] = outcome
                if isinstance(outcome, Error) and _is_retried(outcome):
                    pending[i] = attempted[i]
                    errors.append(outcome)
            window.record(errors)
            rejected = any(error.message.startswith(("OVERLOADED", "RETRY_WINDOW"))
                           for error in errors)
            if (rejected or len(pending) == len(attempted)) and not backoff.wait():
                break
        return check_batch(outcomes)

    def scan(self, prefix: Data = b"", *, start: Data = b"", end: Data = b"",
             reverse: bool = False, keys_only: bool = False, consistency: Consistency = "lease",
             page_size: int = 1000, segment: int = 0, total_segments: int = 1) -> Iterator[Entry]:
        """Yields the keys that have the prefix and lie in [start, end), in bytewise order.

        Pages are fetched on demand, so a scan is not a snapshot. The timeout applies to each page.
        To scan in parallel, give each of `total_segments` workers a different `segment`.
        """
        request = pb.ScanRequest(
            range=encode_range(prefix, start, end), reverse=reverse, keys_only=keys_only,
            consistency=consistency, limit=page_size, segment=segment,
            total_segments=total_segments)
        while True:
            page = self._call("Scan", request, pb.ScanResponse)
            yield from map(decode_entry, page.items)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def watch(self, key: Data | EllipsisType = ..., *, prefix: Data = b"", start: Data = b"",
              end: Data = b"", keys_only: bool = False, initial_state: bool = True,
              resume_token: bytes = b"") -> Watch:
        """Watches a key or a range. Every write that follows this call is delivered.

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
        return Watch(self._endpoints, request, self.timeout)

    def follow(self, prefix: Data) -> Generator[dict[bytes, bytes], None, None]:
        """Yields a new dictionary of the keys under a prefix, at first and whenever it changes."""
        state: dict[bytes, bytes] | None = None
        with self.watch(prefix=prefix) as watch:
            for update in watch:
                updated = {} if update.reset or state is None else dict(state)
                for event in update.events:
                    if event.type is EventType.PUT:
                        updated[event.key] = event.value
                    else:
                        updated.pop(event.key, None)
                if updated != state:
                    state = updated
                    yield dict(state)

    def lock(self, key: Data, *, ttl: float = 20,
             wait: float | None = None) -> AbstractContextManager[Lock]:
        """Returns a context manager that holds a lock, renewing it in a background thread.

        The lock is not reentrant. It becomes free at most `ttl` seconds after its holder fails.
        Entering the block raises LockTimeoutError if the lock is not acquired within `wait`
        seconds, or UnavailableError if an outage outlasts the client's timeout before then.
        Leaving the block raises LockLostError if the lock has been lost.
        """
        return Lock(self, key, ttl)._hold(wait)

    def _call(self, method: str, request: Message, response_type: type[Response]) -> Response:
        """Sends a request, and resends it unchanged after each transient failure."""
        backoff = Backoff(self.timeout)
        while True:
            try:
                return self._attempt(self._endpoints.connection(), method, request, response_type,
                                     backoff)
            except UnavailableError as error:
                if not _is_retried(error) or not backoff.wait():
                    raise

    def _write(self, method: str, request: WriteRequest, response_type: type[Response],
               idempotency_key: str | None) -> Response:
        """Sends a write like `_call`, with the caller's idempotency key or a generated one."""
        request.idempotency_key = idempotency_key or _new_id()
        backoff = Backoff(self.timeout)
        window = RetryWindow(self._clock, backoff, default_retention=bool(idempotency_key))
        while True:
            try:
                connection = self._endpoints.connection()
                request.retry_until_ms = self._retry_until_ms(connection, window, backoff)
                return self._attempt(connection, method, request, response_type, backoff)
            except UnavailableError as error:
                window.record([error])
                if not _is_retried(error) or not backoff.wait():
                    raise

    def _attempt(self, connection: Connection, method: str, request: Message,
                 response_type: type[Response], backoff: Backoff) -> Response:
        timeout = min(self.attempt_timeout, backoff.remaining())
        return connection.call(method, request, response_type, timeout, self._max_silence)

    def _retry_until_ms(self, connection: Connection, window: RetryWindow, backoff: Backoff) -> int:
        return window.until_ms(lambda: self._attempt(connection, "GetTime", pb.GetTimeRequest(),
                                                     pb.GetTimeResponse, backoff))

    def _try_batch(self, ops: list[pb.Op], backoff: Backoff,
                   window: RetryWindow) -> Iterator[Result | Error]:
        """Sends a batch once, and yields the outcome of each operation."""
        try:
            connection = self._endpoints.connection()
            for op in ops:
                kind = op.WhichOneof("op")
                if kind in ("put", "delete", "increment"):
                    until_ms = self._retry_until_ms(connection, window, backoff)
                    getattr(op, str(kind)).retry_until_ms = until_ms
            response = self._attempt(connection, "Batch", pb.BatchRequest(ops=ops),
                                     pb.BatchResponse, backoff)
        except Error as call_error:
            yield from [call_error] * len(ops)
            return
        for op, result in zip(ops, response.results):
            if not result.code:
                yield decode_result(op, result)
                continue
            error = result_error(result)
            # A value that did not fit into this response can fit into the next one.
            if op.HasField("get") and error.code == StatusCode.RESOURCE_EXHAUSTED:
                error = UnavailableError(error.code, error.message)
            yield connection.report(error)


def _is_retried(outcome: Result | Error) -> bool:
    """A closed shard needs an operator, so retrying would only delay the error."""
    return isinstance(outcome, UnavailableError) and not isinstance(outcome, AwaitingRestoreError)


def _new_id() -> str:
    """Like a version 7 UUID, the ID starts with the time, because the server stores ascending
    idempotency keys more cheaply than random ones."""
    return f"{time.time_ns() // 1_000_000:012x}{secrets.token_hex(10)}"
