"""MkDocs hooks that turn pages which are written for the repository into a self-contained site."""

import os
import re
from pathlib import Path

from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
PUBLISHED = (
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "bench/results/README.md",
    "deploy",
    "examples",
    "proto",
)
"""The files and directories outside docs/ that get pages. A link to any other file becomes plain text."""
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n"
GUIDE_BOOST = 10
SECTION_BOOSTS = {"Reference": 1, "Contribute": 0.1}
GENERATED_BOOST = 0.1
"""The factors for the search score of a page. A guide ranks first, even if a reference has the word in a heading."""
_GENERATED = re.compile(r"api-.*|errors\.md|commands\.md|configuration\.md|metrics\.md|CHANGELOG\.md")
"""The pages that consist mostly of docstrings or help texts, and the changelog, which mentions every feature."""
_FENCE = re.compile(r"(^ *```.*?^ *```$)", flags=re.DOTALL | re.MULTILINE)
_LINK = re.compile(r"\[([^\[\]]+)\]\(([^):#\s]+)(#[^)\s]*)?\)")
_ITEM = re.compile(r" *(?:[-*]|\d+\.) +")


def _published():
    """Yield the published files and directories."""
    for name in PUBLISHED:
        for path in (ROOT / name, *sorted((ROOT / name).rglob("*"))):
            if not any(part.startswith((".", "__")) for part in path.relative_to(ROOT).parts):
                yield path


def _page_of(path):
    """Return the path of the page that shows a file or a directory, relative to the site."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    name = path.relative_to(ROOT).as_posix()
    if path.is_dir():
        return f"{name}/README.md"
    return name if path.suffix == ".md" else f"{name}.md"


def _content(path):
    """Return the Markdown that shows a document, a source file or a directory."""
    if path.suffix == ".md":
        return path.read_text()
    if path.is_dir():
        body = "".join(f"- [{each.name}]({each.name})\n" for each in _published() if each.parent == path)
    else:
        body = f"````{path.suffix[1:] or 'text'}\n{path.read_text()}````\n"
    return f"{UNSEARCHED}# {path.relative_to(ROOT)}\n\n{body}"


def on_files(files, config):
    """Add the pages for the published files."""
    for path in _published():
        if not (path / "README.md").exists():
            file = File.generated(config, _page_of(path), content=_content(path))
            file.link_base = path if path.is_dir() else path.parent
            files.append(file)
    return files


def on_page_markdown(markdown, page, config, files):
    """Point the links at the site's pages, adapt GitHub's dialect of Markdown, and rank the page for the search."""
    if page.meta.get("search"):  # A source file or a listing.
        return markdown if "````" in markdown else _relinked(markdown, page, files)
    page.meta["search"] = {"boost": _boost(page)}
    parts = _FENCE.split(_reindented(markdown))
    parts[::2] = (_relinked(re.sub(r"<!--.*?-->", "", prose), page, files) for prose in parts[::2])
    return "".join(parts)


def on_page_content(html, page, config, files):
    """Shorten the dotted names of the API in the table of contents, which would cut off their ends."""
    entries = list(page.toc)
    while entries:
        entry = entries.pop()
        entries.extend(entry.children)
        if entry.title.startswith("ostraka."):
            entry.title = entry.title.rpartition(".")[2]
    return html


def _boost(page):
    if _GENERATED.fullmatch(Path(page.file.src_uri).name):
        return GENERATED_BOOST
    # The last ancestor is the tab of the navigation. The designs of the examples and of the chart have none.
    return SECTION_BOOSTS.get(page.ancestors[-1].title, GUIDE_BOOST) if page.ancestors else GENERATED_BOOST


def _relinked(prose, page, files):
    base = getattr(page.file, "link_base", (DOCS / page.file.src_uri).parent)

    def replace(link):
        text, target, anchor = link.groups("")
        path = Path(os.path.normpath(base / target))
        if not path.exists():
            raise PluginError(f"{page.file.src_uri}: the link to {target} is broken")
        if files.get_file_from_path(_page_of(path)) is None:
            return text
        return f"[{text}]({os.path.relpath(_page_of(path), Path(page.file.src_uri).parent)}{anchor})"

    return _LINK.sub(replace, prose)


def _reindented(markdown):
    """Indent the contents of list items by four spaces per level, which Python-Markdown requires."""
    lines, columns, in_code = [], [], False  # `columns` has the column at which each open item's text starts.
    for line in markdown.splitlines():
        indent = len(line) - len(line.lstrip())
        while columns and line.strip() and not in_code and indent < columns[-1]:
            columns.pop()
        item = None if in_code else _ITEM.match(line)
        if item and not columns and lines and lines[-1].strip():
            lines.append("")  # It also requires a blank line before a list.
        lines.append("    " * len(columns) + line[columns[-1] :] if columns else line)
        if item:
            columns.append(item.end())
        in_code ^= line.lstrip().startswith("```")
    return "\n".join(lines)
