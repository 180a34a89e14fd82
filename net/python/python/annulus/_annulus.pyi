"""Types of the compiled module. The docstrings repeat those of the run time."""

from datetime import timedelta
from os import PathLike
from typing import (
    Any,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    List,
    Mapping,
    Optional,
    Sequence,
    Tuple,
    Union,
    final,
)

from ._call import Call
from ._changes import ChangeBatch
from ._delete import Delete
from ._lock import LockCall
from ._metrics import Metrics
from ._mirror import Mirror, MirrorCall

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "AsyncNamespace",
    "Client",
    "ConditionFailed",
    "Error",
    "Lock",
    "LockLost",
    "MayBeApplied",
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
__version__: str

_Bytes = Union[bytes, bytearray, memoryview, str]
"""Keys and values. Text is sent as UTF-8; what is read is `bytes`."""
_Key = Union[_Bytes, Tuple[_Bytes, _Bytes]]
"""A key. In a namespace of ordered items, it is a tuple of a group and an item."""
_Seconds = Union[int, float, timedelta]
_Level = Union[int, str]
"""A consistency level: a number of replicas, or one of quorum, all, local, each, global."""
_Pairs = Union[Mapping[Any, _Bytes], Iterable[Tuple[_Key, _Bytes]]]
_Change = Callable[[Optional[bytes]], Union[_Bytes, Delete, None]]
"""The function of an update. It may return `None` only for an absent key, which then stays absent."""
_Path = Union[str, PathLike[str]]

class Error(Exception):
    """An operation failed. The subclass says whether a write may have been applied.

    After a call with several keys, `failed` maps each key that failed to its error; otherwise it is empty.

    `denied` is true if a node has rejected the client's login, or the user lacks a permission. Trying again does not
    help then.
    """

    failed: Mapping[Any, Error]
    denied: bool
    deleted: int

class NotStarted(Error):
    """Nothing was written, and the same call may succeed later. The client has already retried.

    `status` names the reason, and `retry_after` is the minimum time to wait, in seconds.
    """

    status: str
    retry_after: float

class Unreachable(NotStarted):
    """No server could be reached, or the client is closed."""

class Refused(Error):
    """Nothing was written, and the same call would be refused again.

    `status` names the server's reason, if there is one.
    """

    status: Optional[str]

class MayBeApplied(Error):
    """The write is applied once or not at all, possibly later. Read the key to find out."""

class ConditionFailed(Error):
    """The condition of a write is false. Nothing was written.

    `version` is the key's current version, or `None` if the key is absent.
    """

    version: Optional[Version]
    context: Optional[bytes]

class Siblings(Error):
    """The key has `count` concurrent values. `read` them, and `put` one value with `if_unchanged`."""

    count: int

class LockLost(Error):
    """A lock is no longer held, so another client may have acquired it."""

@final
class Version:
    """The version of a value. `str(version)` can be stored, and `Version(text)` parses it."""

    def __new__(cls, text: str) -> Version: ...
    def __eq__(self, value: object, /) -> bool: ...
    def __hash__(self) -> int: ...
    def __lt__(self, other: Version, /) -> bool: ...
    def __le__(self, other: Version, /) -> bool: ...
    def __gt__(self, other: Version, /) -> bool: ...
    def __ge__(self, other: Version, /) -> bool: ...

@final
class Value:
    """One value of a key."""

    def __new__(cls, value: bytes, version: Version, expires: Optional[float]) -> Value: ...
    def __eq__(self, value: object, /) -> bool: ...
    def __hash__(self) -> int: ...
    @property
    def value(self) -> bytes:
        """The stored bytes."""
    @property
    def version(self) -> Version:
        """The version of the write that stored them."""
    @property
    def expires(self) -> Optional[float]:
        """The expiry time in seconds since 1970, or `None` if the value does not expire."""

