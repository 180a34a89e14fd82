"""Prints a table row by row, as the results become known."""

from __future__ import annotations

from collections.abc import Sequence

FIRST_WIDTH = 10
WIDTH_MIN = 7


def number(value: float) -> str:
    """Three significant digits, or a whole number."""
    return f"{value:.0f}" if value >= 100 else f"{round(value, 3):.3g}"


class Table:
    def __init__(self, headings: Sequence[str]) -> None:
        self._widths = [FIRST_WIDTH] + [max(WIDTH_MIN, len(heading)) for heading in headings[1:]]
        self.row(headings)

    def row(self, cells: Sequence[str | float]) -> None:
        first, *others = (cell if isinstance(cell, str) else number(cell) for cell in cells)
        padded = (cell.rjust(width) for cell, width in zip(others, self._widths[1:]))
        print(first.ljust(self._widths[0]), *padded, sep="  ", flush=True)
