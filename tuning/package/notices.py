#!/usr/bin/env python3
"""Prints the licence notices of the code that is linked into the programs, or into the Python package.

    tuning/package/notices.py x86_64-unknown-linux-gnu annulus
    tuning/package/notices.py x86_64-unknown-linux-gnu annulus-python

The texts come from the sources of the dependencies. The script fails if it finds no text for a dependency, or if a
dependency compiles C code that C_LIBRARIES does not list.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WORKSPACES = {"annulus": ROOT, "annulus-python": ROOT / "net/python"}
NOTICE_NAME = re.compile(r"(UN)?LICEN[CS]E|COPYING|COPYRIGHT|NOTICE", re.IGNORECASE)
RULE = "=" * 80
INTRODUCTION = """\
Annulus may be used under the Apache License 2.0 or the MIT licence, at your
choice. See LICENSE-APACHE and LICENSE-MIT in this directory.

The binaries contain the Rust standard library, whose notices are in
rust-library.html, and the unmodified components below. The address after each
component leads to its source code. The licence texts follow the list."""

# For each crate that compiles a C library: the library, and the crate and file that contain its notice.
C_LIBRARIES = {
    "aws-lc-sys": ("AWS-LC", "aws-lc-sys", "aws-lc/LICENSE"),
    "mlua-sys": ("Lua", "lua-src", "lua-5.1.5/lua.h"),
    "zstd-sys": ("Zstandard", "zstd-sys", "zstd/LICENSE"),
}
# Zstandard also offers the GPL, but Annulus uses it under the licence above.
UNUSED_FILES = {
    "zstd-sys": {"zstd/COPYING"},
}


@dataclass
class Crate:
    name: str
    version: str
    licence: str
    authors: list[str]
    address: str
    directory: Path
    compiles_c: bool

    def __str__(self) -> str:
        return f"{self.name} {self.version}"


def cargo(product: str, *arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=WORKSPACES[product], encoding="utf-8")


def third_party_crates(target: str, product: str) -> list[Crate]:
    """Returns every dependency of the workspace, including those of build scripts and tests."""
    metadata = json.loads(cargo(product, "metadata", "--format-version=1", f"--filter-platform={target}"))
    compilers = {it["id"] for it in metadata["packages"] if it["name"] in ("cc", "cmake")}
    compiling = {it["id"] for it in metadata["resolve"]["nodes"] if compilers.intersection(it["dependencies"])}
    return [
        Crate(
            name=package["name"],
            version=package["version"],
            licence=package["license"] or "see its text",
            authors=package["authors"],
            address=package["repository"] or package["homepage"] or "",
            directory=Path(package["manifest_path"]).parent,
            compiles_c=package["id"] in compiling,
        )
        for package in metadata["packages"]
        if package["source"] is not None
    ]


def linked_crates(target: str, product: str) -> set[tuple[str, str]]:
    """Returns names and versions. Unlike `cargo metadata`, `cargo tree` omits optional crates that are not built."""
    tree = cargo(product, "tree", f"-p{product}", f"--target={target}", "--edges=normal,no-proc-macro", "--prefix=none")
    return set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))


def read_notice(path: Path) -> str:
    text = path.read_text(encoding="utf-8", errors="replace")
    if path.suffix == ".h":
        comment = re.search(r"^\* Copyright .*?(?=^\*+/)", text, re.MULTILINE | re.DOTALL)
        if comment is None:
            sys.exit(f"cannot find the copyright comment in {path}")
        text = re.sub(r"^\* ?", "", comment.group(), flags=re.MULTILINE)
    return text.strip("\n")


def standard_notice(crate: Crate) -> str:
    """Returns the notice of a crate that names its licence but does not include the text."""
    if "MIT" not in re.split(r" OR |/", crate.licence) or not crate.authors:
        sys.exit(f"cannot find a licence text for {crate} ({crate.licence}); add a rule to {__file__}")
    terms = read_notice(ROOT / "LICENSE-MIT")
    return f"Copyright (c) {', '.join(crate.authors)}\n\n{terms[terms.index('Permission is hereby granted'):]}"


def notices(crate: Crate, crates: list[Crate]) -> Iterator[tuple[str, str]]:
    """Yields each notice of a crate, after a description of its origin."""
    paths = [it for it in sorted(crate.directory.rglob("*")) if NOTICE_NAME.match(it.name) and it.is_file()]
    if not any(path.parent == crate.directory for path in paths):
        yield f"{crate}: the MIT licence, as declared in Cargo.toml", standard_notice(crate)
    library_notice = None
    if crate.name in C_LIBRARIES:
        library, source, file = C_LIBRARIES[crate.name]
        library_notice = next(it for it in crates if it.name == source).directory / file
        yield f"{crate}: the C library {library}", read_notice(library_notice)
    elif crate.compiles_c:
        sys.exit(f"{crate} compiles C code; add its notice to C_LIBRARIES in {__file__}")
    for path in paths:
        file = str(path.relative_to(crate.directory))
        if path != library_notice and file not in UNUSED_FILES.get(crate.name, ()):
            yield f"{crate}: {file}", read_notice(path)


def main(target: str, product: str) -> None:
    crates, names = third_party_crates(target, product), linked_crates(target, product)
    linked = sorted((it for it in crates if (it.name, it.version) in names), key=str)
    # Many crates have the same text, which is printed once.
    origins: dict[str, list[str]] = {}
    for crate in linked:
        for origin, text in notices(crate, crates):
            origins.setdefault(text, []).append(origin)
    parts = [INTRODUCTION, "\n".join(f"{it} ({it.licence}) {it.address}".rstrip() for it in linked)]
    parts += ["\n".join([RULE, *heading, RULE, "", text]) for text, heading in origins.items()]
    sys.stdout.buffer.write(("\n\n".join(parts) + "\n").encode())


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[2] not in WORKSPACES:
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2])
