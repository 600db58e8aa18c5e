"""Every source file and folder that a design document, a docstring or a comment cites exists."""

import re
from functools import cache
from pathlib import PurePosixPath

import pytest

from tests.repo import sources

FILE = re.compile(r"(?<![\w./*{}<>$-])((?:\.\./)*(?!-)[\w/-]*\w\.(?:py|proto|md))\b(?![\w(])")
FOLDER = re.compile(r"`((?:[a-z_][\w-]*/)+)`")
PROSE = re.compile(r'(?:^\s*|:\s)r?""".*?"""|(?<!\S)# [^\n]*', re.DOTALL | re.MULTILINE)
"""The docstrings and comments of a module."""
NOT_FILES = {
    "Prefixes of keys": {"jobs/", "later/", "settings/"},
    "Placeholders": {"backup-N/", "level-N/", "docs/FOLDER/PAGE.md"},
    "Files of other projects, and temporary ones": {"PROTOCOL-HTTP2.md", "test_it.py"},
}


@cache
def endings():
    """Return each path by which a file or folder can be cited: its name, with any number of its parents."""
    found = set()
    for file in map(PurePosixPath, sources.tracked()):
        for path, suffix in ((file, ""), *((folder, "/") for folder in file.parents)):
            found.update("/".join(path.parts[start:]) + suffix for start in range(len(path.parts)))
    return found


def missing(text, *patterns):
    cited = {name.replace("../", "") for pattern in patterns for name in pattern.findall(text)}
    return sorted(cited.difference(*NOT_FILES.values()) - endings())


@pytest.mark.broad
def test_the_design_documents_cite_files_and_folders_that_exist():
    documents = [
        sources.ROOT / name for name in sources.tracked() if re.search(r"(DESIGN|ARCHITECTURE|WORKER)\.md$", name)
    ]
    assert len(documents) > 30
    sources.check_each(documents, lambda path: missing(path.read_text(), FILE, FOLDER))


@pytest.mark.broad
def test_docstrings_and_comments_cite_files_that_exist():
    modules = sources.python_files(*sources.SHIPPED, "bench", "scripts", "tests")
    sources.check_each(modules, lambda path: missing("\n".join(PROSE.findall(path.read_text())), FILE))


def test_a_name_from_before_a_move_is_reported():
    text = "See `paxos/replica.py`, replica/paxos.py, `rules/paxos/`, `server/paxos/` and (gone.py)."
    assert missing(text, FILE, FOLDER) == ["gone.py", "replica/paxos.py", "server/paxos/"]
