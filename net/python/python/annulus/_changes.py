"""What `Namespace.changes` and `AsyncNamespace.changes` yield."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from ._annulus import Version


class Change(NamedTuple):
    """The state of a key. Changes may repeat and arrive out of order: keep the greatest version of each key.

    A delete replaces a put of the same version.
    """

    key: bytes | tuple[bytes, bytes]
    """In a namespace of ordered items, a tuple of the group and the item."""
    value: bytes | None
    """`None` if the key is deleted."""
    version: Version
    expires: float | None
    """The expiry time in seconds since 1970, which may have passed. Expiry is a change only with `expiry=True`."""
    hashed: bool
    """Whether the key was written with the HASHED flag. The same bytes without the flag are another key."""

    @property
    def expired(self) -> bool:
        """With `expiry=True`, whether this delete reports an expiry. It has the version of the value."""
        return self.value is None and self.expires is not None


class ChangeBatch(NamedTuple):
    """Changes, a cursor, or both."""

    records: list[Change]
    cursor: str | None
    """A new cursor to pass as `since`. Store it after the records, or together with them."""

    @property
    def missing_nodes(self) -> list[int]:
        """With `allow_missing_nodes`, the IDs of the nodes whose recent writes the cursor leaves out.

        A linearizable feed lists them without that option too, but has their acknowledged writes from a majority.
        """
        parts = (self.cursor or "").split("-")
        return [int(node) for node in parts[3].split(".")] if len(parts) > 3 else []
