"""Tests of parsing stored values as JSON."""

import pytest

from ostraka._util.json_values import parse_json


def test_deep_nesting_raises_the_documented_error():
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_json(b"[" * 1_000_000)
