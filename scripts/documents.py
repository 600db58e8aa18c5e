"""Generated blocks in the documents: Markdown between two markers, rendered from stored results or from the code."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parent.parent


@dataclass(frozen=True, slots=True)
class Block:
    """The generated text between the markers for `name` in `document`."""

    name: str
    document: str
    """The path relative to the root of the repository."""
    render: Callable[[], str]

    def write(self) -> None:
        """Update the block in its document. Raises ValueError if the markers are missing."""
        path = ROOT / self.document
        path.write_text(self.put_into(path.read_text()))

    def put_into(self, text: str) -> str:
        """Return `text` with the block updated. Raises ValueError if the markers are missing."""
        begin, end = f"<!-- {self.name}: generated -->", f"<!-- {self.name}: end -->"
        before, _, rest = text.partition(begin)
        _, found, after = rest.partition(end)
        if not found:
            raise ValueError(f"{self.document} has no block {self.name}: add the markers {begin} and {end}")
        return f"{before}{begin}\n{self.render()}\n{end}{after}"


def table(head: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    """Render a Markdown table. A heading that ends in a colon marks a right-aligned column."""
    rules = "|".join("---:" if name.endswith(":") else "---" for name in head)
    lines = [[name.removesuffix(":") for name in head], *([cell.replace("|", "/") for cell in row] for row in rows)]
    first, *others = (f"| {' | '.join(line)} |" for line in lines)
    return "\n".join((first, f"|{rules}|", *others))
