"""Decides which skips fail a run.

A step prints `*** MISSING` if a probe finds that the host lacks something, and a test prints `*** SKIPPED` if it does
not run. Invariant: a skip is accepted only if a probe explains it, so a fully equipped host accepts none.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping

# The exit code of a step that cannot continue without something. See `missing` in .ci/tools.sh.
EXIT_MISSING = 77
MISSING = re.compile(r"\*\*\* MISSING ([^:\n]*)")
SKIPPED = re.compile(r"\*\*\* SKIPPED.*")
ADVISORY_DATABASE = "advisory database"
# The reasons that tests give for a skip, and what the step must then have found missing.
EXPLANATIONS = {"cannot create a network namespace": "user namespaces"}


class Policy(enum.Enum):
    """What the host may lack."""

    ANYTHING = enum.auto()
    ONLY_ADVISORIES = enum.auto()

    @staticmethod
    def of(tier: str | None, environment: Mapping[str, str]) -> Policy:
        is_strict = tier == "release" or environment.get("CI", "").lower() in ("true", "1")
        return Policy.ONLY_ADVISORIES if is_strict else Policy.ANYTHING

    def accepts(self, output: str) -> bool:
        """`output` is the log of a skipped step."""
        missing = set(MISSING.findall(output))
        reasons = [reason for reason, cause in EXPLANATIONS.items() if cause in missing]
        is_explained = all(any(reason in line for reason in reasons) for line in SKIPPED.findall(output))
        return is_explained and (self is Policy.ANYTHING or missing <= {ADVISORY_DATABASE})


def is_skip(exit_code: int, output: str) -> bool:
    """Whether a step left something out, and nothing in it failed."""
    if MISSING.search(output):
        return exit_code in (0, EXIT_MISSING)
    return exit_code == 0 and SKIPPED.search(output) is not None
