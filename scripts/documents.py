"""Generated blocks in the documents: Markdown between two markers, rendered from stored results or from the code."""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from markdown_it import MarkdownIt

ROOT = Path(__file__).parent.parent

_BLOCK_PARSER = MarkdownIt().enable("table").disable("inline")
_CODE_OR_SENTENCE_END = re.compile(r'(`[^`]*`)|(?<=[^.][.?]) (?=[A-Z`"])')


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
        begin = f"<!-- {self.name}: generated -->"
        end = f"<!-- {self.name}: end -->"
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


def sentence_per_line(markdown: str) -> str:
    """Break the paragraphs and list items of a text after each sentence, and nowhere else."""
    lines = markdown.split("\n")
    tokens = _BLOCK_PARSER.parse(markdown)

    # The last paragraph is replaced first, so that the line numbers of the others stay valid.
    for opening, content in reversed(list(pairwise(tokens))):
        if opening.type == "paragraph_open" and opening.map:
            first, end = opening.map
            wrapped = [line.strip() for line in content.content.split("\n")]
            marker = lines[first].rstrip().removesuffix(wrapped[0])
            sentences = _CODE_OR_SENTENCE_END.sub(lambda found: found[1] or "\n", " ".join(wrapped))
            lines[first:end] = [marker + sentences.replace("\n", "\n" + " " * len(marker))]
    return "\n".join(lines)
