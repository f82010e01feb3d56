"""Transactions, and batches of any length, which are sent as consecutive requests."""

from collections.abc import Callable, Iterable, Iterator

from grpc import StatusCode

from . import kv_pb2 as pb
from ._errors import Error, UnavailableError, check_batch, is_transient, result_error, txn_error
from ._operations import Check, Get, Write, encode_op
from ._retry import Retry
from ._retry_window import RetryWindow
from ._transport import Transport, WriteRequest, new_idempotency_key
from ._values import Commit, Result, decode_result, decode_version

_MAX_OPS = 1000
_MAX_BYTES = 1 << 20


async def commit(transport: Transport, ops: Iterable[Write | Check], retry: Retry,
                 idempotency_key: str | None = None) -> Commit:
    """Runs a transaction, or raises the error of its failed operations."""
    request = pb.TxnRequest(ops=[encode_op(op) for op in ops])
    response = await transport.write("Txn", request, pb.TxnResponse, retry, idempotency_key)
    if not response.succeeded:
        raise txn_error(request, response)
    results = list(map(decode_result, request.ops, response.results))
    return Commit(decode_version(response.version), results)


class Batch:
    """The operations of one batch and their outcomes, both of which are identified by position."""

    def __init__(self, transport: Transport, ops: Iterable[Get | Write],
                 idempotency_key: str | None) -> None:
        self._transport = transport
        self._default_retention = bool(idempotency_key)
        self._ops = list(map(encode_op, ops))
        self._outcomes: list[Result | Error] = [None] * len(self._ops)
        self._writes: dict[int, WriteRequest] = {}
        prefix = idempotency_key or new_idempotency_key()
        first_uses: dict[bytes, int] = {}
        for i, op in enumerate(self._ops):
            kind = op.WhichOneof("op")
            request = getattr(op, kind)
            if kind in ("put", "delete", "increment", "touch"):
                request.idempotency_key = f"{prefix}/{i}"
                self._writes[i] = request
            # The server can check this rule only within one request.
            first = first_uses.setdefault(request.key, i)
            if first != i and (i in self._writes or first in self._writes):
                raise Error(StatusCode.INVALID_ARGUMENT,
                            f"ops[{i}]: ops[{first}] has the same key, and one of them writes it")

    async def execute(self, new_retry: Callable[[], Retry]) -> list[Result]:
        for positions in self._split():
            pending = list(positions)
            try:
                await self._send(pending, new_retry())
            except Error as error:
                for i in [*pending, *range(positions.stop, len(self._ops))]:
                    self._outcomes[i] = error
                break
        return check_batch(self._outcomes)

    def _split(self) -> Iterator[range]:
        start = size = 0
        for i, op in enumerate(self._ops):
            op_size = op.ByteSize()
            if i > start and (i - start == _MAX_OPS or size + op_size > _MAX_BYTES):
                yield range(start, i)
                start, size = i, 0
            size += op_size
        if self._ops:
            yield range(start, len(self._ops))

    async def _send(self, pending: list[int], retry: Retry) -> None:
        """Sends one request, and retries its failed operations until the deadline. Raises Error if
        the request fails as a whole. Removes the operations that have ended from `pending`."""
        window = RetryWindow(retry, default_retention=self._default_retention)
        while pending:
            try:
                failures = await self._attempt(pending, window, retry)
            except UnavailableError as error:
                self._transport.record_write_errors(window, [error])
                if await self._transport.back_off(retry, error):
                    continue
                if any(self._outcomes[i] for i in pending) and error is not retry.error:
                    # The deadline cut this attempt short, so the previous errors remain.
                    return
                raise retry.timeout_error() from None
            pending[:] = [i for i, error in failures.items()
                          if is_transient(error) or len(failures) < len(pending)
                          and self._did_not_fit(i, error)]
            if errors := list(filter(is_transient, failures.values())):
                self._transport.record_write_errors(window, errors)
                if not await self._transport.back_off(retry, errors[0]):
                    return

    def _did_not_fit(self, position: int, error: Error) -> bool:
        """A value that did not fit into one response can fit into the next one."""
        return position not in self._writes and error.code == StatusCode.RESOURCE_EXHAUSTED

    async def _attempt(self, positions: list[int], window: RetryWindow,
                       retry: Retry) -> dict[int, Error]:
        """Sends operations once, stores their outcomes, and returns the errors."""
        if writes := [self._writes[i] for i in positions if i in self._writes]:
            until_ms = await self._transport.open_window(window, retry)
            for write in writes:
                write.retry_until_ms = until_ms
        request = pb.BatchRequest(ops=[self._ops[i] for i in positions])
        connection = self._transport.connection()
        response = await connection.call("Batch", request.SerializeToString(), pb.BatchResponse,
                                         retry)
        failures = {}
        for i, result in zip(positions, response.results):
            if result.code:
                self._outcomes[i] = failures[i] = connection.report(result_error(result), retry)
            else:
                self._outcomes[i] = decode_result(self._ops[i], result)
        return failures
