"""The NoriKV client for asyncio.

    async with Client("127.0.0.1:7447") as kv:
        await kv.put("greeting", "good morning", ttl=60)
        print(await kv.get("greeting"))

Import the operations, values and exceptions from `norikv_client`. Every call can be canceled, and a
canceled write may or may not be applied.
"""

from ._client import Client, Scan
from ._lock import KeepAlive, Lock
from ._watch import Watch

__all__ = ["Client", "KeepAlive", "Lock", "Scan", "Watch"]
