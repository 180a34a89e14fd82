"""The object that the methods of `AsyncClient` and `AsyncNamespace` return."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Callable, Coroutine, Generator, NoReturn, TypeVar

if TYPE_CHECKING:
    import asyncio
    from contextvars import Context
    from types import TracebackType

_T = TypeVar("_T")


class Call(Coroutine[Any, Any, _T]):
    """An operation that has already started. Await it for its result.

    A call is a coroutine, so `asyncio.create_task`, `TaskGroup.create_task`, `gather` and `wait_for`
    accept it. Like any coroutine, it must be wrapped in a task for `asyncio.wait`. It also has the
    methods of a future, and can be awaited more than once.

    Cancelling a call, or a task that runs it, stops its retries. A write that was already sent may
    still be applied.
    """

    __slots__ = ("_future", "__weakref__")

    def __init__(self, future: asyncio.Future[_T]) -> None:
        self._future = future

    def __await__(self) -> Generator[Any, None, _T]:
        return self._future.__await__()

    def send(self, value: Any, /) -> Any:
        """Part of the coroutine protocol: yields the future to the task until there is a result."""
        if self._future.done():
            raise StopIteration(self._future.result())
        return next(self._future.__await__())

    def throw(self, kind: Any, value: Any = None, trace: TracebackType | None = None, /) -> NoReturn:
        """Part of the coroutine protocol: cancels the call and raises the exception."""
        self._future.cancel()
        raise _exception(kind, value, trace)

    def close(self) -> None:
        """Part of the coroutine protocol: cancels the call."""
        if not self.get_loop().is_closed():
            self._future.cancel()

    def cancel(self, msg: Any = None) -> bool:
        """Cancels the call. Returns `False` if it has already ended."""
        return self._future.cancel(msg)

    def cancelled(self) -> bool:
        """Whether the call was cancelled."""
        return self._future.cancelled()

    def done(self) -> bool:
        """Whether the call has ended, with a result, an error or a cancellation."""
        return self._future.done()

    def result(self) -> _T:
        """Returns the result of a call that has ended, or raises its error."""
        return self._future.result()

    def exception(self) -> BaseException | None:
        """The error of a call that has ended, or `None`."""
        return self._future.exception()

    def add_done_callback(self, callback: Callable[[Call[_T]], object], /, *, context: Context | None = None) -> None:
        """Runs `callback` with this call as its argument when the call ends."""
        if context is None:
            self._future.add_done_callback(_Callback(callback, self))
        else:
            self._future.add_done_callback(_Callback(callback, self), context=context)

    def remove_done_callback(self, callback: Callable[[Call[_T]], object], /) -> int:
        """Removes `callback`, and returns how often it was registered."""
        return self._future.remove_done_callback(_Callback(callback, self))

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which the call runs."""
        return self._future.get_loop()

    def __repr__(self) -> str:
        return f"<annulus.Call {self._future!r}>"


class NextItem(Call[Any]):
    """The call for the next key of a scan or a range.

    A task can be cancelled after its future has ended. The future therefore only waits for a page, and the key stays in
    the iterator until the result is read.
    """

    __slots__ = ("_items", "_item")

    def __init__(self, items: Any) -> None:
        super().__init__(items._fill()._future)
        self._items = items
        self._item: Any = None

    def __await__(self) -> Generator[Any, None, Any]:
        while not self._claim():
            yield from self._future.__await__()
        return self._item

    def send(self, value: Any, /) -> Any:
        if self._claim():
            raise StopIteration(self._item)
        return next(self._future.__await__())

    def result(self) -> Any:
        return self._item if self._claim() else self._future.result()

    def _claim(self) -> bool:
        """Returns whether the call has its key, or raises its error."""
        while self._item is None and self._future.done():
            self._future.result()
            self._item = self._items._take()
            if self._item is None:
                # Concurrent calls have used up the page.
                self._future = self._items._fill()._future
        return self._item is not None


class Done(Coroutine[Any, Any, None]):
    """The result of a method that has already done its work. It needs no event loop, and need not be awaited."""

    __slots__ = ()

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()

    def send(self, value: Any, /) -> NoReturn:
        raise StopIteration

    def throw(self, kind: Any, value: Any = None, trace: TracebackType | None = None, /) -> NoReturn:
        raise _exception(kind, value, trace)

    def close(self) -> None:
        pass


def _exception(kind: Any, value: Any, trace: TracebackType | None) -> BaseException:
    """The exception for the arguments of a coroutine's `throw`."""
    error: BaseException
    given = kind if value is None else value
    if isinstance(given, BaseException):
        error = given
    else:
        error = kind() if value is None else kind(value)
    return error if trace is None else error.with_traceback(trace)


class _Callback:
    """Passes a call, instead of its future, to a callback. Equal to other wrappers of that callback."""

    def __init__(self, callback: Callable[[Any], object], call: Call[Any]) -> None:
        self._callback, self._call = callback, call

    def __call__(self, _future: object) -> None:
        self._callback(self._call)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Callback) and self._callback == other._callback
