"""Sends the same random pipelines and transactions to Annulus and to a real Redis server, and compares the replies.

    redis_differential.py ANNULUS_PORT [SEED [ROUNDS]]

Starts `redis-server`, or the program in REDIS_SERVER, and empties the databases of both servers. Errors are compared by
their code, because their texts differ between Redis versions. Expiry times are absolute, so no reply depends on timing.
"""

import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from typing import Any

Command = list[str]

KEYS = [f"key{number}" for number in range(8)]
FIELDS = [f"f{number}" for number in range(24)]
YEAR_2100_MS = 4_102_444_800_000


class Connection:
    def __init__(self, address: str | tuple[str, int]) -> None:
        self.socket = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
        self.socket.settimeout(60)
        self.socket.connect(address)
        self.file = self.socket.makefile("rb")

    def pipeline(self, commands: list[Command]) -> list[Any]:
        lines = (f"*{len(it)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in it) for it in commands)
        self.socket.sendall("".join(lines).encode("latin-1"))
        replies = [self.reply() for _ in commands]
        return [sorted(reply) if it[0] == "KEYS" else reply for it, reply in zip(commands, replies, strict=True)]

    def reply(self) -> Any:
        line = self.file.readline().decode()
        kind, text = line[0], line[1:-2]
        if kind == "$" and text != "-1":
            return self.file.read(int(text) + 2)[:-2]
        if kind == "*" and text != "-1":
            return [self.reply() for _ in range(int(text))]
        return kind + text.split(" ")[0]

    def scan(self, count: int) -> list[bytes]:
        cursor, keys = b"0", []
        while True:
            cursor, page = self.pipeline([["SCAN", cursor.decode(), "COUNT", str(count)]])[0]
            keys += page
            if cursor == b"0":
                return sorted(set(keys))


def on_key(rng: random.Random, key: str) -> Command:
    """A command that accesses only this key."""
    value = rng.choice(["0", "1", "-7", "text", "", "9223372036854775807"])
    field, small = rng.choice(FIELDS[:4]), str(rng.randrange(12))
    fields = rng.choices(FIELDS, k=rng.choice([1, 2, 20]))
    pairs = " ".join(f"{it} {rng.randrange(3)}" for it in fields)
    moment = rng.choice([1, *[YEAR_2100_MS + rng.randrange(5000)] * 4])
    expiry = rng.choice(["", "", "KEEPTTL", f"PXAT {moment}"])
    templates = [
        *[f"GET {key}", f"INCR {key}", f"DEL {key}", f"HSET {key} {pairs}"] * 3,
        f"SET {key} VALUE",
        f"SET {key} VALUE {rng.choice(['', 'NX', 'XX'])} {rng.choice(['', 'GET'])} {expiry}",
        f"SETNX {key} VALUE",
        f"MSETNX {key} VALUE",
        f"MSET {key} first {key} VALUE",
        f"MGET {key} {key}",
        f"GETSET {key} VALUE",
        f"GETDEL {key}",
        f"GETEX {key} PERSIST",
        f"APPEND {key} {small}",
        f"STRLEN {key}",
        f"GETRANGE {key} {small} -1",
        f"SETRANGE {key} {small} x",
        f"INCRBY {key} VALUE",
        f"DECR {key}",
        f"SETBIT {key} {small} 1",
        f"BITCOUNT {key}",
        f"EXISTS {key} {key}",
        f"UNLINK {key} {key}",
        f"TYPE {key}",
        f"RENAME {key} {key}",
        f"PEXPIREAT {key} {moment} {rng.choice(['', 'NX', 'XX', 'GT', 'LT'])}",
        f"PEXPIRETIME {key}",
        f"EXPIRETIME {key}",
        f"PERSIST {key}",
        f"HSETNX {key} {field} VALUE",
        f"HINCRBY {key} {field} VALUE",
        f"HGET {key} {field}",
        f"HMGET {key} {' '.join(fields)}",
        f"HDEL {key} {' '.join(fields)}",
        f"HGETALL {key}",
        f"HLEN {key}",
    ]
    return [value if word == "VALUE" else word for word in rng.choice(templates).split()]


def on_keys(rng: random.Random) -> Command:
    first, second, third = rng.choices(KEYS, k=3)
    templates = [
        f"MGET {first} {second} {third}",
        f"MSET {first} 1 {second} 2",
        f"DEL {first} {second} {third}",
        f"EXISTS {first} {second} {third}",
        f"RENAME {first} {second}",
        f"RENAMENX {first} {second}",
        f"COPY {first} {second} {rng.choice(['', 'REPLACE'])}",
        f"SELECT {rng.randrange(2)}",
        "DBSIZE",
    ]
    return rng.choice(templates).split()


def transaction(rng: random.Random, key: str | None) -> list[Command]:
    """On one key, or on any."""
    commands = []
    for _ in range(rng.randrange(5)):
        if rng.random() < 0.15:
            commands.append(rng.choice(["PING", "ECHO hello", "UNWATCH", "PING", "INCR"]).split())
        elif key is None and rng.random() < 0.3:
            commands.append(on_keys(rng))
        else:
            commands.append(on_key(rng, key or rng.choice(KEYS)))
    return [["MULTI"], *commands, ["DISCARD" if rng.random() < 0.1 else "EXEC"]]


def pipeline(rng: random.Random) -> list[Command]:
    keys = rng.sample(KEYS, rng.choice([1, 2, len(KEYS)]))
    commands: list[Command] = []
    for _ in range(rng.choice([1, 5, 40])):
        kind = rng.random()
        if kind < 0.75:
            commands.append(on_key(rng, rng.choice(keys)))
        elif kind < 0.85:
            commands.append(on_keys(rng))
        elif kind < 0.99:
            commands += transaction(rng, rng.choice([*keys, None]))
        else:
            commands.append(rng.choice([["RESET"], ["KEYS", "*"]]))
    return commands


def steps(rng: random.Random) -> list[tuple[int, list[Command]]]:
    """Pipelines, each with the number of its connection."""
    if rng.random() < 0.7:
        return [(rng.randrange(2), pipeline(rng))]
    key = rng.choice(KEYS)
    lines = rng.choices([f"SET {key} 1", f"DEL {key}", f"GET {key}", "UNWATCH"], k=rng.randrange(3))
    between, watch = [line.split() for line in lines], [["WATCH", key]]
    if rng.random() < 0.5:
        return [(0, watch + between + transaction(rng, key))]
    return [(0, watch), (1, between), (0, transaction(rng, key))]


def exchange_payloads(rng: random.Random, ours: Connection, theirs: Connection) -> None:
    """Restores the payloads of each server in both, with valid and invalid options."""
    texts = ["", "7", "-70000", "\xff\0", "abc" * 9000, rng.randbytes(20_000).decode("latin-1")]
    fields = [f"field{number}" for number in range(600)]
    cases = [(["SET", "from", text], ["GET", "to"]) for text in texts]
    for count, values in (1, texts), (40, texts[:4]), (600, texts[:4]), (8, texts):
        pairs = [word for field in fields[:count] for word in (field, rng.choice(values))]
        cases.append((["HSET", "from", *pairs], ["HMGET", "to", *fields]))
    options = ["0", "0", f"{YEAR_2100_MS} ABSTTL REPLACE", "0 replace FREQ 5", "1 ABSTTL REPLACE", "-1", "x", "0 NOW"]
    options += ["0 FREQ 256", "0 IDLETIME -1", "0 IDLETIME 1 FREQ 1", "0 IDLETIME", "0 IDLETIME 9"]
    for write, read in cases:
        for source in ours, theirs:
            payload = source.pipeline([["DEL", "from"], write, ["DUMP", "from"]])[2].decode("latin-1")
            commands = [["DEL", "from", "to"], ["DUMP", "to"], ["RESTORE", "to", "0", payload[:-1]]]
            for ttl, *rest in map(str.split, options):
                commands += [["RESTORE", "to", ttl, payload, *rest], read, ["PEXPIRETIME", "to"]]
            script = "return redis.call('RESTORE', KEYS[1], 0, redis.call('DUMP', KEYS[1]), 'REPLACE')"
            commands += [["EVAL", script, "1", "to"], read]
            commands += [["RESTORE-ASKING", "to", "0", payload, "REPLACE"], read]
            commands += [["MULTI"], ["DEL", "to"], ["RESTORE", "to", "0", payload], read, ["DEL", "to"], ["EXEC"]]
            found, expected = ours.pipeline(commands)[1:], theirs.pipeline(commands)[1:]
            assert found == expected and found[2] == "+OK", f"RESTORE of {payload[:40]!r}"


def compare(annulus: tuple[str, int], redis: str, seed: int, rounds: int) -> int:
    rng, count = random.Random(seed), 0
    pairs = [(Connection(annulus), Connection(redis)) for _ in range(2)]
    for connection in pairs[0]:
        assert connection.pipeline([["FLUSHALL"]]) == ["+OK"]
    exchange_payloads(random.Random(seed), *pairs[0])
    for number in range(rounds):
        for index, commands in steps(rng):
            found, expected = (connection.pipeline(commands) for connection in pairs[index])
            count += len(commands)
            if found != expected:
                for command, ours, theirs in zip(commands, found, expected, strict=True):
                    print(" ".join(command), "->", ours, "" if ours == theirs else f"BUT REDIS: {theirs}")
                sys.exit(f"the replies differ in round {number} of seed {seed}")
        if number % 20 == 0:
            page = rng.randint(1, 4)
            assert pairs[0][0].scan(page) == pairs[0][1].scan(page), f"SCAN in round {number} of seed {seed}"
    return count


def main() -> None:
    port = int(sys.argv[1])
    seed = int(sys.argv[2]) if len(sys.argv) > 2 else 1
    rounds = int(sys.argv[3]) if len(sys.argv) > 3 else 1000
    with tempfile.TemporaryDirectory() as directory:
        path, program = f"{directory}/socket", os.environ.get("REDIS_SERVER", "redis-server")
        arguments = [program, "--port", "0", "--unixsocket", path, "--save", "", "--dir", directory]
        with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as server:
            try:
                assert server.stdout and any("ready to accept" in line.lower() for line in server.stdout)
                begin = time.monotonic()
                count = compare(("127.0.0.1", port), path, seed, rounds)
            finally:
                server.kill()
    print(f"ok {count} replies equal those of Redis (seed {seed}, {time.monotonic() - begin:.0f} s)")


if __name__ == "__main__":
    main()
