"""The values that the client returns, and their conversion from protobuf messages."""

from dataclasses import dataclass
from typing import Literal

from . import kv_pb2 as pb

Data = bytes | str
Consistency = Literal["lease", "linearizable", "bounded_staleness", "stale_ok"]


@dataclass(frozen=True, order=True)
class Version:
    """Identifies a write. The versions of a key strictly increase and are never reused."""

    term: int
    index: int

    def __str__(self) -> str:
        return f"{self.term}.{self.index}"


# The version of a missing key. As a condition, it requires that the key not exist.
ABSENT = Version(0, 0)


@dataclass(frozen=True)
class Entry:
    """A stored key. `ttl` is its remaining lifetime, or None if it never expires."""

    key: bytes
    value: bytes
    version: Version
    ttl: float | None


@dataclass(frozen=True)
class Counter:
    """The state of a key after an increment."""

    value: int
    version: Version
    ttl: float | None


# An operation in a batch or a transaction has the same result as the Client method of the same
# name. The result of a check is None.
Result = Entry | Version | bool | Counter | None


@dataclass(frozen=True)
class Commit:
    """A successful transaction, with the version of all its writes and one result per operation."""

    version: Version
    results: list[Result]


def decode_version(message: pb.Version) -> Version:
    return Version(message.term, message.index)


def decode_ttl(ttl_ms: int) -> float | None:
    return ttl_ms / 1000 if ttl_ms else None


def decode_entry(item: pb.KeyValue) -> Entry:
    return Entry(item.key, item.value, decode_version(item.version), decode_ttl(item.ttl_ms))


def decode_get(request: pb.GetRequest, response: pb.GetResponse) -> Entry | None:
    if not response.HasField("version"):
        return None
    ttl = decode_ttl(int(response.meta.get("ttl_ms", "0")))
    return Entry(request.key, response.value, decode_version(response.version), ttl)


def decode_counter(response: pb.IncrementResponse) -> Counter:
    return Counter(response.value, decode_version(response.version), decode_ttl(response.ttl_ms))


def decode_result(op: pb.Op, result: pb.OpResult) -> Result:
    match op.WhichOneof("op"):
        case "get":
            return decode_get(op.get, result.get)
        case "put":
            return decode_version(result.put.version)
        case "delete":
            return result.delete.tombstoned
        case "increment":
            return decode_counter(result.increment)
        case "touch":
            return bool(result.touch.HasField("version"))
    return None
