"""The long steps of `.ci/run release`: the soak test, new seeds and fuzzing.

They are sized so that the tier takes two hours on two cores, without the full run and the builds. The seeds take about
100 minutes of CPU time, which they get while the steps of the main lane wait.
"""

from __future__ import annotations

from pathlib import Path

from .runner import Lane, RunError, Step
from .steps import DRIVERS, FUZZED, RUST, SIMULATED, STORAGE

# By the CPU time of one seed with the `dev` profile, which is 0.7 s on average for the unlisted scenarios.
NEW_SEEDS = 300
NEW_SEEDS_BY_SCENARIO = {
    # Up to 0.3 s, and 0.2 s on average.
    **dict.fromkeys("busy-keys faults locks log order periodic registers restores".split(), 1000),
    # From 1.3 s, and 2.1 s on average.
    **dict.fromkeys("archives backups breakdowns concurrent crash damage holes losses placement watches".split(), 200),
}
# An interruption loses at most one step.
SEEDS_PER_STEP = 100
# The first batch also compiles `swarm`, with the CPU time that the main lane leaves.
SEEDS_TIMEOUT_S = 3 * 3600
FUZZ_S = 120
SOAK_S = 1800


def soak_step(seconds: int) -> Step:
    command = f'SOAK_SECONDS={seconds} tests/clients/run.sh "$built/annulus" soak'
    paths = (*STORAGE, *DRIVERS, "net/src/*", "tests/clients/*")
    return Step("soak", Lane.MAIN, command, paths, timeout_s=seconds + 3600)


def long_steps(scenarios: str, first_seed: int) -> list[Step]:
    """`scenarios` is the output of `swarm --list`.

    Seeds run in simulated time, so they can wait for the CPU. Fuzzing is limited by real time, so it must not.
    """
    batches = []
    for name, *fixed in map(str.split, scenarios.splitlines()):
        first, count = (0, int(fixed[0])) if fixed else (first_seed, NEW_SEEDS_BY_SCENARIO.get(name, NEW_SEEDS))
        for offset in range(0, count, SEEDS_PER_STEP):
            options = f"--scenario {name} --first {first + offset} --seeds {min(SEEDS_PER_STEP, count - offset)}"
            command = f"optimized_swarm {options}"
            step = Step(f"seeds-{name}-{offset}", Lane.IDLE, command, SIMULATED, timeout_s=SEEDS_TIMEOUT_S)
            batches.append((offset, step))
    # Every scenario runs its first batch before any runs its second.
    steps = [step for _, step in sorted(batches, key=lambda batch: batch[0])]
    targets = sorted(path.stem for path in Path("tests/fuzz/fuzz_targets").glob("*.rs"))
    if not (steps and targets):
        raise RunError("found no scenarios or no fuzz targets; check `swarm --list` and tests/fuzz/fuzz_targets")
    steps.append(Step("properties", Lane.MAIN, f"PROPTEST_RNG_SEED={first_seed} cargo test --workspace --lib", RUST))
    return steps + [Step(f"fuzz-{target}", Lane.MAIN, f"fuzz {target} {FUZZ_S}", FUZZED) for target in targets]
