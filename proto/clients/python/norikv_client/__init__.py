"""A client for the NoriKV key-value store.

    with Client("127.0.0.1:7447") as kv:
        kv.put("greeting", "good morning", ttl=60)
        print(kv.get("greeting"))

Keys and values are bytes, and strings are encoded as UTF-8. All durations are in seconds.
"""

from ._client import Client
from ._connection import TLS
from ._errors import (AwaitingRestoreError, BatchError, ConflictError, Error, LockLostError,
                      LockTimeoutError, TxnConflictError, UnavailableError)
from ._lock import Lock
from ._operations import Check, Delete, Get, Increment, Put, Write
from ._values import ABSENT, Commit, Consistency, Counter, Data, Entry, Result, Version
from ._watch import Event, EventType, Update, Watch

__all__ = [
    "ABSENT", "AwaitingRestoreError", "BatchError", "Check", "Client", "Commit", "ConflictError",
    "Consistency", "Counter", "Data", "Delete", "Entry", "Error", "Event", "EventType", "Get",
    "Increment", "Lock", "LockLostError", "LockTimeoutError", "Put", "Result", "TLS",
    "TxnConflictError", "UnavailableError", "Update", "Version", "Watch", "Write",
]
