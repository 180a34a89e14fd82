"""What `AsyncNamespace.lock` returns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generator, NoReturn

from ._annulus import AsyncLock
from ._call import Call

if TYPE_CHECKING:
    import asyncio
    from types import TracebackType


class LockCall(Call[AsyncLock]):
    """The acquisition of a lock. Await it for the lock, or use it in `async with`, which also releases the lock."""

    __slots__ = ("_is_delivered",)

    def __init__(self, future: asyncio.Future[AsyncLock]) -> None:
        super().__init__(future)
        self._is_delivered = False

    def __await__(self) -> Generator[Any, None, AsyncLock]:
        try:
            yield from self._future.__await__()
        except BaseException:
            self._abandon()
            raise
        return self.result()

    def send(self, value: Any, /) -> Any:
        self._is_delivered = self._future.done()
        return super().send(value)

    def throw(self, kind: Any, value: Any = None, trace: TracebackType | None = None, /) -> NoReturn:
        self._abandon()
        super().throw(kind, value, trace)

    def result(self) -> AsyncLock:
        lock = super().result()
        self._is_delivered = True
        return lock

    async def __aenter__(self) -> AsyncLock:
        return await self

    async def __aexit__(self, *raised: object) -> None:
        await self.result().release()
        self.result()._report_loss(any(it is not None for it in raised))

    def _abandon(self) -> None:
        """Releases a lock that nobody has received. A task can be cancelled after its future has ended."""
        if not self._is_delivered and self.done() and not self.cancelled() and self.exception() is None:
            self._future.result()._abandon()
