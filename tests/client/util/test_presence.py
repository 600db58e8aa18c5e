"""Only "not found" means that a file is missing."""

import errno
import os
from unittest.mock import patch

import pytest

from ostraka._util import presence

CHECKS = (presence.exists, presence.is_file, presence.is_dir, presence.is_symlink)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("file", (True, True, False, False)),
        (".", (True, False, True, False)),
        ("link", (True, True, False, True)),
        ("dangling", (False, False, False, True)),
        ("missing", (False, False, False, False)),
        ("file/below", (False, False, False, False)),
    ],
)
def test_each_kind_of_path_is_recognized(tmp_path, name, expected):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "dangling").symlink_to("missing")
    assert tuple(check(tmp_path / name) for check in CHECKS) == expected


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES, errno.ESTALE])
@pytest.mark.parametrize("check", CHECKS)
def test_other_errors_are_raised(check, number):
    with patch.object(os, "stat", side_effect=OSError(number, "failed")), pytest.raises(OSError, match="failed"):
        check("file")
