"""Measures how the cost of each operation grows with the size of a cluster. See bench/scripts/growth/README.md."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path

# The launcher is in the parent directory.
sys.path.append(str(Path(__file__).resolve().parents[1]))

import comparison
import trial
from launcher import run_main
from nodes import Lab


def parse_arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[3] / "target"))
    parser = argparse.ArgumentParser(prog="python3 bench/scripts/growth", description=__doc__)
    modes = [*comparison.DIMENSIONS, "trial"]
    parser.add_argument("modes", nargs="*", metavar="MODE", help=f"{', '.join(modes)} (default: all but trial)")
    parser.add_argument("--check", action="store_true", help="run small sizes, and fail if a count exceeds its limit")
    parser.add_argument("--bin", type=Path, default=target / "release", help="directory of annulus and annulus-bench")
    parser.add_argument("--dir", type=Path, help="directory for the data, on a disk (default: TMPDIR)")
    parser.add_argument("--keys", type=int, default=20_000, help="keys of the smaller size (default: %(default)s)")
    group = parser.add_argument_group("trial")
    group.add_argument("--gigabytes", type=float, default=3.0, help="size of the data (default: %(default)s)")
    group.add_argument("--overwrite", type=float, default=0.25, help="fraction to overwrite (default: %(default)s)")
    group.add_argument("--shards", type=int, default=2, help="shards of each node (default: %(default)s)")
    group.add_argument("--memory", default="4GiB", help="`memory` option of each node (default: %(default)s)")
    group.add_argument(
        "--full-checks",
        default="join",
        metavar="STEP,...",
        help="steps besides export after which all records are checked instead of a sample, or `all` or `none` "
        "(default: %(default)s)",
    )
    arguments = parser.parse_args()
    named = {"all": trial.STEPS, "none": ()}
    arguments.full_checks = named.get(arguments.full_checks, arguments.full_checks.split(","))
    for valid, message in [
        (set(arguments.modes) <= set(modes), f"invalid mode: expected {', '.join(modes)}"),
        ("trial" not in arguments.modes or len(arguments.modes) == 1, "trial cannot be combined with other modes"),
        (not (arguments.check and arguments.modes), "--check cannot be combined with a mode"),
        (set(arguments.full_checks) <= set(trial.STEPS), f"invalid --full-checks: expected {', '.join(trial.STEPS)}"),
        (arguments.keys >= 1000, "--keys must be at least 1000"),
        (arguments.gigabytes >= 0.01, "--gigabytes must be at least 0.01"),
        (0.01 <= arguments.overwrite <= 1, "--overwrite must be between 0.01 and 1"),
    ]:
        if not valid:
            parser.error(message)
    return arguments


def main() -> None:
    arguments = parse_arguments()
    with tempfile.TemporaryDirectory(prefix="annulus-growth-", dir=arguments.dir) as directory:
        with Lab(arguments.bin, Path(directory)) as lab:
            if arguments.check:
                comparison.check(lab)
            elif arguments.modes == ["trial"]:
                options = trial.Options(
                    arguments.gigabytes,
                    arguments.overwrite,
                    arguments.shards,
                    arguments.memory,
                    arguments.full_checks,
                )
                trial.run(lab, options)
            else:
                comparison.compare(lab, arguments.modes or list(comparison.DIMENSIONS), arguments.keys)


if __name__ == "__main__":
    run_main(main)
