"""A cache backend for Django, which can also store sessions.

    CACHES = {"default": {"BACKEND": "norikv_client.django.NoriKVCache",
                          "LOCATION": ["kv0:7447", "kv1:7447", "kv2:7447"]}}

`OPTIONS` are passed to `Client`.
"""

import contextlib
import hashlib
import pickle
import random
import time
import urllib.parse
from collections.abc import Iterable, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from grpc import StatusCode

from . import (ABSENT, BatchError, Check, Client, ConflictError, Counter, Delete, Entry, Error, Get,
               Increment, Put, Result, UnavailableError)
from ._errors import first_error

_MAX_KEY_BYTES = 1024
_INT64 = range(-2**63, 2**63)

# Django creates a backend for each thread or request, so the clients are kept here.
_clients: dict[object, Client] = {}


class NoriKVCache(BaseCache):
    """Stores each entry under `django/KEY_PREFIX/`, followed by Django's key."""

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        endpoints = tuple(location.split(",") if isinstance(location, str) else location)
        options = params.get("OPTIONS", {})
        identity = (endpoints, frozenset(options.items()))
        # A client that loses a race here has not connected yet, and is simply discarded.
        self.client = _clients.get(identity) or _clients.setdefault(
            identity, Client(endpoints, **options))
        # Quoting keeps the namespace of one cache from being a prefix of another's.
        self._namespace = f"django/{urllib.parse.quote(str(self.key_prefix), safe='')}/".encode()

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        entry = self.client.get(self._key(key, version))
        return default if entry is None else _decode(entry.value)

    def has_key(self, key: str, version: int | None = None) -> bool:
        return self.client.get(self._key(key, version)) is not None

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT,
            version: int | None = None) -> None:
        ttl = self._ttl(timeout)
        if ttl == 0:
            self.delete(key, version)
        else:
            self.client.put(self._key(key, version), _encode(value), ttl=ttl)

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT,
            version: int | None = None) -> bool:
        ttl = self._ttl(timeout)
        if ttl == 0:
            return not self.has_key(key, version)
        try:
            self.client.put(self._key(key, version), _encode(value), ttl=ttl, if_match=ABSENT)
        except ConflictError:
            return False
        return True

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self._ttl(timeout)
        if ttl == 0:
            return self.delete(key, version)
        return self.client.touch(self._key(key, version), ttl)

    def delete(self, key: str, version: int | None = None) -> bool:
        return self.client.delete(self._key(key, version))

    def incr(self, key: str, delta: Any = 1, version: int | None = None) -> Any:
        """Adds atomically, and keeps the expiration time."""
        stored_key = self._key(key, version)
        if type(delta) is int and delta in _INT64:
            try:
                counter = self.client.txn([Check(stored_key),
                                           Increment(stored_key, delta)]).results[1]
                assert isinstance(counter, Counter)
                return counter.value
            except Error as error:
                if error.code != StatusCode.FAILED_PRECONDITION:
                    raise
        # The key is missing, or the operands are not 64-bit integers.
        deadline = time.monotonic() + self.client.timeout
        while entry := self.client.get(stored_key):
            value = _decode(entry.value) + delta
            with contextlib.suppress(ConflictError):
                self.client.put(stored_key, _encode(value), keep_ttl=True, if_match=entry.version)
                return value
            if time.monotonic() > deadline:
                raise UnavailableError(StatusCode.DEADLINE_EXCEEDED, f"{key!r} keeps changing")
            time.sleep(random.uniform(0, 0.02))
        raise ValueError(f"Key '{key}' not found")

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        keys = list(keys)
        entries = self._batch(Get(self._key(key, version)) for key in keys)
        return {key: _decode(entry.value) for key, entry in zip(keys, entries)
                if isinstance(entry, Entry)}

    def set_many(self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT,
                 version: int | None = None) -> list[str]:
        """Returns the keys that could not be stored, or raises if none could."""
        ttl = self._ttl(timeout)
        if ttl == 0:
            self.delete_many(data, version)
            return []
        # Different keys, such as 1 and "1", can have the same stored key.
        keys = {self._key(key, version): key for key in data}
        try:
            self.client.batch(Put(stored_key, _encode(data[key]), ttl=ttl)
                              for stored_key, key in keys.items())
        except BatchError as error:
            failed = [key for key, result in zip(keys.values(), error.results)
                      if isinstance(result, Error)]
            if len(failed) == len(keys):
                raise first_error(error) from None
            return failed
        return []

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        self._batch(map(Delete, {self._key(key, version) for key in keys}))

    def clear(self) -> None:
        """Deletes the entries that have this cache's KEY_PREFIX."""
        self.client.delete_prefix(self._namespace)

    # Django's defaults for these methods make several calls, so `aincr` would not be atomic.

    async def aincr(self, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(self.incr)(*args, **kwargs)

    async def aget_many(self, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(self.get_many)(*args, **kwargs)

    async def aset_many(self, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(self.set_many)(*args, **kwargs)

    async def adelete_many(self, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(self.delete_many)(*args, **kwargs)

    def _batch(self, ops: Iterable[Get | Delete]) -> list[Result]:
        try:
            return self.client.batch(ops)
        except BatchError as error:
            raise first_error(error) from None

    def _key(self, key: str, version: int | None) -> bytes:
        name = str(self.make_key(key, version)).encode(errors="surrogatepass")
        # Empty braces disable an accidental hash tag, which could put all entries into one shard.
        full_key = self._namespace + (b"{}" if b"{" in name else b"") + name
        if len(full_key) < _MAX_KEY_BYTES:
            return full_key
        # Only shortened keys have the maximum length, so they cannot collide with other keys.
        digest = hashlib.sha256(full_key).hexdigest().encode()
        return full_key[:_MAX_KEY_BYTES - len(digest)] + digest

    def _ttl(self, timeout: Any) -> float | None:
        """Returns None if the entry never expires, or 0 if it expires immediately."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else max(float(seconds), 0)


def _encode(value: Any) -> bytes:
    """Stores an integer as decimal text, so that the server can increment it."""
    if type(value) is int and value in _INT64:
        return b"%d" % value
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _decode(data: bytes) -> Any:
    return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)
