"""What `AsyncNamespace.lock` returns."""

from __future__ import annotations

from ._annulus import AsyncLock
from ._call import Call


class LockCall(Call[AsyncLock]):
    """The acquisition of a lock. Await it for the lock, or use it in `async with`, which also releases the lock."""

    __slots__ = ()

    async def __aenter__(self) -> AsyncLock:
        try:
            return await self
        except BaseException:
            # A task can be cancelled after its future has ended.
            if self.done() and not self.cancelled() and self.exception() is None:
                self.result().release()
            raise

    async def __aexit__(self, *raised: object) -> None:
        await self.result().release()
