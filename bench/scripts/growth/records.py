"""Writes records with `annulus-bench`, and checks the output of `annulus export` in constant memory.

Each value follows from its key, as in `fill_value` of bench/src/verify.rs, and does not compress. An overwritten value
is one byte shorter, so a lost overwrite changes the length of its line.
"""

from __future__ import annotations

import base64
import fcntl
import json
import os
import struct
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import IO

from launcher import BenchmarkError, Node
from nodes import Lab

KEY_BYTES = 16
VALUE_BYTES = 1024
RECORD_BYTES = KEY_BYTES + VALUE_BYTES
CHUNK_BYTES = 1 << 20
# The lines of a chunk whose values are computed and compared. The others are covered by the digest.
COMPARED_STRIDE = 256
# Position of the key's digits in a line.
DIGITS = slice(len('{"key":"k'), len('{"key":"') + KEY_BYTES)
MASK = (1 << 64) - 1
GOLDEN = 0x9E37_79B9_7F4A_7C15
# Linux's number; Python names it only from 3.10.
F_SETPIPE_SZ = 1031


@dataclass
class Digest:
    """Sums over exported lines, which do not depend on their order."""

    count: int = 0
    key_sum: int = 0
    line_bytes: int = 0
    checksum: int = 0


def value_of(key: int, version: int, size: int) -> bytes:
    state = ((key ^ (version << 40)) + GOLDEN) & MASK
    state = ((state ^ (state >> 30)) * 0xBF58_476D_1CE4_E5B9) & MASK
    state = ((state ^ (state >> 27)) * 0x94D0_49BB_1331_11EB) & MASK
    state ^= state >> 31
    words = [key, version]
    while 8 * len(words) < size:
        words.append(state)
        state = ((state << 17 | state >> 47) + GOLDEN) & MASK
    return struct.pack(f"<{len(words)}Q", *words)[:size]


def line_of(key: int, value: bytes) -> bytes:
    return b'{"key":"k%0*d","value_base64":"%s","ttl":"0s"}' % (KEY_BYTES - 1, key, base64.b64encode(value))


@dataclass
class Dataset:
    """The keys from 0 to `count`, of which the first `overwritten` were written twice."""

    namespace: str
    count: int
    overwritten: int = 0

    def load(self, lab: Lab, node: Node, connections: int) -> None:
        self._write(lab, node, self.count, VALUE_BYTES, connections)

    def overwrite(self, lab: Lab, node: Node, count: int, connections: int) -> None:
        self._write(lab, node, count, VALUE_BYTES - 1, connections)
        self.overwritten = count

    def export(self, lab: Lab, node: Node, *flags: str) -> Digest:
        """Exports all records, and checks that each key is there with its latest value."""
        digest = Digest()
        self._export(lab, node, flags, digest)
        new, old = (len(line_of(0, bytes(size))) for size in (VALUE_BYTES - 1, VALUE_BYTES))
        line_bytes = self.overwritten * new + (self.count - self.overwritten) * old
        expected = Digest(self.count, self.count * (self.count - 1) // 2, line_bytes, digest.checksum)
        if digest != expected:
            raise BenchmarkError(f"wrong records in the export: expected {expected}, found {digest}")
        return digest

    def export_partitions(self, lab: Lab, node: Node, partitions: Sequence[int], *flags: str) -> Digest:
        digest = Digest()
        for partition in partitions:
            self._export(lab, node, [*flags, "--partition", str(partition)], digest)
        return digest

    def _write(self, lab: Lab, node: Node, count: int, size: int, connections: int) -> None:
        # `--verify` writes each key once, and requires four keys for each request in flight.
        depth = max(1, min(128, count // (4 * connections)))
        lab.bench(
            node,
            *("--ns", self.namespace, "--verify", "--workload", "get", "--ops", "1", "--keys", str(count)),
            *("--key-size", str(KEY_BYTES), "--value-size", str(size)),
            *("--conns", str(connections), "--depth", str(depth)),
        )

    def _export(self, lab: Lab, node: Node, flags: Sequence[str], digest: Digest) -> None:
        command = lab.command(node, "export", "--ns", self.namespace, *flags)
        lab.stream(command, lambda output: self._consume(output, digest))

    def _consume(self, output: IO[bytes], digest: Digest) -> None:
        # A larger pipe only saves context switches.
        with suppress(OSError):
            fcntl.fcntl(output, F_SETPIPE_SZ, CHUNK_BYTES)
        rest = b""
        while chunk := output.read(CHUNK_BYTES):
            lines = chunk.split(b"\n")
            lines[0] = rest + lines[0]
            rest = lines.pop()
            try:
                digest.key_sum += sum([int(line[DIGITS]) for line in lines])
                for line in lines[::COMPARED_STRIDE]:
                    self._compare(line)
            except (ValueError, KeyError) as error:
                raise BenchmarkError(f"invalid line in the export: {error}") from error
            digest.count += len(lines)
            digest.line_bytes += sum(map(len, lines))
            digest.checksum += sum(map(zlib.crc32, lines))

    def _compare(self, line: bytes) -> None:
        key = int(line[DIGITS])
        # A write that was refused is repeated with the next version.
        version = int.from_bytes(base64.b64decode(json.loads(line)["value_base64"])[8:12], "little")
        size = VALUE_BYTES - 1 if key < self.overwritten else VALUE_BYTES
        if key >= self.count or line != line_of(key, value_of(key, version, size)):
            raise BenchmarkError(f"wrong value of key {key}: {os.fsdecode(line[:100])}")
