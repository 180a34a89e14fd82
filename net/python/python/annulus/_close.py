"""The end of an `async with` block of an `AsyncClient` that has unfinished writes."""

from __future__ import annotations

import asyncio
from typing import Any, Callable

from ._call import Call


def close_after(writes: list[asyncio.Future[Any]], close: Callable[[], object]) -> Call[None]:
    """Waits for the writes without blocking the event loop, and then closes their client."""

    async def run() -> None:
        try:
            await asyncio.wait(writes)
        finally:
            close()

    return Call(writes[0].get_loop().create_task(run()))
