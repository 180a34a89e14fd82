"""What `Namespace.changes` and `AsyncNamespace.changes` yield."""

from __future__ import annotations

from typing import TYPE_CHECKING, Callable, NamedTuple

if TYPE_CHECKING:
    import asyncio

    from ._annulus import Version
    from ._call import Call


class Change(NamedTuple):
    """The state of a key. Changes may repeat and arrive out of order: keep the greatest version of each key."""

    key: bytes | tuple[bytes, bytes]
    """In a namespace of ordered items, a tuple of the group and the item."""
    value: bytes | None
    """`None` if the key is deleted."""
    version: Version
    expires: float | None
    """The expiry time in seconds since 1970, which may have passed. Expiry causes no further change."""
    hashed: bool
    """Whether the key was written with the HASHED flag. The same bytes without the flag are another key."""


class ChangeBatch(NamedTuple):
    """Changes, a cursor, or both."""

    records: list[Change]
    cursor: str | None
    """A new cursor to pass as `since`. Store it after the records, or together with them."""

    @property
    def missing_nodes(self) -> list[int]:
        """With `allow_missing_nodes`, the IDs of the nodes whose recent writes the cursor leaves out."""
        parts = (self.cursor or "").split("-")
        return [int(node) for node in parts[3].split(".")] if len(parts) > 3 else []


class AsyncChanges:
    """An asynchronous iterator over the batches of a change feed. A cancellation loses no batch."""

    def __init__(self, next_batch: Callable[[], Call[ChangeBatch | None]]) -> None:
        self._next_batch = next_batch
        self._pending: asyncio.Future[ChangeBatch | None] | None = None

    def __aiter__(self) -> AsyncChanges:
        return self

    async def __anext__(self) -> ChangeBatch:
        # Blocking programs do not pay for this import.
        import asyncio

        pending = self._pending
        if pending is None or (not pending.done() and pending.get_loop().is_closed()):
            # No task runs the call, because a program that cancels all tasks would drop its batch.
            pending = self._pending = self._next_batch()._future
        if pending.done():
            # A long copy must let other tasks run.
            await asyncio.sleep(0)
        else:
            # Unlike a plain await, this leaves the call running if the caller is cancelled.
            await asyncio.wait([pending])
        if self._pending is not pending:
            raise RuntimeError("another call is reading from this change feed")
        self._pending = None
        batch = pending.result()
        if batch is None:
            raise StopAsyncIteration
        return batch
