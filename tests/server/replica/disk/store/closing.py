"""A fixture for the tests that use stores in files. It applies to each module that imports it."""

import pytest

from ostraka_server.replica.disk.store import Store


@pytest.fixture(autouse=True)
def closed_stores(monkeypatch):
    """Close the stores that a test has opened. Many tests abandon one on purpose, as a crash does."""
    stores = []
    open_store = Store.open

    def open_and_keep(*arguments, **options):
        stores.append(open_store(*arguments, **options))
        return stores[-1]

    monkeypatch.setattr(Store, "open", open_and_keep)
    yield
    for store in stores:
        store.close()
