"""The test program of the Python driver, as docs/reference/conformance.md specifies it."""

from __future__ import annotations

import asyncio
import os
import string
import sys
from typing import Any, Awaitable, Iterable
from urllib.parse import quote_from_bytes, unquote_to_bytes

import annulus

PLAIN = "".join(set(string.punctuation) - set("%,/"))
# For each command: the number of arguments, and the options.
COMMANDS = {
    "get": (1, "ns timeout"),
    "put": (2, "ns timeout"),
    "delete": (1, "ns timeout"),
    "sleep": (1, ""),
    "read": (1, "ns timeout level"),
    "write": (2, "ns timeout level if context ttl"),
    "remove": (1, "ns timeout level if context"),
    "append": (2, "ns timeout"),
    "get-many": (1, "ns timeout"),
    "put-many": (2, "ns timeout"),
    "pipeline": (2, "ns timeout"),
    "range": (1, "ns timeout from to prefix reverse limit"),
    "delete-range": (1, "ns timeout from to prefix"),
    "scan": (0, "ns"),
    "feed": (0, "ns since prefix"),
    "login": (1, ""),
    "load": (3, "ns"),
    "mode": (0, "ns"),
    "add": (2, "ns timeout ttl"),
    "watch": (2, "ns"),
    "lock": (1, "ns ttl wait owner"),
    "held": (1, "ns"),
    "unlock": (1, "ns"),
}
# The package raises ValueError for arguments that it refuses itself.
ERRORS = (annulus.Error, ValueError)


def decode(text: str) -> bytes:
    return b"" if text == "%" else unquote_to_bytes(text)


def decode_key(text: str) -> Any:
    return tuple(map(decode, text.split("/"))) if "/" in text else decode(text)


def encode(data: Any) -> str:
    if isinstance(data, tuple):
        return "/".join(map(encode, data))
    return quote_from_bytes(data, PLAIN) if data else "%"


def error_word(error: Exception) -> str:
    print(error, file=sys.stderr)
    if isinstance(error, annulus.NotStarted):
        return "not-started"
    if isinstance(error, annulus.MayBeApplied):
        return "perhaps"
    return "condition-false" if isinstance(error, annulus.ConditionFailed) else "refused"


def keywords(command: str, options: dict[str, str]) -> dict[str, Any]:
    """The keyword arguments for the options of a command."""
    found: dict[str, Any] = {}
    for name, text in options.items():
        if name in ("timeout", "ttl", "wait"):
            found[name] = int(text) / 1000
        elif name == "level":
            found["r" if command == "read" else "w"] = text
        elif name == "if":
            found.update({"if_absent": True} if text == "absent" else {"if_version": annulus.Version(text)})
        elif name == "context":
            found[name] = decode(text) or None
        elif name in ("from", "to", "prefix"):
            found[{"from": "start", "to": "stop"}.get(name, name)] = decode(text)
        elif name in ("reverse", "limit"):
            found[name] = int(text)
        elif name == "owner":
            found[name] = decode(text).decode()
        elif name == "since":
            found[name] = text
    return found


def ok(words: Iterable[object] = ()) -> str:
    return " ".join(["ok", *map(str, words)])


def value_text(value: bytes | None, separator: str = " ") -> str:
    return "absent" if value is None else f"value{separator}{encode(value)}"


async def entry(call: Awaitable[object]) -> str:
    try:
        await call
    except ERRORS as error:
        return error_word(error)
    return "ok"


async def get_many(space: annulus.AsyncNamespace, keys: list[Any], options: dict[str, Any]) -> str:
    entries: dict[Any, str] = {}
    left = keys
    while left:
        try:
            values = await space.get_many(left, **options)
            entries.update((key, value_text(value, ",")) for key, value in zip(left, values))
        except annulus.Error as error:
            if not error.failed:
                raise
            entries.update((key, error_word(it)) for key, it in error.failed.items())
        left = [key for key in left if key not in entries]
    return ok(entries[key] for key in keys)


async def put_many(space: annulus.AsyncNamespace, keys: list[Any], values: str, options: dict[str, Any]) -> str:
    try:
        await space.put_many(zip(keys, map(decode, values.split(","))), **options)
    except annulus.Error as error:
        if not error.failed:
            raise
        return ok([error_word(error.failed[key]) if key in error.failed else "ok" for key in keys])
    return ok("ok" for _ in keys)


async def feed(space: annulus.AsyncNamespace, options: dict[str, Any]) -> str:
    cursor, words = None, []
    async for batch in space.changes(**options):
        cursor = batch.cursor or cursor
        for change in batch.records:
            value = "" if change.value is None else f",{encode(change.value)}"
            words.append(f"{encode(change.key)},{change.version}{value}")
    return ok([cursor, *words])


