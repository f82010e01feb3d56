"""The base class of the objects that are opened and closed."""

import abc
from collections.abc import Generator
from typing import Any, Self


class Resource(abc.ABC):
    """Open a resource either with `async with`, or with `await` and a later call of `close`."""

    _opened = False

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._ensure_open()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    @abc.abstractmethod
    async def close(self) -> None: ...

    @abc.abstractmethod
    async def _open(self) -> None: ...

    async def _ensure_open(self) -> None:
        if not self._opened:
            await self._open()
            self._opened = True
