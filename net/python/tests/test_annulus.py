"""The package against a server: python tests/test_annulus.py PROGRAM"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import contextvars
import copy
import functools
import gc
import inspect
import itertools
import math
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import unittest
import warnings
from datetime import timedelta
from pathlib import Path
from typing import Any, Awaitable, Callable, Iterator

import annulus

PROGRAM = ""
ADDRESS = ""
SERVER_PID = 0
# A timeout that a busy machine does not reach, in seconds.
PATIENCE = 30
# For the workers of a multiprocessing pool.
INHERITED: annulus.Namespace
NUMBERS = itertools.count()


def connect() -> annulus.Client:
    return annulus.Client(ADDRESS, timeout=PATIENCE, connect_timeout=PATIENCE)


def async_client() -> annulus.AsyncClient:
    return annulus.AsyncClient(ADDRESS, timeout=PATIENCE, connect_timeout=PATIENCE)


def create(mode: str = "linearizable", name: str | None = None) -> str:
    """Creates a namespace and returns its name. A namespace with the given name is dropped first."""
    with connect() as db:
        if name:
            db.admin("ns.drop", {"name": name})
        name = name or f"test-{next(NUMBERS)}"
        db.admin("ns.create", {"name": name, "settings": {"mode": mode}})
    return name


def increment(value: bytes | None) -> str:
    return str(int(value or 0) + 1)


def increment_inherited(_: int) -> bytes | None:
    return INHERITED.update("n", increment)


def descriptors() -> set[str]:
    """The open sockets of this process."""
    found = set()
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found.add(os.readlink(link))
    return {it for it in found if it.startswith("socket:")}


def eventually(holds: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + PATIENCE
    while not holds() and time.monotonic() < deadline:
        gc.collect()
        time.sleep(0.01)
    return holds()


def retried(call: Callable[..., Any], *arguments: object) -> Any:
    """Repeats a call that the server refuses as overloaded, as it may on a busy machine."""
    for _ in range(10 * PATIENCE):
        with contextlib.suppress(annulus.NotStarted):
            return call(*arguments)
        time.sleep(0.1)
    return call(*arguments)


async def retried_async(call: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
    for _ in range(10 * PATIENCE):
        with contextlib.suppress(annulus.NotStarted):
            return await call(*arguments)
        await asyncio.sleep(0.1)
    return await call(*arguments)


@contextlib.contextmanager
def server_paused() -> Iterator[None]:
    os.kill(SERVER_PID, signal.SIGSTOP)
    try:
        os.waitpid(SERVER_PID, os.WUNTRACED)
        yield
    finally:
        os.kill(SERVER_PID, signal.SIGCONT)


def in_child(work: Callable[[], object]) -> None:
    """Runs `work` in a forked process, where it must succeed."""
    child = os.fork()
    if child == 0:
        try:
            signal.alarm(2 * PATIENCE)
            work()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0, "the child failed or hung"


class Blocking(unittest.TestCase):
    def setUp(self) -> None:
        self.db = connect()
        self.keys = self.db.namespace()

    def tearDown(self) -> None:
        self.db.close()

    def test_values_come_back_as_bytes_whatever_they_were_written_as(self) -> None:
        for value in ("Ada", b"Ada", bytearray(b"Ada"), memoryview(b"Ada")):
            self.keys.put("typed", value)
            self.assertEqual(self.keys.get(b"typed"), b"Ada")
        for wrong in (5, None, ["a"]):
            with self.assertRaisesRegex(TypeError, "bytes or str"):
                self.keys.put("typed", wrong)
        self.assertIsNone(self.keys.get("never written"))
        self.keys.delete("typed")
        self.assertIsNone(self.keys.get("typed"))

    def test_conditions_decide_between_writers(self) -> None:
        first = self.keys.put("once", "1", if_absent=True)
        with self.assertRaises(annulus.ConditionFailed) as raised:
            self.keys.put("once", "2", if_absent=True)
        self.assertEqual(raised.exception.version, first.version)
        read = self.keys.read("once")
        self.assertEqual((read.value, read.version), (b"1", first.version))
        self.keys.put("once", "2", if_version=annulus.Version(str(read.version)), context=read.context)
        with self.assertRaises(annulus.ConditionFailed):
            self.keys.delete("once", if_version=read.version)
        self.assertEqual(self.keys.get("once"), b"2")

    def test_values_expire(self) -> None:
        before = time.time()
        self.keys.put("short", "x", ttl=timedelta(hours=1))
        expires = self.keys.read("short").values[0].expires
        self.assertTrue(before - 1 < expires - 3600 < time.time() + 1)
        self.keys.put("short", "x", ttl=timedelta(milliseconds=100))
        time.sleep(0.15)
        self.assertIsNone(self.keys.get("short"))
        self.keys.put("long", "x", ttl=math.inf)
        self.assertIsNone(self.keys.read("long").values[0].expires)
        for wrong in (0, -1, "soon", math.nan):
            with self.assertRaises((ValueError, TypeError)):
                self.keys.put("long", "x", ttl=wrong)
        # More than 2**63 ms, which the protocol would read as a point in time.
        with self.assertRaisesRegex(annulus.Refused, "TOO_BIG"):
            self.keys.put("long", "x", ttl=1e16)

    def test_many_keys_take_one_call(self) -> None:
        pairs = {f"many:{n}": str(n) for n in range(1000)}
        retried(self.keys.put_many, pairs)
        self.assertEqual(retried(self.keys.get_many, pairs), [value.encode() for value in pairs.values()])
        there = {key: value for key, value in self.keys.items() if key.startswith(b"many:")}
        self.assertEqual(there, {key.encode(): value.encode() for key, value in pairs.items()})
        self.assertEqual(sum(key in there for key in self.keys.keys()), 1000)
        retried(self.keys.delete_many, pairs)
        self.assertEqual(retried(self.keys.get_many, list(pairs) + ["x"]), [None] * 1001)
        with self.assertRaises(annulus.Refused) as raised:
            self.keys.put_many([("good", "1"), ("", "2")])
        self.assertEqual(list(raised.exception.failed), [b""])
        self.assertEqual(self.keys.get("good"), b"1")
        with self.assertRaisesRegex(TypeError, "collection of keys"):
            self.keys.get_many("good")

    def test_repeated_key_that_was_partly_written_is_not_reported_as_not_started(self) -> None:
        name = create("lww")
        self.db.admin("ns.set", {"name": name, "settings": {}, "quota": {"requests_per_second": 1}})
        # The quota admits the first request of 1,024 writes, and then nothing before the deadline.
        pairs = [("twice", "1")] * 1024 + [("twice", "2")]
        with self.assertRaises(annulus.Error) as raised:
            self.db.namespace(name).put_many(pairs, timeout=5)
        self.assertIsInstance(raised.exception.failed[b"twice"], annulus.MayBeApplied)

    def test_errors_tell_what_to_do(self) -> None:
        with self.assertRaisesRegex(annulus.Refused, "value-size-max"):
            self.keys.put("big", bytes(3 << 20))
        with self.assertRaisesRegex(annulus.Refused, "nowhere"):
            self.db.namespace("nowhere")
        with self.assertRaisesRegex(TypeError, "expected ttl"):
            self.keys.put("k", "v", expire=5)
        with self.assertRaises(annulus.Unreachable):
            annulus.Client("127.0.0.1:1", connect_timeout=0.2)
        with self.assertRaisesRegex(ValueError, "annulus user add"):
            annulus.Client("annulus://nonsense")

    def test_concurrent_values_are_kept_in_namespaces_for_siblings(self) -> None:
        self.db.admin("ns.create", {"name": "carts", "settings": {"mode": "siblings"}})
        carts = self.db.namespace("carts")
        carts.put("cart", "apples")
        carts.put("cart", "pears")
        with self.assertRaises(annulus.Siblings) as raised:
            carts.get("cart")
        self.assertEqual(raised.exception.count, 2)
        read = carts.read("cart")
        self.assertEqual({it.value for it in read.values}, {b"apples", b"pears"})
        self.assertEqual(sorted(carts.items()), [(b"cart", b"apples"), (b"cart", b"pears")])
        carts.put("cart", "apples, pears", context=read.context)
        self.assertEqual(carts.get("cart"), b"apples, pears")

    def test_threads_share_a_client(self) -> None:
        def work(name: int) -> None:
            for n in range(200):
                self.keys.put(f"{name}:{n}", str(n))
                assert self.keys.get(f"{name}:{n}") == str(n).encode()
                done.append(name)

        done = []
        threads = [threading.Thread(target=work, args=(name,)) for name in range(8)]
        [thread.start() for thread in threads]
        [thread.join() for thread in threads]
        self.assertEqual(len(done), 1600)

    def test_if_unchanged_holds_for_absent_and_present_keys(self) -> None:
        keys = self.db.namespace(create())
        absent = keys.read("seat")
        keys.delete("seat", if_unchanged=absent)
        keys.put("seat", "1", if_unchanged=absent)
        first = keys.read("seat")
        current = keys.put("seat", "2", if_unchanged=first).version
        for stale in (absent, first):
            for write in (functools.partial(keys.put, "seat", "3"), functools.partial(keys.delete, "seat")):
                with self.assertRaises(annulus.ConditionFailed) as raised:
                    write(if_unchanged=stale)
                self.assertEqual(raised.exception.version, current)
        for wrong in ({"if_unchanged": None}, {"if_unchanged": current}, {"if_unchanged": first, "if_absent": True}):
            with self.assertRaisesRegex(TypeError, "if_unchanged"):
                keys.put("seat", "3", **wrong)
        with self.assertRaisesRegex(TypeError, "if_unchanged"):
            keys.put_many({"seat": "3"}, if_unchanged=first)
        self.assertEqual(keys.get("seat"), b"2")

    def test_an_explicit_if_version_none_warns_and_sets_no_condition(self) -> None:
        with self.assertWarnsRegex(RuntimeWarning, "if_unchanged") as warned:
            self.keys.put("none", "1", if_version=None)
        self.assertEqual(warned.filename, __file__)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            with self.assertRaises(RuntimeWarning):
                self.keys.delete("none", if_version=None)
            with self.assertRaises(annulus.ConditionFailed):
                self.keys.put("none", "2", if_absent=True, if_version=None)
        self.assertEqual(self.keys.get("none"), b"1")

    def test_slow_update_succeeds_among_quick_ones(self) -> None:
        keys = self.db.namespace(create())
        results = []

        def slowly(value: bytes | None) -> str:
            time.sleep(0.3)
            return increment(value)

        slow = threading.Thread(target=lambda: results.append(keys.update("n", slowly, timeout=60)))
        slow.start()
        while slow.is_alive():
            keys.update("n", increment, timeout=60)
        self.assertEqual(len(results), 1)

    def test_update_retries_keeps_expiry_and_deletes_only_on_request(self) -> None:
        keys = self.db.namespace(create())
        seen = []

        def overtaken_once(value: bytes | None) -> str:
            seen.append(value)
            if len(seen) == 1:
                keys.put("n", "10", ttl=3600)
            return increment(value)

        self.assertEqual(keys.update("n", overtaken_once), b"11")
        self.assertEqual(seen, [None, b"10"])
        before = keys.read("n")
        self.assertIsNotNone(before.values[0].expires)
        with self.assertRaises(ZeroDivisionError):
            keys.update("n", lambda _: str(1 // 0))
        with self.assertRaisesRegex(TypeError, "annulus.DELETE"):
            keys.update("n", lambda _: None)
        with self.assertRaisesRegex(TypeError, "if_absent"):
            keys.update("n", increment, if_absent=True)
        self.assertEqual(keys.read("n").values, before.values)
        keys.update("n", increment, ttl=math.inf)
        self.assertIsNone(keys.read("n").values[0].expires)
        self.assertIsNone(keys.update("n", lambda _: annulus.DELETE))
        self.assertIsNone(keys.update("n", lambda value: value))
        self.assertIsNone(keys.get("n"))

    def test_results_and_errors_can_be_pickled_and_copied(self) -> None:
        keys = self.db.namespace(create())
        written = keys.put("k", "v", ttl=3600)
        read = keys.read("k")
        errors = []
        for fail in (
            lambda: keys.put("k", "v", if_absent=True),
            lambda: keys.put_many({"": "1", "k": "2"}, if_absent=True),
            lambda: self.db.namespace("nowhere"),
            lambda: annulus.Client("127.0.0.1:1"),
        ):
            with self.assertRaises(annulus.Error) as raised:
                fail()
            errors.append(raised.exception)
        self.assertEqual([len(error.failed) for error in errors], [0, 2, 0, 0])
        for clone in (copy.copy, copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))):
            for result in (written, written.version, read, read.values[0], keys.read("absent"), annulus.DELETE):
                self.assertEqual((clone(result), hash(clone(result))), (result, hash(result)))
            for error in errors:
                self.assertEqual((repr(clone(error)), repr(vars(clone(error)))), (repr(error), repr(vars(error))))
        self.assertNotEqual(read, keys.read("absent"))
        keys.put("k", "w", if_unchanged=pickle.loads(pickle.dumps(read)))

    def test_as_of_advances_and_does_not_affect_equality(self) -> None:
        keys = self.db.namespace(create())
        keys.put("k", "v")
        first, began = keys.read("k"), time.time()
        while ((read := keys.read("k")).as_of or 0) <= began:
            self.assertLess(time.time(), began + 60)
        self.assertLess(read.as_of or 0, time.time() + 1)
        self.assertEqual((read, hash(read)), (first, hash(first)))
        self.assertEqual(copy.copy(read).as_of, read.as_of)

    def test_ctrl_c_ends_every_blocking_call(self) -> None:
        keys = self.db.namespace(create())
        keys.put("k", "1")
        items = keys.items()
        calls = {
            "connect": connect,
            "namespace": lambda: self.db.namespace("unknown"),
            "ping": self.db.ping,
            "admin": lambda: self.db.admin("status"),
            "get": lambda: keys.get("a"),
            "read": lambda: keys.read("b"),
            "put": lambda: keys.put("k", "1"),
            "delete": lambda: keys.delete("c"),
            "update": lambda: keys.update("d", increment),
            "get_many": lambda: keys.get_many(["e"]),
            "put_many": lambda: keys.put_many({"k": "1"}),
            "delete_many": lambda: keys.delete_many(["f"]),
            "items": lambda: next(items),
        }
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with server_paused():
            for name, call in calls.items():
                began = time.monotonic()
                with self.assertRaises(KeyboardInterrupt, msg=name):
                    threading.Timer(0.03, os.kill, (os.getpid(), signal.SIGINT)).start()
                    call()
                self.assertLess(time.monotonic() - began, PATIENCE / 2, name)
        self.assertEqual(list(items), [(b"k", b"1")])

    def test_a_namespace_that_is_created_again_is_followed(self) -> None:
        name = create("lww")
        keys = self.db.namespace(name)
        keys.put("k", "old")
        create("siblings", name)
        self.assertEqual(list(keys.items()), [])
        create("linearizable", name)
        keys.put_many({"k": "1"})
        create("lww", name)
        self.assertEqual(self.db.namespace(name).update("k", increment), b"1")

    def test_get_many_reads_more_than_fits_into_one_reply(self) -> None:
        keys = self.db.namespace(create("lww"))
        keys.put("large", bytes(900_000))
        self.assertEqual([len(it or b"") for it in keys.get_many(["large"] * 12)], [900_000] * 12)

    def test_close_releases_sockets_while_namespaces_and_iterators_remain(self) -> None:
        before = descriptors()
        with connect() as db:
            keys = db.namespace()
            items = keys.items()
            self.assertTrue(descriptors() - before)
        self.assertFalse(descriptors() - before)
        with self.assertRaisesRegex(annulus.Unreachable, "closed"):
            next(items)

    def test_repeat_writes_is_validated(self) -> None:
        annulus.Client(ADDRESS, timeout=PATIENCE, connect_timeout=PATIENCE, repeat_writes=True).close()
        with self.assertRaises(TypeError):
            annulus.Client(ADDRESS, repeat_writes="no")  # type: ignore[arg-type]

    def test_connections_max_is_validated(self) -> None:
        with annulus.Client(ADDRESS, timeout=PATIENCE, connect_timeout=PATIENCE, connections_max=4) as db:
            self.assertIsNone(db.namespace().get("absent"))
        with self.assertRaisesRegex(ValueError, "invalid connections_max -1"):
            annulus.Client(ADDRESS, connections_max=-1)

    def test_daemon_threads_in_calls_do_not_abort_the_exit(self) -> None:
        program = f"""
