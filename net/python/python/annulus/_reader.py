"""What `AsyncNamespace.changes`, `AsyncNamespace.watch` and `AsyncMirror.changes` return."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Callable, Generic, TypeVar

from ._call import Call

_T = TypeVar("_T")


class AsyncReader(Generic[_T]):
    """An asynchronous iterator over a change feed, a watch or a mirror. A cancellation loses no item."""

    def __init__(self, next_item: Callable[[], Call[_T | None]], name: str) -> None:
        self._next_item, self._name = next_item, name
        self._pending: asyncio.Future[_T | None] | None = None

    def __aiter__(self) -> AsyncReader[_T]:
        return self

    async def __anext__(self) -> _T:
        pending = self._pending
        if pending is None or (not pending.done() and pending.get_loop().is_closed()):
            # No task runs the call, because a program that cancels all tasks would drop its item.
            pending = self._pending = self._next_item()._future
        if pending.done():
            # A long copy must let other tasks run.
            await asyncio.sleep(0)
        else:
            # Unlike a plain await, this leaves the call running if the caller is cancelled.
            await asyncio.wait([pending])
        if self._pending is not pending:
            raise RuntimeError(f"another call is reading from this {self._name}")
        self._pending = None
        item = pending.result()
        if item is None:
            raise StopAsyncIteration
        return item

    def __del__(self) -> None:
        # A watch would otherwise continue until its key changes.
        if self._pending is not None:
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self._pending.get_loop().call_soon_threadsafe(self._pending.cancel)