@final
class Read:
    """The result of `read`: the state of a key."""

    def __new__(cls, values: Sequence[Value], context: Optional[bytes], as_of: Optional[float] = None) -> Read: ...
    def __eq__(self, value: object, /) -> bool: ...
    def __hash__(self) -> int: ...
    @property
    def values(self) -> List[Value]:
        """The values: none if the key is absent, and several after concurrent writes."""
    @property
    def context(self) -> Optional[bytes]:
        """The causal context. A write with this context replaces all values that were read."""
    @property
    def as_of(self) -> Optional[float]:
        """A time up to which the result reflects every acknowledged write, in seconds since 1970, or `None` if that is
        unknown. Comparisons ignore it.
        """
    @property
    def value(self) -> Optional[bytes]:
        """The value, or `None` if the key is absent. Raises `Siblings` if there are several."""
    @property
    def version(self) -> Optional[Version]:
        """The version of the value, or `None` if the key is absent. For a compare-and-set, pass the whole
        result as `if_unchanged`.
        """

@final
class Written:
    """The result of a successful write."""

    def __new__(cls, version: Version, context: Optional[bytes], acks: int, durable: int) -> Written: ...
    def __eq__(self, value: object, /) -> bool: ...
    def __hash__(self) -> int: ...
    @property
    def version(self) -> Version:
        """The version of the write."""
    @property
    def context(self) -> Optional[bytes]:
        """The causal context for the next write of the key."""
    @property
    def acks(self) -> int:
        """The number of nodes that acknowledged the write."""
    @property
    def durable(self) -> int:
        """The number of nodes that have synced the write to disk."""

@final
class Lock:
    """An acquired lock, which a thread of the client renews until it is lost, released or garbage-collected. A
    forked process neither holds nor releases it.
    """

    @property
    def token(self) -> int:
        """The fencing token, which is greater than those of all earlier holders. Send it with each write, and let
        the receiver reject lower tokens.
        """

    @property
    def held(self) -> bool:
        """Whether the lock is still held. If renewals fail, this becomes false before the key expires."""

    def check(self) -> None:
        """Raises `LockLost` unless the lock is still held."""

    def wait_lost(self, timeout: Optional[_Seconds] = None) -> bool:
        """Waits until the lock is lost or released, or for `timeout` seconds. Returns `not held`."""

    def release(self) -> None:
        """Releases the lock, unless it was lost or released before. After an `Error`, the key expires."""

    def __enter__(self) -> Lock: ...
    def __exit__(self, *_raised: object) -> None: ...

