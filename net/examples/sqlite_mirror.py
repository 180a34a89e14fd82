#!/usr/bin/env python3
"""Keeps an SQLite copy of a namespace current, through `annulus changes`.

    annulus ns set orders --changes 24h
    python3 sqlite_mirror.py orders.db --ns orders --follow
    sqlite3 orders.db 'SELECT key, value FROM live'

A full copy is committed together with its cursor, and later cursors after their records, so the program can be killed
at any time. Options that it does not know, such as --addr, --follow and --prefix, are passed to `annulus changes`.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterable
from typing import Any

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS cursor (id INTEGER PRIMARY KEY CHECK (id = 1), text TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS records (
    key BLOB NOT NULL, item BLOB NOT NULL, hashed INTEGER NOT NULL, version TEXT NOT NULL, value BLOB, expires_at TEXT,
    PRIMARY KEY (key, item, hashed));
CREATE INDEX IF NOT EXISTS deletes ON records (version) WHERE value IS NULL;
CREATE INDEX IF NOT EXISTS expiring ON records (julianday(expires_at)) WHERE expires_at IS NOT NULL;
CREATE VIEW IF NOT EXISTS live AS SELECT key, item, value FROM records
    WHERE value IS NOT NULL AND (expires_at IS NULL OR julianday(expires_at) > julianday('now'));
"""
# Records may repeat and arrive out of order, so only a greater version replaces a row.
UPSERT = """
INSERT INTO records VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (key, item, hashed) DO UPDATE
    SET version = excluded.version, value = excluded.value, expires_at = excluded.expires_at
    WHERE excluded.version > records.version
"""
# After these errors, deletes may be missing.
NEEDS_FULL_COPY = ("CURSOR_TOO_OLD", "CURSOR_OTHER_NAMESPACE", "CURSOR_OTHER_CLUSTER")


def sortable(version: str) -> str:
    """Versions are printed as timestamp-sequence-node, and ordered by timestamp, node and sequence."""
    timestamp, sequence, node = version.split("-")
    return f"{timestamp:0>16}{node:0>8}{sequence:0>16}"


def field(line: dict[str, Any], name: str) -> bytes | None:
    if f"{name}_base64" in line:
        return base64.b64decode(line[f"{name}_base64"])
    return line[name].encode() if name in line else None


def apply(database: sqlite3.Connection, line: dict[str, Any]) -> None:
    if "cursor" not in line:
        key, value, version = field(line, "key"), field(line, "value"), sortable(line["version"])
        # Only namespaces of ordered items have this field.
        item = field(line, "item") or b""
        database.execute(UPSERT, (key, item, line.get("hashed", False), version, value, line.get("expires_at")))
        return
    # No record at or below the cursor follows, so these deletes and expired rows have nothing left to hide.
    floor = line["cursor"].split("-")[0].zfill(16)
    database.execute("DELETE FROM records WHERE value IS NULL AND version < ?", (floor,))
    is_expired = "expires_at IS NOT NULL AND julianday(expires_at) < julianday('now')"
    database.execute(f"DELETE FROM records WHERE {is_expired} AND version < ?", (floor,))
    database.execute("REPLACE INTO cursor VALUES (1, ?)", (line["cursor"],))


def consume(database: sqlite3.Connection, descriptor: int) -> None:
    """Applies the output of `annulus changes`. Its last line is incomplete if the command was killed."""
    rest = b""
    while chunk := os.read(descriptor, 1 << 20):
        *lines, rest = (rest + chunk).split(b"\n")
        for line in lines:
            apply(database, json.loads(line))
        # While a node is down, records arrive without cursors.
        if database.execute("SELECT 1 FROM cursor").fetchone():
            database.commit()


def relay(lines: Iterable[str], seen: set[str]) -> None:
    """Prints the messages of `annulus changes`, and collects the errors that require a full copy."""
    for line in lines:
        sys.stderr.write(line)
        seen.update(name for name in NEEDS_FULL_COPY if name in line)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("database", help="the SQLite file")
    parser.add_argument("--annulus", default="annulus", help="the program")
    options, others = parser.parse_known_args()
    database = sqlite3.connect(options.database)
    database.executescript(SCHEMA)
    while True:
        cursor = database.execute("SELECT text FROM cursor").fetchone()
        command = [options.annulus, "changes", *others, *(["--since", cursor[0]] if cursor else [])]
        refusals: set[str] = set()
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, encoding="utf-8") as feed:
            messages = threading.Thread(target=relay, args=(feed.stderr, refusals))
            messages.start()
            assert feed.stdout
            consume(database, feed.stdout.fileno())
            messages.join()
        if not refusals:
            return feed.returncode
        # Queries see the old copy until the first cursor of the new one is committed.
        database.execute("DELETE FROM records")
        database.execute("DELETE FROM cursor")


if __name__ == "__main__":
    sys.exit(main())
