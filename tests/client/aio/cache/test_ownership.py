"""Only root distrusts links, and it gives away only the file that it has opened. No test here needs root."""

import os
from unittest.mock import Mock

import pytest

from ostraka._aio.cache import ownership


def test_another_user_than_root_follows_any_link(tmp_path, monkeypatch):
    monkeypatch.setattr(ownership, "ROOT", os.geteuid() + 1)
    (tmp_path / "link").symlink_to("target")
    assert ownership.without_links(tmp_path / "link") == tmp_path.resolve() / "target"


@pytest.mark.parametrize("is_replaced", [False, True])
def test_root_keeps_a_file_whose_name_has_been_replaced(tmp_path, monkeypatch, is_replaced):
    path = tmp_path / "settings.cache"
    path.touch()
    mode, inode, device, links, owner, *rest = path.stat()
    named = os.stat_result((mode, inode + is_replaced, device, links, owner + 1, *rest))

    with path.open() as opened, monkeypatch.context() as patches:
        patches.setattr(ownership, "ROOT", os.geteuid())
        patches.setattr(os, "lstat", Mock(return_value=named))
        patches.setattr(os, "fchown", change_owner := Mock())
        ownership.give_to_directory_owner(path, opened.fileno())
    assert change_owner.called != is_replaced
