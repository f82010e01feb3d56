"""The client's exceptions, and the classification of gRPC statuses."""

from typing import Self

from grpc import StatusCode

from . import kv_pb2 as pb
from ._values import Result, Version, decode_version


class Error(Exception):
    """A failed request, with its gRPC status. This is the base class of the other exceptions."""

    def __init__(self, code: StatusCode, message: str) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message

    def __str__(self) -> str:
        return f"{self.code.name}: {self.message}"

    def copy(self) -> Self:
        """Returns an error with the same type and status, but without a traceback."""
        return type(self)(self.code, self.message)


class UnavailableError(Error):
    """A transient failure outlasted the timeout. A write may or may not have been applied."""


class AwaitingRestoreError(UnavailableError):
    """A recovery has closed the shard until an operator restores or accepts it."""


class TLSError(UnavailableError):
    """No gateway was reachable, and the client or a gateway rejected the TLS handshake."""


class ConflictError(Error):
    """A condition was not met, and nothing was written."""


class TxnConflictError(ConflictError):
    """A condition of a transaction was not met, and nothing was written."""

    # Maps the position of each failed operation to the current version of its key.
    conflicts: dict[int, Version]


class BatchError(Error):
    """Some operations of a batch failed. The status is that of the first failed operation."""

    # The result or the error of each operation, in request order.
    results: list[Result | Error]


class SnapshotLostError(Error):
    """A scan cannot continue, because its snapshot no longer exists. Start the scan again."""


class LockHeldError(Error):
    """Another client still held a lock at the end of the wait."""


class LockLostError(Error):
    """A lock could not be renewed, or another client deleted or overwrote its key."""


_CODES_BY_NUMBER = {code.value[0]: code for code in StatusCode}

# Depending on the timing, gRPC can report a broken connection with any of these codes.
_TRANSIENT_CODES = {StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED,
                    StatusCode.INTERNAL, StatusCode.UNKNOWN}

_CONFLICT_PREFIXES = ("version mismatch", "the key does not exist")


def status_error(code: StatusCode, message: str) -> Error:
    """Returns the exception for a status. The message prefixes are a stable part of the API."""
    if message.startswith("AWAITING_RESTORE"):
        return AwaitingRestoreError(code, message)
    if message.startswith("SNAPSHOT_LOST"):
        return SnapshotLostError(code, message)
    if code in _TRANSIENT_CODES or message.startswith(("OVERLOADED", "DISK_FULL", "RETRY_WINDOW")):
        return UnavailableError(code, message)
    if code == StatusCode.ALREADY_EXISTS or message.startswith(_CONFLICT_PREFIXES):
        return ConflictError(code, message)
    return Error(code, message)


def is_transient(error: Error) -> bool:
    """The subclasses of UnavailableError need an operator, so retrying would only delay them."""
    return type(error) is UnavailableError


def canceled_error(subject: str) -> Error:
    return status_error(StatusCode.CANCELLED, f"the {subject} was closed")


def result_error(result: pb.OpResult | pb.PipelineError | pb.WatchEnd) -> Error:
    return status_error(_CODES_BY_NUMBER[result.code], result.message)


def txn_error(request: pb.TxnRequest, response: pb.TxnResponse) -> Error:
    """Returns the exception for a transaction that did not succeed.

    Only a failed condition is a conflict. After a failed increment or an exceeded limit, a caller
    that retries conflicts would loop forever.
    """
    failed = {i: result for i, result in enumerate(response.results) if result.code}
    message = "; ".join(f"ops[{i}]: {result.message}" for i, result in failed.items())
    code, conflicts = StatusCode.FAILED_PRECONDITION, {}
    for i, result in failed.items():
        if not request.ops[i].HasField("increment"):
            code = _CODES_BY_NUMBER[result.code]
            if code in (StatusCode.FAILED_PRECONDITION, StatusCode.ALREADY_EXISTS):
                conflicts[i] = decode_version(result.current_version)
    if not conflicts:
        return Error(code, message)
    error = TxnConflictError(StatusCode.FAILED_PRECONDITION, message)
    error.conflicts = conflicts
    return error


def check_batch(outcomes: list[Result | Error]) -> list[Result]:
    """Returns the results of a batch, or raises BatchError if any operation failed."""
    results = []
    for i, outcome in enumerate(outcomes):
        if isinstance(outcome, Error):
            error = BatchError(outcome.code, f"ops[{i}]: {outcome.message}")
            error.results = outcomes
            raise error
        results.append(outcome)
    return results


def first_error(error: BatchError) -> Error:
    """Returns the error that a call for a single key would raise, such as UnavailableError."""
    return next(result for result in error.results if isinstance(result, Error))
