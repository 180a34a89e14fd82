"""Compares random histories of ordered items with an SQLite table that has a two-column primary key.

Usage: items_sqlite.py ANNULUS [SEEDS [FIRST_SEED]]

The node has small memtables, so the items are spread over memory and several tables. Each seed kills and restarts the
node once. Needs the Python package `annulus`.
"""

import random
import re
import sqlite3
import subprocess
import sys
import tempfile

import annulus

STEPS = 500
GROUPS = [b"a", b"a\x00", b"ab", b"\xff" * 255]
# Few letters give many common prefixes. 0 and 255 are the edge cases of bounds.
LETTERS = b"\x00\x01az\xfe\xff"
CONDITIONS = {"start": "item >= ?", "after": "item > ?", "stop": "item < ?", "prefix": "instr(item, ?) = 1"}


class Node:
    def __init__(self, program, directory):
        self.command = [program, "serve", "--data-dir", directory, "--shards", "2", "--memory", "256MiB"]
        self.command += ["--memtable-size", "1MiB", "--segment-size", "4MiB", "--disk-reserve", "16MiB"]
        self.command += ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--admin-listen", "off"]
        self.command += ["--log-level", "error", "--spin", "0s"]
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, stdout=subprocess.PIPE, text=True)
        address = re.search(r"client=(\S+)", self.process.stdout.readline())
        assert address, "the node did not start"
        self.client = annulus.Client(address[1], timeout=30, connect_timeout=30)

    def kill(self):
        self.client.close()
        self.process.kill()
        self.process.communicate()


def draw_item(rng):
    return bytes(rng.choices(LETTERS, k=rng.randint(1, 6)))


def draw_value(rng):
    return rng.randbytes(70_000 if rng.random() < 0.002 else rng.choice([0, 10, 300, 2000]))


def draw_bounds(rng, chance):
    """The keyword arguments of a range, and the same as an SQL condition with its parameters."""
    bounds = {name: draw_item(rng)[: rng.randint(1, 3)] for name in CONDITIONS if rng.random() < chance}
    return bounds, " AND ".join(["grp = ?", *(CONDITIONS[name] for name in bounds)]), list(bounds.values())


def put(rng, items, model, group):
    pairs = {(group, draw_item(rng)): draw_value(rng) for _ in range(rng.choice([1, 1, 20, 150]))}
    contexts = items.name.startswith("siblings")
    # Without a context, a write would add a sibling.
    for key in [key for key in pairs if contexts and lookup(model, key) is not None]:
        items.put(key, pairs[key], if_unchanged=items.read(key))
    items.put_many({key: value for key, value in pairs.items() if not contexts or lookup(model, key) is None})
    model.executemany("REPLACE INTO items VALUES (?, ?, ?)", [(*key, value) for key, value in pairs.items()])


def lookup(model, key):
    row = model.execute("SELECT value FROM items WHERE grp = ? AND item = ?", key).fetchone()
    return row and row[0]


def put_if_absent(rng, items, model, group):
    key, value = (group, draw_item(rng)[:2]), draw_value(rng)
    is_absent = model.execute("INSERT OR IGNORE INTO items VALUES (?, ?, ?)", (*key, value)).rowcount == 1
    try:
        items.put(key, value, if_absent=True)
        assert is_absent, key
    except annulus.ConditionFailed:
        assert not is_absent, key


def get(rng, items, model, group):
    key = (group, draw_item(rng)[:3])
    assert items.get(key) == lookup(model, key), key


def delete(rng, items, model, group):
    key = (group, draw_item(rng)[:3])
    items.delete(key, context=items.read(key).context)
    model.execute("DELETE FROM items WHERE grp = ? AND item = ?", key)


def delete_range(rng, items, model, group):
    bounds, condition, parameters = draw_bounds(rng, 0.6)
    expected = model.execute(f"DELETE FROM items WHERE {condition}", [group, *parameters]).rowcount
    assert items.delete_range(group, **bounds) == expected, (group, bounds)


def read_range(rng, items, model, group):
    bounds, condition, parameters = draw_bounds(rng, 0.3)
    reverse, limit = rng.random() < 0.5, rng.choice([None, 1, 7, 50])
    query = f"SELECT item, value FROM items WHERE {condition} ORDER BY item {'DESC' if reverse else 'ASC'} LIMIT ?"
    expected = model.execute(query, [group, *parameters, limit or -1]).fetchall()
    assert list(items.range(group, reverse=reverse, limit=limit, **bounds)) == expected, (group, bounds, reverse, limit)


def run(node, seed):
    rng, model = random.Random(seed), sqlite3.connect(":memory:")
    model.execute("CREATE TABLE items (grp BLOB, item BLOB, value BLOB, PRIMARY KEY (grp, item)) WITHOUT ROWID")
    mode = ["linearizable", "lww", "siblings"][seed % 3]
    name, restart_at = f"{mode}-{seed}", rng.randrange(STEPS)
    node.client.admin("ns.create", {"name": name, "items": True, "settings": {"mode": mode}})
    for step in range(STEPS):
        if step == restart_at:
            node.kill()
            node.start()
        [action] = rng.choices([put, put_if_absent, get, delete, delete_range, read_range], [25, 5, 15, 10, 5, 40])
        [group] = rng.choices(GROUPS, [10, 1, 1, 1])
        action(rng, node.client.namespace(name), model, group)
    expected = [((group, item), value) for group, item, value in model.execute("SELECT * FROM items")]
    assert sorted(node.client.namespace(name).items()) == sorted(expected)
    node.client.admin("ns.drop", {"name": name})
    return len(expected)


def main(program, seeds="3", first="0"):
    with tempfile.TemporaryDirectory() as directory:
        node = Node(program, directory)
        try:
            for seed in range(int(first), int(first) + int(seeds)):
                print(f"seed {seed}", end=": ", flush=True)
                print(f"ok, {run(node, seed)} items left")
        finally:
            node.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
