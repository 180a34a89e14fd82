"""Runs the test file of a released Python driver, without the named tests. A skipped test is a failure.

Usage: released_unittest.py FILE ANNULUS [CLASS.TEST...]
"""

from __future__ import annotations

import runpy
import sys
import unittest
from typing import Any
from unittest import mock


def main() -> None:
    path, annulus, *excluded = sys.argv[1:]
    original = unittest.main
    results: list[unittest.TestResult] = []

    # The file starts its server around this call.
    def run_tests(**options: Any) -> unittest.TestProgram:
        for name in excluded:
            owner, test = name.split(".")
            delattr(getattr(sys.modules["__main__"], owner), test)
        program = original(**{**options, "exit": False})
        results.append(program.result)
        return program

    sys.argv = [path, annulus]
    with mock.patch("unittest.main", run_tests):
        try:
            runpy.run_path(path, run_name="__main__")
        except SystemExit as stop:
            if stop.code:
                raise
    [result] = results
    for test, reason in result.skipped:
        print(f"*** SKIPPED {test.id()}: {reason}")
    sys.exit(0 if result.wasSuccessful() and result.testsRun and not result.skipped else 1)


if __name__ == "__main__":
    main()
