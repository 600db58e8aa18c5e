"""Tests which variables `queue work` finds in an application that imports lazily."""

import sys

import pytest

from ostraka_cli.common.session import Failure
from ostraka_cli.queues.work import application


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that loads a handler, whose module begins with the given imports."""
    modules = {
        "lazy_shop/__init__": "",
        "lazy_shop/queues": "payments = 17j",
        "lazy_indirect": "lazy from lazy_shop.queues import payments",
        "lazy_broken": "raise KeyError",
        "site-packages/lazy_library": "lazy import lazy_broken",
    }
    for name, text in modules.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.setattr(application.atexit, "register", lambda _: None)

    def load(imports):
        (tmp_path / "lazy_tasks.py").write_text(f"{imports}\ndef handle(job): ...")
        return application.Application.load("lazy_tasks:handle", None)

    yield load
    for name in [name for name in sys.modules if name.startswith("lazy_")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    "imports",
    [
        "lazy from lazy_shop.queues import payments",
        "lazy from lazy_shop import queues",
        "lazy import lazy_shop.queues",
        "lazy import lazy_indirect",
        "lazy import lazy_absent, lazy_library, lazy_indirect",
    ],
)
def test_the_variables_of_lazily_imported_modules_are_found(load, imports):
    assert set(load(imports).instances(complex)) == {17j}


def test_a_lazily_imported_module_that_fails_is_reported(load):
    with pytest.raises(Failure, match=r"importing lazy_tasks\.lazy_broken raised"):
        load("lazy import lazy_broken")
