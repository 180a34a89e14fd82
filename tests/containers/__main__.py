"""Tests the image and the manifests in tuning/package without a container engine.

Usage: tests/containers/run.sh DIRECTORY [manifests|image|compose|kubernetes ...]

DIRECTORY contains annulus, annulus-bench and verified_load.
All but `manifests` need root, and run in mount, network and process namespaces of their own.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import compose
import image
import kubernetes
import manifests
from sandbox import Host

SCENARIOS = {"image": image.check, "compose": compose.check, "kubernetes": kubernetes.check}
ISOLATE = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]


def run_isolated(programs: Path, work: Path, name: str) -> None:
    host = Host(programs, work)
    try:
        SCENARIOS[name](host)
    except BaseException:
        for log in sorted(work.glob("*.log")):
            print(f"\n== {log.name}", *log.read_text().splitlines()[-40:], sep="\n", file=sys.stderr)
        raise


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    programs, names = Path(sys.argv[1]).resolve(), sys.argv[2:] or ["manifests", *SCENARIOS]
    if names[0] == "--isolated":
        return run_isolated(programs, Path(names[1]), names[2])
    for name in names:
        began = time.monotonic()
        if name == "manifests":
            manifests.check()
        elif os.geteuid() != 0:
            print(f"*** SKIPPED {name}: creating namespaces requires root")
            continue
        else:
            # Beside the build, because TMPDIR may be in memory.
            with tempfile.TemporaryDirectory(dir=programs) as work:
                inside = [sys.executable, "-B", Path(__file__).parent, programs, "--isolated", work, name]
                if subprocess.run(ISOLATE + inside, check=False).returncode != 0:
                    sys.exit(f"failed: {name}")
        print(f"ok {name} ({time.monotonic() - began:.0f} s)", flush=True)


main()
