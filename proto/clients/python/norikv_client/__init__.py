"""A client for the NoriKV key-value store.

    with Client("127.0.0.1:7447") as kv:
        kv.put("greeting", "good morning", ttl=60)
        print(kv.get("greeting"))

Keys and values are bytes, and strings are encoded as UTF-8. All durations are in seconds. The
module `norikv_client.aio` has the same client for asyncio.
"""

from ._blocking import Client, KeepAlive, Lock, Scan, Watch
from ._errors import (AwaitingRestoreError, BatchError, ConflictError, Error, LockHeldError,
                      LockLostError, SnapshotLostError, TLSError, TxnConflictError,
                      UnavailableError)
from ._operations import Check, Delete, Get, Increment, Put, Touch, Write
from ._tls import TLS
from ._values import ABSENT, Commit, Consistency, Counter, Data, Entry, Result, Version
from ._watch import Event, EventType, Update

__all__ = [
    "ABSENT", "AwaitingRestoreError", "BatchError", "Check", "Client", "Commit", "ConflictError",
    "Consistency", "Counter", "Data", "Delete", "Entry", "Error", "Event", "EventType", "Get",
    "Increment", "KeepAlive", "Lock", "LockHeldError", "LockLostError", "Put", "Result", "Scan",
    "SnapshotLostError", "TLS", "TLSError", "Touch", "TxnConflictError", "UnavailableError",
    "Update", "Version", "Watch", "Write",
]
