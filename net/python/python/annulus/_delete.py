"""The result with which the function of an `update` deletes its key."""

import enum
from typing import Final


class Delete(enum.Enum):
    """The type of `DELETE`. Return `annulus.DELETE` from the function of an `update` to delete the key."""

    DELETE = "DELETE"

    def __repr__(self) -> str:
        return "annulus.DELETE"


DELETE: Final = Delete.DELETE