import atexit, threading, time
last = threading.Thread(target=lambda: (asked.wait(), print(keys.get("absent"))), daemon=True)
atexit.register(lambda: (asked.set(), last.join()))
import annulus
keys, asked = annulus.Client("{ADDRESS}", timeout=30, connect_timeout=30).namespace(), threading.Event()
def work(key):
    while True:
        keys.get(key) if key < "3" else keys.update(key, lambda _: time.sleep(0.01))
for thread in [last, *(threading.Thread(target=work, args=key, daemon=True) for key in "1234")]:
    thread.start()
time.sleep(0.1)
"""
        for _ in range(3):
            ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=PATIENCE)
            self.assertEqual((ended.returncode, ended.stdout, ended.stderr), (0, "None\n", ""))

    def test_a_closed_client_says_so(self) -> None:
        with connect() as db:
            self.assertLess(db.ping(), PATIENCE)
            keys = db.namespace()
        with self.assertRaisesRegex(annulus.Unreachable, "closed"):
            keys.get("x")


class Forks(unittest.TestCase):
    def test_workers_of_a_pool_lose_no_update(self) -> None:
        global INHERITED
        with connect() as db:
            INHERITED = db.namespace(create())
            INHERITED.put("n", "0")
            with multiprocessing.get_context("fork").Pool(4) as pool:
                results = pool.map_async(increment_inherited, range(60), chunksize=1).get(4 * PATIENCE)
            self.assertEqual(sorted(map(int, results)), list(range(1, 61)))

    def test_a_child_leaves_the_connections_of_its_parent_alone(self) -> None:
        name = create()
        before = descriptors()
        handles = [connect()]
        sockets = descriptors() - before
        in_child(lambda: handles.clear())
        in_child(lambda: handles[0].close())
        in_child(lambda: (handles[0].ping(), handles.clear()))
        handles[0].ping()
        self.assertEqual(descriptors() - before, sockets)
        keys = handles[0].namespace(name)
        keys.put("k", "parent")
        items = keys.items()
        in_child(lambda: keys.put("copy", next(items)[1]))
        self.assertEqual(keys.get("copy"), b"parent")

    def test_a_child_works_while_other_threads_were_in_calls(self) -> None:
        def read() -> None:
            while not done.is_set():
                keys.get("n")
                list(keys.keys())

        keys, done = connect().namespace(create()), threading.Event()
        threads = [threading.Thread(target=read) for _ in range(3)]
        [thread.start() for thread in threads]
        try:
            for _ in range(20):
                in_child(lambda: keys.update("n", increment))
        finally:
            done.set()
            [thread.join() for thread in threads]
        self.assertEqual(keys.get("n"), b"20")

    def test_an_async_client_reconnects_on_the_loop_of_a_child(self) -> None:
        async def parent() -> None:
            async def child() -> None:
                await keys.update("n", increment)
                db.close()

            async with async_client() as db:
                keys = await db.namespace(create())
                in_flight = keys.put("other", "1")
                in_child(lambda: asyncio.run(child()))
                in_child(db.close)
                await asyncio.wait_for(in_flight, PATIENCE)
                self.assertEqual(await asyncio.wait_for(keys.get("n"), PATIENCE), b"1")

        asyncio.run(parent())


class Documentation(unittest.TestCase):
    def test_everything_public_has_the_docstring_of_its_stub(self) -> None:
        stub = ast.parse(Path(annulus.__file__).with_name("_annulus.pyi").read_text())
        classes = [node for node in stub.body if isinstance(node, ast.ClassDef)]
        self.assertGreater(len(classes), 10)
        for node in classes:
            owner = getattr(annulus, node.name)
            methods = [it for it in node.body if isinstance(it, ast.FunctionDef) and not it.name.startswith("_")]
            for declared, actual in [(node, owner), *((it, getattr(owner, it.name)) for it in methods)]:
                words = (ast.get_docstring(declared) or "missing").split()
                self.assertEqual((actual.__doc__ or "").split(), words, f"{node.name}: {declared.name}")

    def test_every_keyword_of_a_signature_is_accepted(self) -> None:
        with connect() as db:
            keys = db.namespace(create())
            positional = {"key": "k", "value": "v", "keys": ["k"], "pairs": {"k": "v"}, "function": lambda it: it}
            for name in ("get", "read", "put", "delete", "update", "get_many", "put_many", "delete_many"):
                parameters = inspect.signature(getattr(keys, name)).parameters.values()
                given = {it.name: positional.get(it.name, it.default) for it in parameters}
                if "if_unchanged" in given:
                    given["if_unchanged"] = keys.read("k")
                getattr(keys, name)(**given)


class Coordination(unittest.TestCase):
    def setUp(self) -> None:
        self.db = connect()
        self.addCleanup(self.db.close)
        self.keys = self.db.namespace(create())

    def run_async(self, test: Callable[[annulus.AsyncNamespace], Awaitable[None]]) -> None:
        async def run() -> None:
            async with async_client() as db:
                await asyncio.wait_for(test(await db.namespace(self.keys.name)), 4 * PATIENCE)

        asyncio.run(run())

    def test_add_gives_only_a_new_key_its_ttl(self) -> None:
        self.assertEqual(self.keys.add("n", ttl=1000), 1)
        expires = self.keys.read("n").values[0].expires
        self.assertIsNotNone(expires)
        self.assertEqual(self.keys.add("n", -3, ttl=5000), -2)
        self.keys.put("text", "x")
        for key, status in (("n", "OVERFLOW"), ("text", "NOT_INTEGER")):
            with self.assertRaisesRegex(annulus.Refused, status):
                self.keys.add(key, -(2**63))
        self.assertEqual([(it.value, it.expires) for it in self.keys.read("n").values], [(b"-2", expires)])

    def test_adds_keep_their_order(self) -> None:
        async def test(keys: annulus.AsyncNamespace) -> None:
            self.assertEqual(await asyncio.gather(*(keys.add("n") for _ in range(9))), list(range(1, 10)))

        self.run_async(test)

    def test_handle_works_once_its_namespace_is_linearizable(self) -> None:
        keys = self.db.namespace(create("lww"))
        self.assertEqual(keys.mode, "lww")
        with self.assertRaisesRegex(annulus.Refused, "--mode linearizable"):
            keys.lock("k")
        create(name=keys.name)
        keys.lock("k").release()
        self.assertEqual(keys.mode, "linearizable")

    def test_inexact_conditions_cause_one_warning(self) -> None:
        inexact = create("lww")
        script = f"""if True:
            import annulus
            db = annulus.Client({ADDRESS!r}, timeout={PATIENCE}, connect_timeout={PATIENCE})
            db.namespace({create("lww")!r}).put("unconditional", "v")
            for name in {[self.keys.name, inexact, inexact]}:
                db.namespace(name).update("k", lambda value: "v")"""
        ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
        [line] = ended.stderr.splitlines()
        self.assertIn(f"`{inexact}` are not exact", line)

    def test_watch_reports_writes_and_expiry(self) -> None:
        states = self.keys.watch("k")
        self.assertIsNone(next(states).value)
        self.assertEqual(self.keys.put("k", "v").version, next(states).version)
        self.keys.put("k", "brief", ttl=0.3)
        self.assertIn(None, (it.value for it in itertools.islice(states, 2)))

    def test_cancelled_watch_loses_no_state(self) -> None:
        async def test(keys: annulus.AsyncNamespace) -> None:
            states = keys.watch("k")
            self.assertIsNone((await states.__anext__()).value)
            with self.assertRaises(asyncio.TimeoutError):
                await asyncio.wait_for(states.__anext__(), 0.05)
            await keys.put("k", "v")
            self.assertEqual((await states.__anext__()).value, b"v")

        self.run_async(test)

    def test_lock_stays_with_the_parent_of_a_fork(self) -> None:
        def child() -> None:
            self.assertTrue(lock.wait_lost())
            lock.release()
            self.assertRaises(annulus.ConditionFailed, self.keys.lock, "k", wait=0)
            self.keys.lock("other").release()

        with self.keys.lock("k", ttl=600, owner="ada") as lock:
            in_child(child)
            self.assertFalse(lock.wait_lost(0.01))
            self.assertRegex(self.keys.get("k") or b"", b"^[0-9a-f]{32} ada$")
        self.assertEqual((lock.held, self.keys.get("k")), (False, None))

    def test_lock_is_lost_while_the_node_is_paused(self) -> None:
        with self.assertLogs("annulus", "WARNING"), self.keys.lock("k", ttl=2) as lock, server_paused():
            self.assertTrue(lock.wait_lost(1.3))
            self.assertRaises(annulus.LockLost, lock.check)

    def test_close_releases_locks_and_their_blocks_report_the_loss(self) -> None:
        with self.keys.lock("k", raise_on_loss=True) as lock:
            lock.check()
            lock.release()
        with connect() as db, self.assertRaises(annulus.LockLost):
            with db.namespace(self.keys.name).lock("k", ttl=600, raise_on_loss=True):
                db.close()
        self.assertIsNone(self.keys.get("k"))

        async def run() -> None:
            db = await async_client().connect()
            with self.assertRaises(annulus.LockLost):
                async with (await db.namespace(self.keys.name)).lock("k", ttl=600, raise_on_loss=True) as lock:
                    loss = lock.wait_lost()
                    await db.close()
            self.assertTrue(await loss)

        asyncio.run(run())
        self.assertIsNone(self.keys.get("k"))

    def test_lock_whose_task_is_cancelled_at_any_step_is_released(self) -> None:
        async def work(keys: annulus.AsyncNamespace) -> annulus.AsyncLock:
            return await keys.lock("k", ttl=600)

        async def test(keys: annulus.AsyncNamespace) -> None:
            call = keys.lock("late", ttl=600)
            # The task is cancelled after the call has ended, but before it has received the lock.
            call.add_done_callback(lambda _: kept[0].cancel())
            kept = [asyncio.ensure_future(call)]
            await asyncio.wait(kept)
            for step in range(30):
                kept.append(asyncio.ensure_future(work(keys)))
                await asyncio.sleep(step / 10_000)
                if not kept[-1].cancel():
                    await kept[-1].result().release()
            for key in ("late", "k"):
                await keys.lock(key, wait=PATIENCE)

        self.run_async(test)

    def test_lock_passes_between_tasks_and_not_to_a_cancelled_one(self) -> None:
        tokens: list[int] = []

        async def work(keys: annulus.AsyncNamespace) -> None:
            async with keys.lock("k", ttl=600) as lock:
                tokens.append(lock.token)
                self.assertFalse(await lock.wait_lost(0.01))
                self.assertEqual(tokens[-1], lock.token)

        async def test(keys: annulus.AsyncNamespace) -> None:
            first = await keys.lock("k", ttl=600)
            with self.assertRaises(asyncio.TimeoutError):
                await asyncio.wait_for(work(keys), 0.05)
            await asyncio.gather(first.release(), *(work(keys) for _ in range(10)))

        self.run_async(test)
        self.assertEqual((tokens, len(tokens)), (sorted(set(tokens)), 10))


class ChangeFeed(unittest.TestCase):
    def test_a_cursor_is_followed_by_later_changes_until_a_truncation(self) -> None:
        name = create("lww")
        with connect() as db:
            keys = db.namespace(name)
            with self.assertRaises(annulus.Refused) as refused:
                next(keys.changes())
            self.assertEqual(refused.exception.status, "NO_FEED")
            db.admin("ns.set", {"name": name, "changes_ms": 60_000})
            keys.put_many({"a:1": "1", "b:1": "2"}, ttl=3600)
            copy = list(keys.changes(prefix="a:"))
            (put,) = {change for batch in copy for change in batch.records}
            self.assertEqual((put.key, put.value), (b"a:1", b"1"))
            self.assertAlmostEqual(put.expires, time.time() + 3600, delta=PATIENCE)
            keys.delete("a:1")
            later = keys.changes(since=copy[-1].cursor, prefix="a:")
            (delete,) = {change for batch in later for change in batch.records}
            self.assertEqual((delete.key, delete.value), (b"a:1", None))
            self.assertGreater(delete.version, put.version)
            self.assertEqual(list(keys.changes(allow_missing_nodes=True))[-1].missing_nodes, [])
            self.assertEqual(copy[-1]._replace(cursor="50-00-90-3.12-00").missing_nodes, [3, 12])
            self.assertRaises(ValueError, keys.changes, since="123")
            db.admin("ns.truncate", {"name": name})
            with self.assertRaises(annulus.Refused) as refused:
                list(keys.changes(since=copy[-1].cursor, prefix="a:"))
            self.assertEqual(refused.exception.status, "CURSOR_OTHER_NAMESPACE")

    def test_cancellations_lose_no_change(self) -> None:
        async def run(name: str) -> None:
            async with async_client() as db:
                await db.admin("ns.set", {"name": name, "changes_ms": 60_000})
                keys = await db.namespace(name)
                feed, seen = keys.changes(follow=True), set()
                for number in range(50):
                    await keys.put(str(number), "v")
                    step = asyncio.ensure_future(feed.__anext__())
                    await asyncio.sleep(number / 50_000)
                    step.cancel()
                    with contextlib.suppress(asyncio.CancelledError):
                        seen.update(change.key for change in (await step).records)
                while len(seen) < 50:
                    seen.update(change.key for change in (await feed.__anext__()).records)
                self.assertIsNotNone([batch async for batch in keys.changes()][-1].cursor)

        asyncio.run(asyncio.wait_for(run(create("lww")), PATIENCE))


class Mirrors(unittest.TestCase):
    def setUp(self) -> None:
        self.db = connect()
        self.addCleanup(self.db.close)

    def with_feed(self, mode: str) -> annulus.Namespace:
        name = create(mode)
        self.db.admin("ns.set", {"name": name, "changes_ms": 60_000})
        return self.db.namespace(name)

    def test_feed_reports_expiry_also_of_keys_before_its_cursor(self) -> None:
        for mode in ("lww", "linearizable"):
            keys = self.with_feed(mode)
            keys.put("renewed", "v", ttl=600)
            version = keys.put("brief", "v", ttl=1).version
            since = list(keys.changes())[-1].cursor
            feeds = [keys.changes(since=it, follow=True, expiry=True) for it in (None, since)]
            records = [(record for batch in feed for record in batch.records) for feed in feeds]
            for of_feed in records:
                expired = next(it for it in of_feed if it.expired)
                self.assertEqual((expired.key, expired.version), (b"brief", version))
            keys.put("renewed", "v", ttl=600)
            keys.delete("renewed")
            change = next(it for it in records[0] if it.key == b"renewed")
            self.assertEqual((change.value, change.expired), (None, False))
            last = {it.key: it.value for batch in keys.changes(expiry=True) for it in batch.records}
            self.assertIsNone(last.get(b"brief"))

    def test_mirror_follows_writes_expiry_and_a_truncation(self) -> None:
        def describe(change: annulus.MirrorChange) -> tuple[Any, ...]:
            return change.key, *(it and it.value for it in (change.entry, change.previous)), change.expired

        for mode in ("lww", "linearizable"):
            keys = self.with_feed(mode)
            keys.put_many({"a/1": "1", "b/1": "1"}, ttl=600)
            keys.put("a/gone", "1", ttl=0.001)
            with keys.mirror("a/") as mirror:
                self.assertTrue(eventually(lambda: list(mirror.snapshot()) == [b"a/1"]))
                self.assertLess(mirror.staleness(), PATIENCE)
                changes = map(describe, mirror.changes())
                self.assertEqual(next(changes), (b"a/1", b"1", None, False))
                renewed = keys.put("a/1", "1", ttl=600).version
                self.assertTrue(eventually(lambda: mirror.get("a/1").version == renewed))
                keys.put("a/2", "2", ttl=1)
                self.assertEqual([next(changes), next(changes)], [(b"a/2", b"2", None, False), (b"a/2", None, b"2", True)])
                self.db.admin("ns.truncate", {"name": keys.name})
                self.assertEqual(next(changes), (b"a/1", None, b"1", False))
                keys.put("a/3", "3")
                self.assertEqual(next(changes), (b"a/3", b"3", None, False))
            self.assertEqual((list(changes), len(mirror), "a/3" in mirror), ([], 1, True))

    def test_slow_consumer_receives_one_change_per_key_and_then_the_final_error(self) -> None:
        keys = self.with_feed("lww")
        mirror = keys.mirror()
        changes = mirror.changes()
        for key, value in [("k", "1"), ("brief", "1"), ("k", "2"), ("brief", None)]:
            keys.put(key, value) if value else keys.delete(key)
            self.assertTrue(eventually(lambda: (it.value.decode() if (it := mirror.get(key)) else None) == value))
        in_child(lambda: self.assertRaises(annulus.Refused, mirror.get, "k"))
        self.db.admin("ns.drop", {"name": keys.name})
        self.assertEqual(next(changes), (b"k", mirror.get("k"), None, False))
        self.assertRaises(annulus.Refused, next, changes)
        self.assertEqual((mirror.error.status, len(mirror)), ("NO_NAMESPACE", 1))
        self.assertRaisesRegex(annulus.Refused, "NO_FEED", self.db.namespace(create()).mirror)

    def test_async_mirror_of_items_waits_for_its_node_and_ends_with_its_client(self) -> None:
        async def run() -> None:
            async with async_client() as db:
                await db.admin("ns.create", {"name": "mirrored", "items": True})
                await db.admin("ns.set", {"name": "mirrored", "changes_ms": 60_000})
                keys = await db.namespace("mirrored")
                await keys.put_many({("room", "1"): "a", ("other", "room"): "b"})
                with server_paused():
                    waiting = keys.mirror("ro")
                    with self.assertRaises(annulus.NotStarted):
                        await keys.mirror(timeout=0.05)
                mirror = await waiting
                self.assertEqual(mirror.get(("room", "1")).value, b"a")
                changes = mirror.changes()
                self.assertEqual((await changes.__anext__()).key, (b"room", b"1"))
                async with keys.mirror() as whole:
                    self.assertEqual(len(whole), 2)
                pending = asyncio.ensure_future(changes.__anext__())
                await asyncio.sleep(0)
            with self.assertRaisesRegex(annulus.Unreachable, "closed"):
                await pending
            self.assertIsInstance(mirror.error, annulus.Unreachable)

        asyncio.run(asyncio.wait_for(run(), PATIENCE))


class InterruptedReaders(unittest.TestCase):
    """Scans, ranges and feeds of several pages."""

    ITEMS = [b"%02d" % number for number in range(40)]
    READERS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], list[bytes]]]] = {
        "scan": (lambda keys: keys.items(), lambda found: [key[1] for key, _ in found]),
        "range": (lambda keys: keys.range("g"), lambda found: [item for item, _ in found]),
        "feed": (lambda keys: keys.changes(), lambda found: sorted({it.key[1] for of in found for it in of.records})),
    }

    @classmethod
    def setUpClass(cls) -> None:
        command = [PROGRAM, "ns", "create", "readers", "--items", "--changes", "1h", "--addr", ADDRESS]
        subprocess.run(command, check=True, capture_output=True)
        with connect() as db:
            db.namespace("readers").put_many({("g", item): bytes(60_000) for item in cls.ITEMS})

    def test_a_signal_that_arrives_with_a_page_loses_nothing(self) -> None:
        def interrupt_and_resume() -> None:
            os.kill(os.getpid(), signal.SIGINT)
            os.kill(SERVER_PID, signal.SIGCONT)

        signal.signal(signal.SIGINT, signal.default_int_handler)
        for name, (begin, items_of) in self.READERS.items():
            with self.subTest(name), connect() as db:
                reader = begin(db.namespace("readers"))
                with server_paused(), self.assertRaises(KeyboardInterrupt):
                    threading.Timer(0.005, interrupt_and_resume).start()
                    next(reader)
                self.assertEqual(items_of(reader), self.ITEMS)

    def test_cancelling_all_tasks_at_any_step_loses_nothing(self) -> None:
        async def run(begin: Callable[[Any], Any]) -> list[Any]:
            async with async_client() as db:
                reader, found = begin(await db.namespace("readers")), []
                with contextlib.suppress(StopAsyncIteration):
                    for turns in itertools.cycle(range(5)):
                        step = asyncio.ensure_future(reader.__anext__())
                        for _ in range(turns):
                            time.sleep(0.002)
                            await asyncio.sleep(0)
                        for task in asyncio.all_tasks() - {asyncio.current_task()} if turns < 4 else ():
                            task.cancel()
                        with contextlib.suppress(asyncio.CancelledError):
                            found.append(await step)
                return found

        for name, (begin, items_of) in self.READERS.items():
            with self.subTest(name):
                self.assertEqual(items_of(asyncio.run(run(begin))), self.ITEMS)

    def test_concurrent_calls_get_different_keys(self) -> None:
        async def run() -> list[Any]:
            async with async_client() as db:
                reader = (await db.namespace("readers")).range("g")
                return await asyncio.gather(*(reader.__anext__() for _ in self.ITEMS))

        self.assertEqual(sorted(item for item, _ in asyncio.run(run())), self.ITEMS)


class Asynchronous(unittest.TestCase):
    def run_on(self, work: Callable[[annulus.AsyncNamespace], Awaitable[None]], name: str = "default") -> None:
        async def run() -> None:
            async with async_client() as db:
                await asyncio.wait_for(work(await db.namespace(name)), 4 * PATIENCE)

        asyncio.run(run())

    def test_calls_run_side_by_side(self) -> None:
        async def work(keys: annulus.AsyncNamespace) -> None:
            await asyncio.gather(*(retried_async(keys.put, f"async:{n}", str(n)) for n in range(2000)))
            found = await asyncio.gather(*(retried_async(keys.get, f"async:{n}") for n in range(2000)))
            self.assertEqual(found, [str(n).encode() for n in range(2000)])
            count = 0
            async for key, _ in keys.items():
                count += key.startswith(b"async:")
            self.assertEqual(count, 2000)
            await retried_async(keys.delete_many, [f"async:{n}" for n in range(2000)])
            self.assertEqual(await keys.get_many(["async:1"]), [None])
            self.assertIsNone((await keys.read("async:1")).value)

        self.run_on(work)

    def test_errors_and_cancelled_calls_leave_the_loop_in_order(self) -> None:
        async def work(keys: annulus.AsyncNamespace) -> None:
            await keys.put("held", "1")
            with self.assertRaises(annulus.ConditionFailed):
                await keys.put("held", "2", if_absent=True)
            for _ in range(100):
                keys.get("held").cancel()
            self.assertEqual(await keys.get("held"), b"1")

        self.run_on(work)

    def test_calls_start_at_once_and_run_as_tasks(self) -> None:
        async def work(keys: annulus.AsyncNamespace) -> None:
            unawaited = keys.put("k", "1")
            ended: list[object] = []
            unawaited.add_done_callback(ended.append)
            self.assertEqual(unawaited.remove_done_callback(ended.append), 1)
            unawaited.add_done_callback(ended.append)
            self.assertEqual(await asyncio.create_task(keys.get("k")), b"1")
            self.assertEqual(ended, [unawaited])
            self.assertEqual(await unawaited, await unawaited)
            with self.assertRaises(annulus.ConditionFailed):
                await asyncio.create_task(keys.put("k", "2", if_absent=True))
            done, _ = await asyncio.wait([asyncio.ensure_future(keys.get("k"))])
            self.assertEqual(done.pop().result(), b"1")
            self.assertEqual(await asyncio.create_task(keys.items().__anext__()), (b"k", b"1"))
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(keys.update("n", increment)) for _ in range(50)]
            self.assertEqual([int(task.result()) for task in tasks], list(range(1, 51)))

        self.run_on(work, create())

    def test_cancelling_a_task_cancels_its_call(self) -> None:
        async def work(keys: annulus.AsyncNamespace) -> None:
            await keys.put("n", "1")
            items = keys.items()
            with server_paused():
                calls = [keys.update("n", increment), keys.update("n", increment), items.__anext__()]
                tasks = [asyncio.create_task(call) for call in calls]
                # The first is cancelled before its task has run.
                tasks[0].cancel()
                await asyncio.sleep(0)
                [task.cancel() for task in tasks]
                await asyncio.wait(tasks)
            self.assertTrue(all(it.cancelled() for it in [*calls, *tasks]))
            self.assertEqual([item async for item in items], [(b"n", b"1")])
            self.assertEqual(await keys.update("n", increment), b"2")

        self.run_on(work, create())

    def test_the_function_of_an_update_has_the_callers_context_and_may_fail(self) -> None:
        async def work(keys: annulus.AsyncNamespace) -> None:
            variable: contextvars.ContextVar[str] = contextvars.ContextVar("variable")
            variable.set("set")
            self.assertEqual(await keys.update("k", lambda _: variable.get()), b"set")
            with self.assertRaises(KeyError):
                await keys.update("k", lambda _: {}["missing"])
            with self.assertRaisesRegex(RuntimeError, "StopIteration"):
                await keys.update("k", lambda _: next(iter(())))
            create("lww", keys.name)
            self.assertIsNone(await keys.get("k"))

        self.run_on(work, create())

    def test_no_descriptor_outlives_its_client(self) -> None:
        async def released(before: set[str]) -> None:
            deadline = time.monotonic() + PATIENCE
            while descriptors() - before:
                self.assertLess(time.monotonic(), deadline, "sockets are still open")
                gc.collect()
                await asyncio.sleep(0.01)

        async def work() -> annulus.AsyncNamespace:
            before = descriptors()
            async with async_client() as db:
                keys = await db.namespace()
                # The reply can arrive before `get` returns, if this thread is preempted.
                calls = (keys.get("k") for _ in range(1000))
                in_flight = next(call for call in calls if not call.done())
            self.assertTrue(in_flight.cancelled())
            with self.assertRaisesRegex(annulus.Unreachable, "closed"):
                await keys.get("k")
            await released(before)
            unreachable = annulus.AsyncClient("127.0.0.1:1")
            with self.assertRaises(annulus.Unreachable):
                await unreachable.connect()
            async_client().connect().cancel()
            # A call finishes although nothing refers to its client.
            await (await (await async_client().connect()).namespace()).put("unclosed", "1")
            await released(before)
            return await (await async_client().connect()).namespace()

        async def on_another_loop(keys: annulus.AsyncNamespace) -> None:
            self.assertEqual(await keys.get("unclosed"), b"1")
            keys.get("left in flight")

        at_start = descriptors()
        asyncio.run(on_another_loop(asyncio.run(work())))
        self.assertTrue(eventually(lambda: not descriptors() - at_start))

    def test_calls_can_be_made_outside_of_the_running_loop(self) -> None:
        async def opened() -> annulus.AsyncClient:
            return await async_client().connect()

        with contextlib.closing(asyncio.new_event_loop()) as loop:
            with contextlib.closing(loop.run_until_complete(opened())) as db:
                self.assertIsNone(loop.run_until_complete(loop.run_until_complete(db.namespace()).get("absent")))

    def test_ordered_items(self) -> None:
        async def work(chat: annulus.AsyncNamespace) -> None:
            await chat.put_many({("room", item): item.upper() for item in "abcd"})
            newest = [pair async for pair in chat.range("room", reverse=True, limit=2)]
            self.assertEqual(newest, [(b"d", b"D"), (b"c", b"C")])
            with self.assertRaises(annulus.ConditionFailed) as raised:
                await chat.put_many({("room", "a"): "again"}, if_absent=True)
            self.assertEqual(list(raised.exception.failed), [(b"room", b"a")])
            self.assertEqual(await chat.delete_range("room", after="a"), 3)
            self.assertEqual([key async for key in chat.keys()], [(b"room", b"a")])
            with self.assertRaisesRegex(TypeError, "tuple"):
                chat.get("room")

        with connect() as db:
            db.admin("ns.create", {"name": "chat", "items": True})
            with self.assertRaisesRegex(annulus.Refused, "no ordered items"):
                db.namespace().put(("room", "a"), "A")
            with self.assertRaises(annulus.Refused) as refused:
                db.namespace().delete_range("room")
            self.assertEqual(refused.exception.deleted, 0)
        self.run_on(work, "chat")

    def test_calls_wait_for_an_earlier_update(self) -> None:
        async def work(keys: annulus.AsyncNamespace) -> None:
            calls = (keys.update("n", increment), keys.get("n"), keys.put("n", "10"), keys.update("n", increment))
            first, read, _, last = await asyncio.gather(*calls)
            self.assertEqual((first, read, last), (b"1", b"1", b"11"))

        self.run_on(work, create())

    def test_closing_completes_unfinished_writes(self) -> None:
        async def run(name: str, closes_at_once: bool) -> None:
            async with async_client() as db:
                keys = await db.namespace(name)
                keys.get("n")
                writes = [keys.put("n", "1"), keys.put_many({"n": "2"}), keys.update("n", increment)]
                if closes_at_once:
                    db.close()
            self.assertEqual([write.exception() for write in writes], [None] * 3)

        for closes_at_once in (False, True):
            name = create()
            asyncio.run(run(name, closes_at_once))
            with connect() as db:
                self.assertEqual(db.namespace(name).get("n"), b"3")

    def test_delete_range_warns_or_refuses_if_empty_bounds_select_the_whole_group(self) -> None:
        async def work(chat: annulus.AsyncNamespace) -> None:
            await chat.put_many({("room", item): "v" for item in "abc"})
            warnings.simplefilter("error")
            for bound in ("prefix", "start", "after"):
                empty: dict[str, Any] = {bound: ""}
                for namespace in (chat, db.namespace("rooms")):
                    with self.assertRaisesRegex(RuntimeWarning, "whole group"):
                        namespace.delete_range("room", **empty)
                with self.assertRaisesRegex(annulus.Refused, "whole group"):
                    await chat.delete_range("room", whole_group=False, **empty)
            with self.assertRaisesRegex(annulus.Refused, "whole group"):
                await chat.delete_range("room", prefix=None, whole_group=False)
            self.assertEqual(await chat.delete_range("room", start="", stop="b", whole_group=False), 1)
            self.assertEqual(await chat.delete_range("other", prefix="", whole_group=True), 0)
            self.assertEqual(await chat.delete_range("other"), 0)
            with self.assertWarns(RuntimeWarning):
                self.assertEqual(await chat.delete_range("room", prefix=""), 2)

        with connect() as db, warnings.catch_warnings():
            db.admin("ns.create", {"name": "rooms", "items": True})
            self.run_on(work, "rooms")

    def test_close_can_be_awaited_and_need_not_be(self) -> None:
        async def run() -> None:
            for wrap in (lambda it: it, asyncio.create_task, lambda it: asyncio.wait_for(it, PATIENCE)):
                db = await async_client().connect()
                write = (await db.namespace()).put("awaited", "1")
                self.assertIsNone(await wrap(db.close()))
                self.assertIsNone(write.exception())
            db.close()

        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            asyncio.run(run())
            async_client().close()
        self.assertEqual([it for it in caught if "awaited" in str(it.message)], [])

    def test_it_has_to_be_connected(self) -> None:
        with self.assertRaisesRegex(RuntimeError, "async with"):
            annulus.AsyncClient(ADDRESS).namespace()


class Metrics(unittest.TestCase):
    def test_requests_are_counted_by_their_outcome(self) -> None:
        with connect() as db:
            keys, before = db.namespace(create()), db.metrics()
            keys.put("k", "text")
            with self.assertRaises(annulus.ConditionFailed):
                keys.put("k", "v", if_absent=True)
            with self.assertRaises(annulus.Refused):
                keys.add("k")
            after = db.metrics()
            self.assertEqual((after.answered - before.answered, after.refused - before.refused), (2, 1))
            self.assertTrue(before.answered_time < after.answered_time < PATIENCE)
            self.assertTrue(after.connections_opened >= after.connections >= 1)
            with server_paused(), self.assertRaises(annulus.MayBeApplied):
                keys.put("k", "v", timeout=0.2)
        closed = db.metrics()
        self.assertEqual((closed.may_be_applied, closed.not_started, closed.connections), (1, 0, 0))
        self.assertEqual(pickle.loads(pickle.dumps(closed)), closed)

    def test_async_client_returns_them_at_once(self) -> None:
        async def run() -> None:
            async with async_client() as db:
                keys, before = await db.namespace(), db.metrics()
                await keys.get("absent")
                self.assertIsInstance(before, annulus.Metrics)
                self.assertEqual(db.metrics().answered, before.answered + 1)

        asyncio.run(run())


def user(address: str, *arguments: str, login: str = "") -> str:
    command = [PROGRAM, "user", *arguments, "--addr", address, "--timeout", f"{PATIENCE}s"]
    variables = {**os.environ, "ANNULUS_LOGIN": login}
    return subprocess.check_output(command, env=variables, stderr=subprocess.DEVNULL, text=True)


def is_refused(login: str) -> bool:
    try:
        annulus.Client(login, connect_timeout=PATIENCE).close()
    except annulus.Unreachable as error:
        return error.denied
    return False


class Logins(unittest.TestCase):
    def test_checked_login_is_used_only_if_a_node_accepts_it(self) -> None:
        async def run() -> None:
            old = user(address, "add", "ann", "--admin")
            times: dict[str, Any] = {"timeout": PATIENCE, "connect_timeout": PATIENCE}
            blocking, db = annulus.Client(old, **times), await annulus.AsyncClient(old, **times).connect()
            at = old.index("@") - 1
            mistyped = old[:at] + ("1" if old[at] == "0" else "0") + old[at + 1:]
            with self.assertRaisesRegex(annulus.Refused, "keeps the previous") as raised:
                blocking.set_login_checked(mistyped)
            self.assertEqual((raised.exception.status, raised.exception.denied), ("DENIED", True))
            with self.assertRaisesRegex(annulus.Refused, "keeps the previous"):
                await db.set_login_checked(mistyped)
            # Both open new connections.
            blocking.admin("ns.create", {"name": "locks", "settings": {"mode": "linearizable"}})
            blocking.namespace("locks").lock("k").release()
            await db.close()
            await db.connect()

            new = user(address, "rotate", "ann", "--old-for", "1s", login=old)
            blocking.set_login_checked(new)
            await db.set_login_checked(new)
            self.assertTrue(eventually(lambda: is_refused(old)))
            blocking.namespace().put("k", "v")
            self.assertEqual(await (await db.namespace()).get("k"), b"v")
            await db.close()
            await (await db.connect()).close()
            blocking.close()
            with self.assertRaises(annulus.Unreachable) as closed:
                blocking.set_login_checked(new)
            self.assertFalse(closed.exception.denied)

        with start_server() as (address, _):
            asyncio.run(run())

    def test_running_clients_take_a_rotated_secret(self) -> None:
        async def run() -> None:
            old = user(address, "add", "ann", "--admin")
            times: dict[str, Any] = {"timeout": PATIENCE, "connect_timeout": PATIENCE}
            blocking, later = annulus.Client(old, **times), annulus.AsyncClient(old, **times)
            async with annulus.AsyncClient(old, **times) as db:
                keys, async_keys = blocking.namespace(), await db.namespace()
                new = user(address, "rotate", "ann", "--old-for", "1s", login=old)
                with self.assertRaisesRegex(ValueError, "invalid login"):
                    blocking.set_login(new[:20])
                blocking.set_login(new)
                later.set_login(new)
                await db.set_login(new)
                self.assertTrue(eventually(lambda: is_refused(old)))
                keys.put("k", "v")
                self.assertEqual(await async_keys.get("k"), b"v")
            await (await later.connect()).close()
            blocking.close()

        with start_server() as (address, _):
            asyncio.run(run())


@contextlib.contextmanager
def start_server() -> Iterator[tuple[str, int]]:
    """Yields the address and the process ID of a new node."""
    with tempfile.TemporaryDirectory() as home, subprocess.Popen(
        [PROGRAM, "serve", "--data-dir", f"{home}/data", "--shards", "2", "--memory", "512MiB", "--spin", "0s",
         "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--admin-listen", "off"],
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as server:
        try:
            ready = next(line for line in server.stdout if "client=" in line)
            yield ready.split("client=")[1].split()[0], server.pid
        finally:
            server.terminate()


def main() -> None:
    global PROGRAM, ADDRESS, SERVER_PID
    PROGRAM = sys.argv.pop(1)
    with start_server() as (ADDRESS, SERVER_PID):
        result = unittest.main(verbosity=1, argv=sys.argv, exit=False).result
    for test, reason in result.skipped:
        print(f"*** SKIPPED {test.id()}: {reason}")
    sys.exit(0 if result.wasSuccessful() and result.testsRun else 1)


if __name__ == "__main__":
    main()