async def load(space: annulus.AsyncNamespace, callers: int, count: int, key_count: int) -> str:
    async def caller(first: int) -> int:
        found = 0
        for number in range(first, count, callers):
            found += await space.get(b"key%d" % (number % key_count)) is not None
        return found

    return ok([sum(await asyncio.gather(*map(caller, range(callers))))])


async def on_key(space: annulus.AsyncNamespace, command: str, words: list[str], options: dict[str, Any]) -> str:
    key = decode_key(words[0])
    if command == "get":
        return value_text(await space.get(key, **options))
    if command == "read":
        read = await space.read(key, **options)
        siblings = (f"{encode(it.value)},{it.version},{round((it.expires or 0) * 1000)}" for it in read.values)
        return ok([encode(read.context), *siblings])
    if command == "add":
        return ok([await space.add(key, int(words[1]), **options)])
    if command == "watch":
        states = space.watch(key)
        return ok([value_text((await states.__anext__()).value, ",") for _ in range(int(words[1]))])
    if command == "append":
        return value_text(await space.update(key, lambda value: (value or b"") + decode(words[1]), **options))
    if command == "pipeline":
        calls = [space.put(key, decode(value), **options) for value in words[1].split(",")]
        return ok([await entry(call) for call in calls])
    if command in ("put", "write"):
        written = await space.put(key, decode(words[1]), **options)
    else:
        written = await space.delete(key, **options)
    return ok([written.version, encode(written.context)] if command in ("write", "remove") else [])


class Program:
    def __init__(self, client: annulus.AsyncClient) -> None:
        self.client = client
        self.namespaces: dict[str, annulus.AsyncNamespace] = {}
        self.locks: dict[tuple[str, str], annulus.AsyncLock] = {}

    async def use_lock(self, space: annulus.AsyncNamespace, command: str, key: str, options: dict[str, Any]) -> str:
        if command == "lock":
            lock = self.locks[space.name, key] = await space.lock(decode_key(key), **options)
            return ok([lock.token])
        latest = self.locks.get((space.name, key))
        if command == "held":
            return ok(["yes" if latest and latest.held else "no"])
        if latest:
            await latest.release()
        return ok()

    async def answer(self, tag: list[str], words: list[str]) -> None:
        try:
            result = await self.execute(words[0], words[1:])
        except ERRORS as error:
            result = error_word(error)
        print(" ".join([*tag, result]), flush=True)

    async def execute(self, command: str, words: list[str]) -> str:
        count, known = COMMANDS.get(command, (sys.maxsize, ""))
        given = dict(word.partition("=")[::2] for word in words[count:])
        if len(words) < count or not set(given) <= set(known.split()):
            return "unsupported"
        if command == "sleep":
            await asyncio.sleep(int(words[0]) / 1000)
            return ok()
        if command == "login":
            self.client.set_login(words[0])
            return ok()
        name = given.get("ns", "default")
        if name not in self.namespaces:
            self.namespaces[name] = await self.client.namespace(name)
        space, options = self.namespaces[name], keywords(command, given)
        if command == "mode":
            return ok([space.mode])
        if command in ("lock", "held", "unlock"):
            return await self.use_lock(space, command, words[0], options)
        if command == "get-many":
            return await get_many(space, list(map(decode_key, words[0].split(","))), options)
        if command == "put-many":
            return await put_many(space, list(map(decode_key, words[0].split(","))), words[1], options)
        if command in ("range", "scan"):
            pairs = space.items() if command == "scan" else space.range(decode(words[0]), **options)
            return ok([f"{encode(key)},{encode(value)}" async for key, value in pairs])
        if command == "delete-range":
            return ok([await space.delete_range(decode(words[0]), whole_group=False, **options)])
        if command == "feed":
            return await feed(space, options)
        if command == "load":
            return await load(space, *map(int, words[:count]))
        return await on_key(space, command, words, options)


async def main() -> None:
    timeout = int(os.environ.get("ANNULUS_TIMEOUT_MS", "1000")) / 1000
    address, tls_ca = os.environ["ANNULUS_ADDRESS"], os.environ.get("ANNULUS_TLS_CA")
    repeat_writes = os.environ.get("ANNULUS_REPEAT_WRITES") == "1"
    async with annulus.AsyncClient(
        address, timeout=timeout, connect_timeout=timeout, tls_ca=tls_ca, repeat_writes=repeat_writes
    ) as client:
        program = Program(client)
        running: set[asyncio.Task[None]] = set()
        while line := await asyncio.to_thread(sys.stdin.readline):
            words = line.rstrip("\n").split(" ")
            if line.startswith("@"):
                task = asyncio.create_task(program.answer(words[:1], words[1:]))
                running.add(task)
                task.add_done_callback(running.discard)
            else:
                await program.answer([], words)
        await asyncio.gather(*running)


if __name__ == "__main__":
    asyncio.run(main())
