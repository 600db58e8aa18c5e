"""A log segment without a directory is blank and has its full size, like one on disk."""

import os

import pytest

from ostraka_server.base.file_system import anonymous_file


@pytest.mark.parametrize("is_in_memory", [True, False])
def test_an_anonymous_file_consists_of_zero_bytes(monkeypatch, is_in_memory):
    if not is_in_memory:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(anonymous_file(5000), "rb") as file:
        assert file.read() == bytes(5000)
