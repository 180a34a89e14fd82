"""Formats the figures as Markdown, and reads them from the output of other scripts."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence

from launcher import BenchmarkError

WIDTH = 120


def number(value: float) -> str:
    """Three significant digits, and at most three decimals."""
    value = float(f"{value:.3g}")
    return f"{value:,.{sum(value < limit for limit in (100, 10, 1))}f}"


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


def numbers(pattern: str, output: str, count: int) -> list[float]:
    """The numbers at the `#` of a regular expression, which must match `count` times."""
    found = re.findall(pattern.replace("#", r"(\d[\d,.]*(?:e[+-]\d+)?)"), output, re.MULTILINE)
    if len(found) != count:
        raise BenchmarkError(f"expected {count} results like `{pattern}`, but found {len(found)} in:\n{output}")
    return [float(it.replace(",", "")) for it in found]
