"""The operations of batches and transactions, and their conversion to protobuf messages."""

import math
import numbers
from dataclasses import KW_ONLY, dataclass

from . import kv_pb2 as pb
from ._values import ABSENT, Consistency, Data, Version


@dataclass(frozen=True)
class Get:
    """Reads a key. See `Client.get`."""

    key: Data
    _: KW_ONLY
    consistency: Consistency = "lease"


@dataclass(frozen=True)
class Put:
    """Writes a key. See `Client.put`."""

    key: Data
    value: Data
    _: KW_ONLY
    ttl: float | None = None
    keep_ttl: bool = False
    if_match: Version | None = None


@dataclass(frozen=True)
class Delete:
    """Deletes a key. See `Client.delete`."""

    key: Data
    _: KW_ONLY
    if_match: Version | None = None


@dataclass(frozen=True)
class Increment:
    """Adds to a counter. See `Client.increment`."""

    key: Data
    delta: int = 1
    _: KW_ONLY
    ttl: float | None = None


@dataclass(frozen=True)
class Touch:
    """Changes the TTL of a key. See `Client.touch`."""

    key: Data
    ttl: float | None
    _: KW_ONLY
    if_match: Version | None = None


@dataclass(frozen=True)
class Check:
    """Requires a key to have the version `if_match`, or to exist if no version is given."""

    key: Data
    _: KW_ONLY
    if_match: Version | None = None


Write = Put | Delete | Increment | Touch


def encode_data(data: Data) -> bytes:
    # Protobuf would treat None as empty, which as a prefix matches every key.
    if not isinstance(data, (str, bytes)):
        raise TypeError("keys, values and prefixes must be str or bytes; "
                        f"got {type(data).__name__}")
    return data.encode() if isinstance(data, str) else data


def encode_version(version: Version | None) -> pb.Version | None:
    if version is None:
        return None
    if not isinstance(version, Version):
        raise TypeError("if_match must be a Version, or ABSENT for a key that must not exist; "
                        f"got {version!r}")
    return pb.Version(term=version.term, index=version.index)


def check_ttl_type(ttl: object) -> None:
    if not isinstance(ttl, numbers.Real):
        raise TypeError(f"ttl must be a number of seconds, such as 30; got {ttl!r}")


def encode_ttl(ttl: float | None) -> int:
    """Converts a TTL to milliseconds. Rounds up, because 0 would make the key permanent."""
    if ttl is None:
        return 0
    check_ttl_type(ttl)
    if ttl <= 0:
        raise ValueError("ttl must be positive; use None for a key that never expires")
    return math.ceil(ttl * 1000)


def encode_range(prefix: Data, start: Data, end: Data) -> pb.KeyRange:
    return pb.KeyRange(prefix=encode_data(prefix), start=encode_data(start), end=encode_data(end))


def encode_get(key: Data, consistency: Consistency) -> pb.GetRequest:
    return pb.GetRequest(key=encode_data(key), consistency=consistency)


def encode_put(key: Data, value: Data, ttl: float | None, keep_ttl: bool = False,
               if_match: Version | None = None) -> pb.PutRequest:
    return pb.PutRequest(key=encode_data(key), value=encode_data(value), ttl_ms=encode_ttl(ttl),
                         keep_ttl=keep_ttl, if_match=encode_version(if_match))


def encode_delete(key: Data, if_match: Version | None) -> pb.DeleteRequest:
    return pb.DeleteRequest(key=encode_data(key), if_match=encode_version(if_match))


def encode_increment(key: Data, delta: int, ttl: float | None) -> pb.IncrementRequest:
    return pb.IncrementRequest(key=encode_data(key), delta=delta, ttl_ms=encode_ttl(ttl))


def encode_touch(key: Data, ttl: float | None, if_match: Version | None) -> pb.TouchRequest:
    if if_match == ABSENT:
        raise ValueError("if_match cannot be ABSENT, because a touch never creates a key")
    return pb.TouchRequest(key=encode_data(key), ttl_ms=encode_ttl(ttl),
                           if_match=encode_version(if_match))


def encode_op(op: Get | Write | Check) -> pb.Op:
    match op:
        case Get():
            return pb.Op(get=encode_get(op.key, op.consistency))
        case Put():
            return pb.Op(put=encode_put(op.key, op.value, op.ttl, op.keep_ttl, op.if_match))
        case Delete():
            return pb.Op(delete=encode_delete(op.key, op.if_match))
        case Increment():
            return pb.Op(increment=encode_increment(op.key, op.delta, op.ttl))
        case Touch():
            return pb.Op(touch=encode_touch(op.key, op.ttl, op.if_match))
        case Check():
            return pb.Op(check=pb.CheckRequest(key=encode_data(op.key),
                                               if_match=encode_version(op.if_match)))
    raise TypeError(f"expected an operation such as Get or Put; got {type(op).__name__}")
