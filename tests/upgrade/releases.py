"""Releases that came before: their wheels, and the data directories that they wrote, in `level-N` by feature level."""

from __future__ import annotations

import io
import json
import lzma
import sqlite3
import sys
import tarfile
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.e2e.commands import output
from tests.e2e.harness import GROUP

HERE = Path(__file__).parent
CONTENTS = "contents.json"
RELEASED = (4, 9)
"""The feature levels that were released."""


def levels() -> list[int]:
    """The feature levels of which there are directories."""
    return sorted(int(folder.name.removeprefix("level-")) for folder in HERE.glob("level-*"))


def folder(level: int) -> Path:
    """Where the wheel and the packed directories of a level are."""
    return HERE / f"level-{level}"


def archives(level: int) -> list[Path]:
    """The packed directories of a level."""
    return sorted(folder(level).glob("*.tar.xz"))


def wheel(level: int) -> Path:
    """The release that wrote them."""
    (file,) = folder(level).glob("*.whl")
    return file


def level_of(data: Path) -> int:
    """The feature level of a data directory that no node uses."""
    with closing(sqlite3.connect(f"{(data / f'group-{GROUP}.db').as_uri()}?mode=ro", uri=True)) as store:
        ((text,),) = store.execute("SELECT value FROM meta WHERE name = 'format'")
    return int(text)


def install(wheel: Path, directory: Path) -> tuple[str, ...]:
    """Unpack a release beside today's code. Returns what begins a command that is to run it.

    What it depends on comes from this environment.
    """
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-index", "--no-deps")
    output(*pip, "--target", str(directory), str(wheel))
    return ("env", f"PYTHONPATH={directory}")


def pack(archive: Path, directories: Mapping[str, Path], contents: object) -> None:
    """Keep the data directories, by node, and what is to be found in them. The same files give the same archive."""
    with lzma.open(archive, "wb", preset=9) as packed, tarfile.open(fileobj=packed, mode="w") as tar:
        _add(tar, CONTENTS, json.dumps(contents, indent=1).encode())
        for node, directory in directories.items():
            for file in sorted(each for each in directory.rglob("*") if each.is_file()):
                _add(tar, f"{node}/{file.relative_to(directory)}", file.read_bytes())


def _add(tar: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    tar.addfile(entry, io.BytesIO(content))


def unpack(archive: Path, directory: Path) -> Any:
    """Write the data directories into a directory, each under its node's name. Returns what is to be found in them."""
    with tarfile.open(archive) as tar:
        for entry in tar:
            file, content = directory / entry.name, tar.extractfile(entry)
            assert content is not None
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content.read())
    return json.loads((directory / CONTENTS).read_text())
