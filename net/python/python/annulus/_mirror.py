"""What `Namespace.mirror` and `AsyncNamespace.mirror` return."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, AsyncIterator, Iterator, NamedTuple, TypeVar, cast

from ._call import Call

if TYPE_CHECKING:
    from ._annulus import Error, Value, _Key

_Self = TypeVar("_Self", bound="_Lookups")


class MirrorChange(NamedTuple):
    """A key of a mirror was added, changed or removed."""

    key: bytes | tuple[bytes, bytes]
    """In a namespace of ordered items, a tuple of the group and the item."""
    entry: Value | None
    """`None` if the key was removed."""
    previous: Value | None
    """`None` if the key is new to this iterator."""
    expired: bool
    """Whether the key was removed because it has expired."""


class _Lookups:
    """The methods of both kinds of mirror. They are local, and can be called from any thread."""

    def __init__(self, handle: Any) -> None:
        self._handle = handle

    def get(self, key: _Key) -> Value | None:
        """Returns the value of a key with its version and expiry time, or `None` if the key is absent."""
        return cast("Value | None", self._handle.get(key))

    def snapshot(self) -> dict[Any, Value]:
        """Returns all keys with their entries."""
        return cast("dict[Any, Value]", self._handle.snapshot())

    def __len__(self) -> int:
        return int(self._handle.count())

    def __contains__(self, key: _Key) -> bool:
        return self.get(key) is not None

    def staleness(self) -> float:
        """Returns how old the mirror may be, in seconds: it contains every write that was acknowledged earlier.

        The result is about 1 to 2 on a healthy cluster, although changes arrive sooner. It grows during an outage or a
        new copy.
        """
        return float(self._handle.staleness())

    @property
    def error(self) -> Error | None:
        """The error that has ended the mirror, or else the last temporary one since it has made progress.

        A refusal, a rejected login or a closed client ends a mirror. Its lookups then keep the last state.
        """
        return cast("Error | None", self._handle.error())

    def close(self) -> None:
        """Stops the mirror, and ends the iterators of `changes`. Lookups keep the last state."""
        self._handle.close()

    def __enter__(self: _Self) -> _Self:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()


class Mirror(_Lookups):
    """A local copy of the keys under a prefix, which a thread of the client keeps current until it is closed or
    garbage-collected.

    It removes expired keys, and continues through outages. After a truncation or an expired cursor, it serves the old
    keys until a new copy is complete, whose versions may be lower. Changes of different keys can arrive in any order.
    A forked process must create its own mirror.
    """

    def changes(self) -> Iterator[MirrorChange]:
        """Iterates over one change for each present key, and then over the later changes, except renewals of a TTL.

        The changes of one key are in order, but those of different keys can arrive in any order. A slow consumer does
        not delay the mirror: it receives one change for each key that has changed meanwhile. The iterator ends when
        the mirror is closed, and raises the error that has ended the mirror.
        """
        return cast("Iterator[MirrorChange]", self._handle.changes())


class AsyncMirror(_Lookups):
    """A `Mirror` for asyncio. Only `changes` differs: no other method waits."""

    def changes(self) -> AsyncIterator[MirrorChange]:
        """As `Mirror.changes`. Changes of different keys can arrive in any order."""
        return cast("AsyncIterator[MirrorChange]", self._handle.changes())


class MirrorCall(Call[AsyncMirror]):
    """The first copy of a mirror. Await it for the mirror, or use it in `async with`, which also closes the mirror."""

    __slots__ = ()

    async def __aenter__(self) -> AsyncMirror:
        return await self

    async def __aexit__(self, *raised: object) -> None:
        self.result().close()
