"""Calls that work with both `await` and `async with`."""

from collections.abc import Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any, TypeVar

T = TypeVar("T", bound=AbstractAsyncContextManager[Any])


class Acquisition(Coroutine[Any, Any, T]):
    """A coroutine that returns a context manager, and can itself be entered in its place."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    async def __aenter__(self) -> T:
        self._acquired = await self._coroutine
        await self._acquired.__aenter__()
        return self._acquired

    async def __aexit__(self, *exception: Any) -> None:
        await self._acquired.__aexit__(*exception)
