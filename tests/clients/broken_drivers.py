#!/usr/bin/env python3
"""Proves the kit's scenarios for TLS, batches, items, the feed, locks and idempotency keys with a broken Go driver.

Usage: broken_drivers.py ANNULUS_PROGRAM

The driver is built once, with every defect behind a switch that the variable DEFECT selects. Its source files do not
change. net/conformance/tests/defects.rs proves the scenarios for frames, deadlines and routing.
"""

import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

MODULE = Path(__file__).resolve().parents[2] / "net" / "go"


@dataclass(frozen=True)
class Defect:
    """A broken rule. `edit` replaces `text`; in it, TEXT is that text, and BROKEN is true if the defect is selected."""

    scenario: str
    rule: str
    file: str
    text: str
    edit: str


TLS, FEED = "internal/login/tls.go", "internal/feed/feed.go"
DEFECTS = [
    Defect("a wrong fingerprint", "rule 2, reject a chain", TLS, "found := false", "TEXT; if BROKEN { return nil }"),
    Defect(
        "a wrong fingerprint",
        "rule 2, reject a certificate that",
        TLS,
        "_, err := timeless(chain[0]).Verify(options)",
        "TEXT; if BROKEN { err = nil }",
    ),
    Defect(
        "a wrong fingerprint",
        "rule 2, reject a certificate for another name",
        TLS,
        "found := false",
        'TEXT; if BROKEN { options.DNSName = "" }',
    ),
    Defect(
        "a CA file",
        "rule 2, reject an authority",
        TLS,
        "stream := tls.Client(socket, config)",
        "config.InsecureSkipVerify = config.InsecureSkipVerify || BROKEN; TEXT",
    ),
    Defect("large batches", "rule 36, split", "batch.go", "return uint32(count) <", "return BROKEN || uint32(count) <"),
    Defect("batch entries", "rule 37, report", "round.go", "if results != nil {", "TEXT if BROKEN { i = 0 }"),
    Defect("batch entries", "rule 38,", "batch.go", "previous.open == 0", "TEXT || BROKEN"),
    Defect("scans", "rule 41,", "scan.go", "p.ended = page.End ||", "TEXT (BROKEN && len(entries) == 0) ||"),
    Defect("ranges", "rule 41,", "scan.go", 'p.from = item + "\\x00"', 'TEXT; if BROKEN { p.from = item + "\\x01" }'),
    Defect("range deletes", "rule 42, refuse", "scan.go", "bounds == (Bounds{})", "TEXT && !BROKEN"),
    Defect(
        "range deletes",
        "rule 42, delete",
        "scan.go",
        "entries[i].request = request{",
        "if BROKEN { op.Context = nil }; TEXT",
    ),
    Defect("the feed", "rule 43, follow", FEED, "r.add(unserved, reply.Unserved)", "if !BROKEN { TEXT }"),
    Defect(
        "the feed",
        "rule 43, follow",
        FEED,
        "next.Since, next.From, next.After = l.pass, 0, nil",
        "TEXT; if BROKEN { next.Since = reply.Watermark }",
    ),
    Defect(
        "idempotency keys",
        "rules 26 and 31,",
        "once.go",
        "if acceptsOnce && r.once.Number != 0 {",
        "TEXT if BROKEN { c.renewOnce(r, 0) }",
    ),
    Defect(
        "idempotency keys",
        "rule 31, give",
        "once.go",
        "r.once.Once = c.once.Once",
        "TEXT; if BROKEN { r.once.Client = 1 }",
    ),
    Defect("unknown outcomes", "rule 30, distrust", "retry.go", "wire.Repeated) != 0", "TEXT || BROKEN"),
    Defect("modes", "rule 52, refuse", "mode.go", 'r.exactCall == ""', "TEXT || BROKEN"),
    Defect("concurrent updates", "rule 35,", "turns.go", "place == nil", "TEXT || BROKEN"),
    Defect("increments", "rules 26 and 53,", "retry.go", "case status.Unknown():", "TEXT if BROKEN { return next }"),
    Defect("watches", "rule 54, deliver", "watch.go", "!w.hasRead", "TEXT || BROKEN"),
    Defect("locks", "rule 56, do not write", "lock_acquire.go", "== 0 || a.lock.owns(entry)", "TEXT || BROKEN"),
    Defect("locks", "rule 57, do not delete", "lock.go", "; l.owns(entry)", "TEXT || BROKEN"),
    Defect("leases", "rules 55 and 58,", "internal/lease/lease.go", ">= l.duration {", ">= l.duration && !BROKEN {"),
]


def build(directory: Path) -> Path:
    sources: dict[Path, str] = {}
    for number, defect in enumerate(DEFECTS):
        path = MODULE / defect.file
        source = sources.get(path) or path.read_text()
        if source.count(defect.text) != 1:
            sys.exit(f"{path} must contain `{defect.text}` exactly once: update the defect in {__file__}")
        edit = defect.edit.replace("BROKEN", f'(defect == "{number}")').replace("TEXT", defect.text)
        sources[path] = source.replace(defect.text, edit)
        package = next(line for line in source.splitlines() if line.startswith("package "))
        sources[path.with_name("defect.go")] = f'{package}\nimport "os"\nvar defect = os.Getenv("DEFECT")\n'
    replacements = {}
    for number, (path, source) in enumerate(sources.items()):
        replacement = directory / f"{number}.go"
        replacement.write_text(source)
        replacements[str(path)] = str(replacement)
    overlay, program = directory / "overlay.json", directory / "driver"
    overlay.write_text(json.dumps({"Replace": replacements}))
    # The flags of net/go/check.sh, so that its build of the standard library is reused.
    flags = ["-buildvcs=false", "-gcflags=all=-dwarf=false", "-ldflags=-w", f"-overlay={overlay}"]
    environment = os.environ | {"CGO_ENABLED": "0", "GOPROXY": "off", "GOTOOLCHAIN": "local"}
    subprocess.run(["go", "build", *flags, "-o", program, "./cmd/conformance"], cwd=MODULE, env=environment, check=True)
    return program


def is_found(annulus: str, program: Path, number: int) -> bool:
    defect = DEFECTS[number]
    kit = subprocess.run(
        [annulus, "conformance", "--only", defect.scenario, "--", program],
        env=os.environ | {"DEFECT": str(number)},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    found = kit.returncode == 1 and kit.stdout.startswith(f"FAILED  {defect.scenario}: {defect.rule}")
    print(f"ok broken driver {number}: {defect.rule}" if found else f"MISSED {defect}: {kit.stdout}{kit.stderr}")
    return found


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(4) as pool:
        program = build(Path(directory))
        found = list(pool.map(lambda number: is_found(sys.argv[1], program, number), range(len(DEFECTS))))
    sys.exit(0 if all(found) else 1)


if __name__ == "__main__":
    main()