@final
class Namespace:
    """A namespace of a cluster. It can be used from many threads and after a fork, and follows its name when
    the namespace is dropped and created again.
    """

    @property
    def name(self) -> str:
        """The name of the namespace."""

    @property
    def mode(self) -> str:
        """How the namespace resolves concurrent writes: `"lww"`, `"siblings"` or `"linearizable"`."""
    def get(
        self,
        key: _Key,
        *,
        r: Optional[_Level] = None,
        max_staleness: Optional[_Seconds] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Optional[bytes]:
        """Returns the value of a key, or `None` if the key is absent. Raises `Siblings` if it has several
        values.

        `r` is the consistency level of the read. `max_staleness` and `timeout` are in seconds.
        """
    def read(
        self,
        key: _Key,
        *,
        r: Optional[_Level] = None,
        max_staleness: Optional[_Seconds] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Read:
        """Returns the values of a key with their versions. Pass the result as `if_unchanged` to a write.

        The options are those of `get`.
        """
    def put(
        self,
        key: _Key,
        value: _Bytes,
        *,
        ttl: Optional[_Seconds] = None,
        if_unchanged: Read = ...,
        if_absent: bool = False,
        if_version: Optional[Version] = None,
        context: Optional[bytes] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Written:
        """Writes a value. Text is stored as UTF-8.

        `ttl` is in seconds; the default is the namespace's TTL, and `math.inf` means no expiry. `w` replicas
        must acknowledge the write, and `dw` must have synced it. `context` comes from an earlier read, whose
        values the write then replaces.

        A write can have one condition, and raises `ConditionFailed` if that is false. `if_unchanged=read`
        requires the key to be as `read` found it, whether present or absent. `if_absent=True` requires an
        absent key, and `if_version` requires that version. An explicit `if_version=None` sets no condition, and
        issues a `RuntimeWarning`.

        Use conditions in a linearizable namespace. In a last-write-wins namespace, such as `default`, they can
        lose updates when a node pauses.
        """
    def delete(
        self,
        key: _Key,
        *,
        if_unchanged: Read = ...,
        if_version: Optional[Version] = None,
        context: Optional[bytes] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Written:
        """Deletes a key. Deleting an absent key is not an error. The options are those of `put`.

        Use conditions in a linearizable namespace. In a last-write-wins namespace, such as `default`, they can
        lose updates when a node pauses.
        """
    def update(
        self,
        key: _Key,
        function: _Change,
        *,
        ttl: Optional[_Seconds] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Optional[bytes]:
        """Replaces the value of a key with `function(value)`, and returns the new value.

        `function` receives `None` if the key is absent. It returns bytes, text, or `annulus.DELETE` to delete
        the key. If another writer changes the key first, `function` is called again with the newer value, so it
        should have no side effects. The key keeps its expiry time unless `ttl` is given.

        Conflicts are retried for `timeout` seconds (default 10), and then raise `ConditionFailed`. A key with
        several values raises `Siblings`. After `MayBeApplied` the change is applied once or not at all, so
        calling `update` again can apply it twice. After any other `Error`, or an exception of `function`,
        nothing was written.

        Use conditions in a linearizable namespace. In a last-write-wins namespace, such as `default`, they can
        lose updates when a node pauses.
        """
    def add(
        self,
        key: _Key,
        delta: int = 1,
        *,
        ttl: Optional[_Seconds] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> int:
        """Adds `delta` to the integer in a linearizable key, and returns the sum. An absent key counts as 0, and
        gets `ttl`. An existing key keeps its expiry time.

        Raises `Refused` if the value is not decimal text, or the sum does not fit into 64 bits. After
        `MayBeApplied`, another call can count twice.
        """

    def watch(self, key: _Key) -> Iterator[Read]:
        """Iterates over the present state of a linearizable key, and then over its state after each write, delete
        or expiry. If the key changes faster than you read, states are skipped.

        The iterator has no end, and waits through failovers and outages.
        """

    def lock(
        self,
        key: _Key,
        *,
        ttl: _Seconds = 10,
        owner: str = "",
        wait: Optional[_Seconds] = None,
        raise_on_loss: bool = False,
    ) -> Lock:
        """Waits until a linearizable key is absent, and acquires it as a lock. Use the result as a context
        manager. Locks are not reentrant. From format version 6, waiters are served in order.

        `ttl` is how long the lock outlives a crash, at least 2 seconds. `owner` is stored in the key, after a
        random ID. Raises `ConditionFailed` if the lock is still taken after `wait` seconds; 0 tries once.

        Leaving the block after a loss logs a warning, or with `raise_on_loss` raises `LockLost`.
        """

    def get_many(
        self,
        keys: Iterable[_Key],
        *,
        r: Optional[_Level] = None,
        max_staleness: Optional[_Seconds] = None,
        timeout: Optional[_Seconds] = None,
    ) -> List[Optional[bytes]]:
        """Returns the values of several keys in their order, with one round trip per shard."""
    def put_many(
        self,
        pairs: _Pairs,
        *,
        ttl: Optional[_Seconds] = None,
        if_absent: bool = False,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> None:
        """Writes a mapping or an iterable of pairs. Each key is written independently: after an error, its
        `failed` attribute contains the error of each key that failed.

        `if_absent` applies to each key. Use conditions in a linearizable namespace. In a last-write- wins
        namespace, such as `default`, they can lose updates when a node pauses.
        """
    def delete_many(
        self,
        keys: Iterable[_Key],
        *,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> None:
        """Deletes several keys. Errors are reported as for `put_many`."""
    def items(self) -> Iterator[Tuple[Any, bytes]]:
        """Iterates over all keys with their values, in no particular order. A key with several values appears
        once for each.
        """
    def changes(
        self,
        *,
        since: Optional[str] = None,
        follow: bool = False,
        prefix: Optional[_Bytes] = None,
        allow_missing_nodes: bool = False,
        expiry: bool = False,
    ) -> Iterator[ChangeBatch]:
        """Iterates over the batches of the change feed, from the cursor `since` or with a full copy. Without
        `follow` it ends with a cursor that covers every write acknowledged before it began. Raises `Refused`
        with a status that begins with `CURSOR_` if a new full copy is required.

        With `follow` it waits through outages. With `expiry` it reports each expiry as a delete whose `expired` is
        true, and omits renewals: puts with a TTL that repeat the value of a put with a TTL. With both `expiry` and
        `since`, it first reads a full copy to find the keys that can expire.
        """
    def mirror(
        self, prefix: Optional[_Bytes] = None, *, timeout: Optional[_Seconds] = None, allow_missing_nodes: bool = False
    ) -> Mirror:
        """Copies the keys that begin with `prefix`, and keeps the copy current in the background. The namespace
        needs a change feed. With ordered items, the prefix applies to the group.

        Returns when the mirror contains every write that was acknowledged before the call. It waits through outages,
        or raises `NotStarted` after `timeout` seconds. In an `lww` namespace, the first copy and the staleness also wait
        for a crashed node, unless `allow_missing_nodes` is true.
        """
    def keys(self) -> Iterator[Any]:
        """Iterates over all keys, in no particular order."""
    def range(
        self,
        group: _Bytes,
        *,
        start: Optional[_Bytes] = None,
        after: Optional[_Bytes] = None,
        stop: Optional[_Bytes] = None,
        prefix: Optional[_Bytes] = None,
        reverse: bool = False,
        limit: Optional[int] = None,
        r: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Iterator[Tuple[bytes, bytes]]:
        """Iterates over the items of a group in ascending order, as pairs of item and value. An item with several
        values appears once for each. In a namespace of ordered items, the other methods take a tuple
        `(group, item)` as the key.

        Items are compared bytewise. The range includes `start`, and excludes `after` and `stop`, also with
        `reverse=True`. `limit` is the most items to return, `r` the consistency level, and `timeout` the time
        for each page in seconds.
        """
    def delete_range(
        self,
        group: _Bytes,
        *,
        start: Optional[_Bytes] = None,
        after: Optional[_Bytes] = None,
        stop: Optional[_Bytes] = None,
        prefix: Optional[_Bytes] = None,
        whole_group: Optional[bool] = None,
        r: Optional[_Level] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> int:
        """Deletes the items of a group that `range` would return, and returns their number.

        Without bounds, it deletes the whole group. Empty bounds do the same, and issue a `RuntimeWarning`.
        `whole_group=False` raises `Refused` in both cases, and `whole_group=True` turns the warning off.

        It is not atomic: an item that is added meanwhile may remain. After an `Error`, the attribute `deleted`
        is the number of items that are known to be deleted, and it is safe to call the method again.
        """

@final
class Client:
    """A blocking client of one cluster. It can be used from many threads, and reconnects after a fork.

    `address` is `host:port` of one or more nodes, or a login that `annulus user add` printed. The default is
    the variable ANNULUS_LOGIN, or else a node on this host. `timeout` limits each call including its retries,
    and `connect_timeout` each attempt to connect; both are in seconds. `tls_ca`, `tls_cert` and `tls_key` are
    paths of PEM files. The client prefers the nodes of `data_centre`, and appears as `name` in their logs.
    It keeps at most `connections_max` connections open.
    With `repeat_writes`, it also repeats `lww` puts and deletes, which can then take effect twice within their call.

    Ctrl-C interrupts any call. An interrupted write may still be applied.
    """

    def __new__(
        cls,
        address: Union[str, Iterable[str], None] = None,
        *,
        timeout: _Seconds = 1,
        connect_timeout: _Seconds = 1,
        tls_ca: Optional[_Path] = None,
        tls_cert: Optional[_Path] = None,
        tls_key: Optional[_Path] = None,
        data_centre: str = "",
        name: str = "annulus-python",
        connections_max: int = 256,
        repeat_writes: bool = False,
    ) -> Client: ...
    def namespace(self, name: str = "default") -> Namespace:
        """Returns the namespace with this name. Raises `Refused` if there is none."""
    def ping(self) -> float:
        """Returns the round-trip time to a server, in seconds."""
    def admin(self, command: str, arguments: Optional[Mapping[str, Any]] = None) -> Any:
        """Runs an administrative command, such as `ns.create`, and returns its result."""
    def set_login(self, login: str) -> None:
        """Gives the running client another login, such as the one that `annulus user rotate` prints. The
        addresses in the login are ignored.

        It returns at once, and the client replaces its connections in the background. If a node refuses
        the login, the client prints a warning and keeps its connections to that node, but cannot open new ones.
        `set_login_checked` prevents that.
        """
    def set_login_checked(self, login: str) -> None:
        """As `set_login`, but first waits until a node accepts the login. Raises `Refused` if the nodes still reject
        it after 1 s, and `Unreachable` if no node responds. The client then keeps its previous login.
        """
    def metrics(self) -> Metrics:
        """Returns the client's counters. It sends no request."""
    def close(self) -> None:
        """Releases the locks, and closes the connections. Later calls raise `Unreachable`; calls in flight still
        finish.
        """
    def __enter__(self) -> Client: ...
    def __exit__(self, *_raised: object) -> None: ...

@final
class AsyncLock:
    """An acquired lock, which a thread of the client renews until it is lost, released or garbage-collected. A
    forked process neither holds nor releases it.
    """

    @property
    def token(self) -> int:
        """The fencing token, which is greater than those of all earlier holders. Send it with each write, and let
        the receiver reject lower tokens.
        """

    @property
    def held(self) -> bool:
        """Whether the lock is still held. If renewals fail, this becomes false before the key expires."""

    def check(self) -> None:
        """Raises `LockLost` unless the lock is still held."""

    def wait_lost(self, timeout: Optional[_Seconds] = None) -> Call[bool]:
        """Waits until the lock is lost or released, or for `timeout` seconds. Returns `not held`."""

    def release(self) -> Call[None]:
        """Releases the lock, unless it was lost or released before. After an `Error`, the key expires."""

    def _abandon(self) -> None: ...
    def _report_loss(self, has_raised: bool) -> None: ...

@final
class AsyncNamespace:
    """A namespace of a cluster for asyncio. Each call starts at once, before it is awaited. The namespace
    follows its name when it is dropped and created again.
    """

    @property
    def name(self) -> str:
        """The name of the namespace."""

    @property
    def mode(self) -> str:
        """How the namespace resolves concurrent writes: `"lww"`, `"siblings"` or `"linearizable"`."""
    def unordered(self) -> AsyncNamespace:
        """Returns a handle whose calls neither wait for the client's other calls on their key nor delay them.
        Use it if tasks share keys, and each task awaits a call before it starts the next.
        """
    def get(
        self,
        key: _Key,
        *,
        r: Optional[_Level] = None,
        max_staleness: Optional[_Seconds] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[Optional[bytes]]:
        """Returns the value of a key, or `None` if the key is absent. Raises `Siblings` if it has several
        values.

        `r` is the consistency level of the read. `max_staleness` and `timeout` are in seconds.
        """
    def read(
        self,
        key: _Key,
        *,
        r: Optional[_Level] = None,
        max_staleness: Optional[_Seconds] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[Read]:
        """Returns the values of a key with their versions. Pass the result as `if_unchanged` to a write.

        The options are those of `get`.
        """
    def put(
        self,
        key: _Key,
        value: _Bytes,
        *,
        ttl: Optional[_Seconds] = None,
        if_unchanged: Read = ...,
        if_absent: bool = False,
        if_version: Optional[Version] = None,
        context: Optional[bytes] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[Written]:
        """Writes a value. Text is stored as UTF-8.

        `ttl` is in seconds; the default is the namespace's TTL, and `math.inf` means no expiry. `w` replicas
        must acknowledge the write, and `dw` must have synced it. `context` comes from an earlier read, whose
        values the write then replaces.

        A write can have one condition, and raises `ConditionFailed` if that is false. `if_unchanged=read`
        requires the key to be as `read` found it, whether present or absent. `if_absent=True` requires an
        absent key, and `if_version` requires that version. An explicit `if_version=None` sets no condition, and
        issues a `RuntimeWarning`.

        Use conditions in a linearizable namespace. In a last-write-wins namespace, such as `default`, they can
        lose updates when a node pauses.
        """
    def delete(
        self,
        key: _Key,
        *,
        if_unchanged: Read = ...,
        if_version: Optional[Version] = None,
        context: Optional[bytes] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[Written]:
        """Deletes a key. Deleting an absent key is not an error. The options are those of `put`.

        Use conditions in a linearizable namespace. In a last-write-wins namespace, such as `default`, they can
        lose updates when a node pauses.
        """
    def update(
        self,
        key: _Key,
        function: _Change,
        *,
        ttl: Optional[_Seconds] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[Optional[bytes]]:
        """Replaces the value of a key with `function(value)`, and returns the new value.

        `function` is an ordinary function, not a coroutine, and runs on the event loop. It receives `None` if
        the key is absent. It returns bytes, text, or `annulus.DELETE` to delete the key. If another writer
        changes the key first, `function` is called again with the newer value, so it should have no side
        effects. The key keeps its expiry time unless `ttl` is given.

        Conflicts are retried for `timeout` seconds (default 10), and then raise `ConditionFailed`. A key with
        several values raises `Siblings`. After `MayBeApplied` the change is applied once or not at all, so
        calling `update` again can apply it twice. After any other `Error`, or an exception of `function`,
        nothing was written.

        Use conditions in a linearizable namespace. In a last-write-wins namespace, such as `default`, they can
        lose updates when a node pauses.
        """
    def add(
        self,
        key: _Key,
        delta: int = 1,
        *,
        ttl: Optional[_Seconds] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[int]:
        """Adds `delta` to the integer in a linearizable key, and returns the sum. An absent key counts as 0, and
        gets `ttl`. An existing key keeps its expiry time.

        Raises `Refused` if the value is not decimal text, or the sum does not fit into 64 bits. After
        `MayBeApplied`, another call can count twice.
        """

    def watch(self, key: _Key) -> AsyncIterator[Read]:
        """Iterates over the present state of a linearizable key, and then over its state after each write, delete
        or expiry. If the key changes faster than you read, states are skipped.

        The iterator has no end, and waits through failovers and outages.
        """

    def lock(
        self,
        key: _Key,
        *,
        ttl: _Seconds = 10,
        owner: str = "",
        wait: Optional[_Seconds] = None,
        raise_on_loss: bool = False,
    ) -> LockCall:
        """Waits until a linearizable key is absent, and acquires it as a lock. Use the result as a context
        manager. Locks are not reentrant. From format version 6, waiters are served in order.

        `ttl` is how long the lock outlives a crash, at least 2 seconds. `owner` is stored in the key, after a
        random ID. Raises `ConditionFailed` if the lock is still taken after `wait` seconds; 0 tries once.

        Leaving the block after a loss logs a warning, or with `raise_on_loss` raises `LockLost`.
        """

    def get_many(
        self,
        keys: Iterable[_Key],
        *,
        r: Optional[_Level] = None,
        max_staleness: Optional[_Seconds] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[List[Optional[bytes]]]:
        """Returns the values of several keys in their order, with one round trip per shard."""
    def put_many(
        self,
        pairs: _Pairs,
        *,
        ttl: Optional[_Seconds] = None,
        if_absent: bool = False,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[None]:
        """Writes a mapping or an iterable of pairs. Each key is written independently: after an error, its
        `failed` attribute contains the error of each key that failed.

        `if_absent` applies to each key. Use conditions in a linearizable namespace. In a last-write- wins
        namespace, such as `default`, they can lose updates when a node pauses.
        """
    def delete_many(
        self,
        keys: Iterable[_Key],
        *,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[None]:
        """Deletes several keys. Errors are reported as for `put_many`."""
    def items(self) -> AsyncIterator[Tuple[Any, bytes]]:
        """Iterates over all keys with their values, in no particular order. A key with several values appears
        once for each.
        """
    def changes(
        self,
        *,
        since: Optional[str] = None,
        follow: bool = False,
        prefix: Optional[_Bytes] = None,
        allow_missing_nodes: bool = False,
        expiry: bool = False,
    ) -> AsyncIterator[ChangeBatch]:
        """Iterates over the batches of the change feed, from the cursor `since` or with a full copy. Without
        `follow` it ends with a cursor that covers every write acknowledged before it began. Raises `Refused`
        with a status that begins with `CURSOR_` if a new full copy is required.

        With `follow` it waits through outages. With `expiry` it reports each expiry as a delete whose `expired` is
        true, and omits renewals: puts with a TTL that repeat the value of a put with a TTL. With both `expiry` and
        `since`, it first reads a full copy to find the keys that can expire.
        """
    def mirror(
        self, prefix: Optional[_Bytes] = None, *, timeout: Optional[_Seconds] = None, allow_missing_nodes: bool = False
    ) -> MirrorCall:
        """Copies the keys that begin with `prefix`, and keeps the copy current in the background. The namespace
        needs a change feed. With ordered items, the prefix applies to the group.

        Returns when the mirror contains every write that was acknowledged before the call. It waits through outages,
        or raises `NotStarted` after `timeout` seconds. In an `lww` namespace, the first copy and the staleness also wait
        for a crashed node, unless `allow_missing_nodes` is true.
        """
    def keys(self) -> AsyncIterator[Any]:
        """Iterates over all keys, in no particular order."""
    def range(
        self,
        group: _Bytes,
        *,
        start: Optional[_Bytes] = None,
        after: Optional[_Bytes] = None,
        stop: Optional[_Bytes] = None,
        prefix: Optional[_Bytes] = None,
        reverse: bool = False,
        limit: Optional[int] = None,
        r: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> AsyncIterator[Tuple[bytes, bytes]]:
        """Iterates over the items of a group in ascending order, as pairs of item and value. An item with several
        values appears once for each. In a namespace of ordered items, the other methods take a tuple
        `(group, item)` as the key.

        Items are compared bytewise. The range includes `start`, and excludes `after` and `stop`, also with
        `reverse=True`. `limit` is the most items to return, `r` the consistency level, and `timeout` the time
        for each page in seconds.
        """
    def delete_range(
        self,
        group: _Bytes,
        *,
        start: Optional[_Bytes] = None,
        after: Optional[_Bytes] = None,
        stop: Optional[_Bytes] = None,
        prefix: Optional[_Bytes] = None,
        whole_group: Optional[bool] = None,
        r: Optional[_Level] = None,
        w: Optional[_Level] = None,
        dw: Optional[_Level] = None,
        timeout: Optional[_Seconds] = None,
    ) -> Call[int]:
        """Deletes the items of a group that `range` would return, and returns their number.

        Without bounds, it deletes the whole group. Empty bounds do the same, and issue a `RuntimeWarning`.
        `whole_group=False` raises `Refused` in both cases, and `whole_group=True` turns the warning off.

        It is not atomic: an item that is added meanwhile may remain. After an `Error`, the attribute `deleted`
        is the number of items that are known to be deleted, and it is safe to call the method again.
        """

@final
class AsyncClient:
    """A client of one cluster for asyncio: `async with AsyncClient(...) as db`. The arguments are those of
    `Client`.

    Each call starts at once on the running event loop, and returns a `Call` to await. After a fork, the client
    reconnects on the child's event loop.
    """

    def __new__(
        cls,
        address: Union[str, Iterable[str], None] = None,
        *,
        timeout: _Seconds = 1,
        connect_timeout: _Seconds = 1,
        tls_ca: Optional[_Path] = None,
        tls_cert: Optional[_Path] = None,
        tls_key: Optional[_Path] = None,
        data_centre: str = "",
        name: str = "annulus-python",
        connections_max: int = 256,
        repeat_writes: bool = False,
    ) -> AsyncClient: ...
    def connect(self) -> Call[AsyncClient]:
        """Connects unless the client is connected, and returns the client. `async with` calls this."""
    def namespace(self, name: str = "default") -> Call[AsyncNamespace]:
        """Returns the namespace with this name. Raises `Refused` if there is none."""
    def ping(self) -> Call[float]:
        """Returns the round-trip time to a server, in seconds."""
    def admin(self, command: str, arguments: Optional[Mapping[str, Any]] = None) -> Call[Any]:
        """Runs an administrative command, such as `ns.create`, and returns its result."""
    def set_login(self, login: str) -> Awaitable[None]:
        """As `Client.set_login`. The login also applies if the client connects later. Awaiting the result is
        optional.
        """
    def set_login_checked(self, login: str) -> Call[None]:
        """As `Client.set_login_checked`. The client must be connected."""
    def metrics(self) -> Metrics:
        """Returns the counters of the connected client. It sends no request, and its result is not awaited."""
    def close(self) -> Awaitable[None]:
        """Waits for unfinished writes, cancels unfinished reads, releases the locks, and closes the connections.
        Awaiting the result is optional.

        Unfinished writes block the event loop until they end. Leaving `async with` does not block it.
        """
    def __aenter__(self) -> Call[AsyncClient]: ...
    def __aexit__(self, *_raised: object) -> Call[None]: ...
