"""No module imports a test module. Code that tests share belongs in a helper module next to them."""

import re

import pytest

from tests.repo import sources

POSSIBLE_IMPORT = re.compile(r"import .*\b(test|check)_|from \S*\.(test|check)_|^ +(test|check)_\w+( as \w+)?,$", re.M)
"""Selects the files that need to be parsed."""


def _imported_test_modules(path):
    if not POSSIBLE_IMPORT.search(path.read_text()):
        return
    for module in sources.imports(sources.parsed(path)):
        file = sources.ROOT / f"{module.replace('.', '/')}.py"
        if file.name.startswith(("test_", "check_")) and file.exists():
            yield f"imports {module}: move the shared code to a helper module"


@pytest.mark.broad
def test_no_module_imports_a_test_module():
    sources.check_each(sources.python_files("tests", "bench", "scripts"), _imported_test_modules)


@pytest.mark.parametrize(
    "statement",
    [
        "import tests.repo.test_sizes",
        "from tests.repo import sources, test_sizes",
        "from tests.repo import (\n    test_sizes,\n)",
        "from tests.repo.test_sizes import FUNCTION_LINES_MAX",
    ],
)
def test_every_form_of_import_is_detected(statement, tmp_path):
    (tmp_path / "module.py").write_text(statement)
    assert len(list(_imported_test_modules(tmp_path / "module.py"))) == 1
