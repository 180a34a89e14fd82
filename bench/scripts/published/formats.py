"""Formats the figures as Markdown."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence

WIDTH = 120
# The names in the reports of `annulus-bench`, and on the page.
PERCENTILES = {"p50": "p50", "p90": "p90", "p99": "p99", "p999": "p99.9"}


def number(value: float) -> str:
    """Two significant digits, and at most three decimals."""
    value = float(f"{value:.2g}")
    return f"{value:,.{sum(value < limit for limit in (10, 1, 0.1))}f}"


def cell(value: object) -> str:
    """Measurements are floats, and exact counts are integers."""
    if isinstance(value, float):
        return number(value)
    if isinstance(value, int):
        return f"{value:,}"
    return "" if value is None else str(value)


def table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    body = list(rows)
    assert all(len(row) == len(headings) for row in body), (headings, body)
    rule = ["---" if isinstance(value, str) else "---:" for value in body[0]]
    return "\n".join(f"| {' | '.join(map(cell, row))} |" for row in (headings, rule, *body))


def wrap(text: str, indent: str = "", width: int = WIDTH) -> str:
    line = " ".join(text.split())
    return textwrap.fill(line, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def shell_block(commands: Iterable[str]) -> str:
    return "\n".join(["```sh", *(wrap(it, "    ", WIDTH - 2).replace("\n", " \\\n") for it in commands), "```"])
