"""The sections about single features. Each function measures one section, and yields its paragraphs."""

from __future__ import annotations

import shlex
import statistics
from collections.abc import Iterator

from launcher import free_base_port, output_of

from .formats import number, numbers, table, wrap
from .runner import ROOT, Runner

# Some scripts exit with 1 if a figure misses its target. The page shows such a figure too.
MET_OR_MISSED = (0, 1)
RUST_DRIVER = "examples/driver"


def redis_port(run: Runner) -> Iterator[str]:
    local = ("--program", run.programs / "annulus", "--dir", run.data)
    counter, cpu = (run.script(f"redis_port.py {it} --rounds {run.size(9)}", *local) for it in ("counter", "cpu"))
    servers = {
        "Redis": "Redis",
        "one shard": "Annulus, one shard",
        "two shards": "Annulus, two shards",
        "three nodes": "Annulus, three nodes",
    }
    yield wrap("""Both tables use `redis-benchmark`. In the first, 50 clients increment one durable counter, and all
        processes share all cores. The runs with two shards and with three nodes use `--spin 0s`.""")
    yield table(["Server", "Increments/s"], ([name, *numbers(f"{it} +# ", counter, 1)] for it, name in servers.items()))
    yield "The second shows CPU time with 200,000 keys. Both servers sync once per second."
    columns = [numbers(f"{it} +# ", cpu, 4) for it in ("Valkey", "Annulus")]
    yield table(
        ["Command", "Depth", "Valkey (µs)", "Annulus (µs)"],
        zip(("`GET`", "`GET`", "`SET`", "`SET`"), (1, 16, 1, 16), *columns),
    )


def items(run: Runner) -> Iterator[str]:
    def measure(flags: str) -> str:
        line = f"items.py {flags} --rounds {run.size(5)} --seconds {run.size(2)}"
        return run.script(line, "--bin", run.programs, codes=MET_OR_MISSED)

    count = run.size(1_000_000)
    own = measure(f"--figure position --figure reads --items {count}")
    rival = measure(f"--figure kvrocks --items {count // 2}")
    [first] = map(number, numbers(r"forward page .*\(# us", own, 1))
    forward, reverse = map(number, numbers(r" us\): # ", own, 2))
    [reads] = map(number, numbers("one item: # ", own, 1))
    yield wrap(f"""The first page of 50 items in a group of 1,000 takes {first} µs of CPU time. A page anywhere in a
        group of {count:,} takes {forward} times as much, or {reverse} times in reverse order. A get of one item takes
        {reads} device reads.""")
    forward, reverse = map(number, numbers(r"/s\): # ", rival, 2))
    yield wrap(f"""With 160 MiB of memory for {2 * count:,} items of 224 bytes, Annulus serves {forward} times as many
        pages per second as `ZRANGEBYLEX` in Kvrocks, or {reverse} times in reverse order.""")


def quotas(run: Runner) -> Iterator[str]:
    rounds = run.size(5)
    line = f"quota.py --rounds {rounds} --seconds {run.size(3)}"
    output = run.script(line, "--bin", run.programs, "--port", free_base_port(), codes=MET_OR_MISSED)
    alone, together, admitted, refused = (
        statistics.median(numbers("^" + r" +\d+" * column + " +#", output, rounds)) for column in range(4)
    )
    yield wrap(f"""One namespace serves 2,000 GET/s with a p99 of {number(alone)} µs. While another namespace receives
        {number(admitted + refused)} requests/s against a [quota](../operating/quotas.md) of 2,000, that p99 is
        {number(together)} µs.""")


def changes(run: Runner) -> Iterator[str]:
    keys = run.size(2_000_000)
    measures = {
        "latency": "p99 delay until delivery, divided by the p99 of a put",
        "cpu": "CPU time per put with one reader, divided by that without a feed",
        "catch-up": f"Bytes read to catch up on 1% of {keys:,} keys, divided by those of a full copy",
    }
    only = " ".join(f"--only {it}" for it in measures)
    line = f"changes.py {only} --keys {keys} --rounds {run.size(3)} --seconds {run.size(2)}"
    output = run.script(line, "--bin", run.programs, "--port", free_base_port(), codes=MET_OR_MISSED)
    [rate] = numbers("half of the peak: # ", output, 1)
    yield f"The node receives {number(rate)} puts per second, which is half of its peak load."
    yield table(["Measure", "Result"], ([title, *numbers(f"^{it}: # ", output, 1)] for it, title in measures.items()))
    yield "In the first two rows, a ratio below 1 means only that a reader adds less than this method can measure."


def drivers(run: Runner) -> Iterator[str]:
    programs = {"Rust": run.programs / RUST_DRIVER}
    for name in ("Go", "Java"):
        output_of(ROOT / "net" / name.lower() / "check.sh", "--build", run.programs / "annulus", run.data)
        programs[name] = run.data / f"driver-{name.lower()}"
    output = run.script(
        f"drivers.py --count {20_000 if run.is_trial else 100_000} --rounds {run.size(7)}",
        *("--bin", run.programs, "--dir", run.data, *(shlex.quote(str(it)) for it in programs.values())),
    )
    run.commands[-1] += " RUST_PROGRAM GO_PROGRAM JAVA_PROGRAM"
    yield wrap("""Each driver's [test program](../reference/conformance.md) makes GETs with 64 concurrent callers, on
        three nodes with two shards each.""")
    yield table(
        ["Driver", "GETs per second of client CPU time"],
        ([name, *numbers(rf"^\| {program.name} \| # ", output, 1)] for name, program in programs.items()),
    )
