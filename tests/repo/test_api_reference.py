"""The pages of the API reference name every public object once. test_site.py checks the pages that are built."""

import importlib
from collections import Counter

import pytest

import ostraka
from tests.repo import api_reference

PAGES = dict(api_reference.described_objects())


@pytest.mark.parametrize("module", ["ostraka", "ostraka.aio", "ostraka.txn", "ostraka.testing"])
def test_every_exported_name_is_described(module: str) -> None:
    names = api_reference.exported(importlib.import_module(module))
    # tests/client/test_errors_document.py checks the exceptions.
    paths = {f"{module}.{name}" for name in names if name not in ostraka.errors.__all__}
    assert set(map(api_reference.described_as, paths)) - PAGES.keys() == set()


def test_every_method_of_the_client_is_described() -> None:
    methods = {f"ostraka.Client.{name}" for name in api_reference.members(ostraka.Client)}
    assert {path for path in PAGES if path.startswith("ostraka.Client.")} == methods


def test_nothing_is_described_twice() -> None:
    counts = Counter(path for path, _ in api_reference.described_objects())
    assert [path for path, count in counts.items() if count > 1] == []
