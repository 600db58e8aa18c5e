"""The long-running programs of `make soak` and `make report`, and the command line that selects them."""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from scripts.documents import ROOT


@dataclass(frozen=True, slots=True)
class Part:
    """A fault campaign or a benchmark."""

    name: str
    command: str
    """The arguments of `python -m`."""
    description: str
    is_default: bool = True
    """Whether the part runs if no part is named."""


def parser(parts: Sequence[Part], module: str, description: str) -> argparse.ArgumentParser:
    """Return the command line of `module`, which names some of its parts."""
    result = argparse.ArgumentParser(
        prog=f"python -m {module}",
        description=description,
        epilog="parts:\n" + "\n".join(f"  {part.name}\n      {part.description}" for part in parts),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    result.add_argument("parts", nargs="*", metavar="PART", help="a part to run")
    return result


def select(parts: Sequence[Part], command_line: argparse.ArgumentParser) -> list[Part]:
    """Return the parts that are named on the command line, or the default parts if none is named."""
    known = [part.name for part in parts]
    names = command_line.parse_args().parts or [part.name for part in parts if part.is_default]
    if unknown := [name for name in names if name not in known]:
        command_line.error(f"no such part: {', '.join(unknown)}. Choose from: {', '.join(known)}")
    return [part for part in parts if part.name in names]


def run(part: Part) -> str | None:
    """Run a part and pass its output through. Return the last line of the output, or None if the part failed."""
    print(f"== {part.name}: {part.description}", flush=True)
    line = ""
    command = [sys.executable, "-m", *part.command.split()]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            print(line, end="", flush=True)
    return None if process.returncode else line
