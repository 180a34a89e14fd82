"""Client of Annulus, a distributed key-value store.

    import annulus

    with annulus.Client("127.0.0.1:7301") as db:
        users = db.namespace("default")
        users.put("user:1", "Ada")
        print(users.get("user:1"))  # b'Ada'

`AsyncClient` is the same for asyncio. Every error says whether a write may have been applied.
"""

from ._annulus import *
from ._call import Call
from ._changes import Change, ChangeBatch
from ._delete import DELETE, Delete
from ._metrics import Metrics
from ._mirror import AsyncMirror, Mirror, MirrorChange

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "AsyncMirror",
    "AsyncNamespace",
    "Call",
    "Change",
    "ChangeBatch",
    "Client",
    "ConditionFailed",
    "DELETE",
    "Delete",
    "Error",
    "Lock",
    "LockLost",
    "MayBeApplied",
    "Metrics",
    "Mirror",
    "MirrorChange",
    "Namespace",
    "NotStarted",
    "Read",
    "Refused",
    "Siblings",
    "Unreachable",
    "Value",
    "Version",
    "Written",
    "__version__",
]
