"""Parsing addresses, durations, numbers and words: unambiguous formats are accepted, and the others are rejected."""

from collections.abc import Callable
from datetime import timedelta

import pytest

from ostraka._util.parsing.addresses import host_and_port, several, written
from ostraka._util.parsing.durations import duration
from ostraka._util.parsing.numbers import size, whole_number
from ostraka._util.parsing.text import invisible
from ostraka._util.parsing.words import boolean, choice


@pytest.mark.parametrize(
    "text",
    [
        "db1:7401",
        " db1:7401\n",
        "http://db1:7401",
        "HTTP://db1:7401/",
        "grpc://db1:7401",
        "dns:///db1:7401",
        "db1:07401",
    ],
)
def test_an_address(text: str) -> None:
    assert host_and_port(text) == ("db1", 7401)


def test_a_port_may_have_a_default() -> None:
    assert [host_and_port(text, 7401) for text in ("db1", "http://db1/", "db1:0", "[::1]")] == [
        *[("db1", 7401)] * 2,
        ("db1", 0),
        ("::1", 7401),
    ]
    with pytest.raises(ValueError, match="'7401' is not of the form host:port"):
        host_and_port("7401", 7401)


def test_an_ipv6_address_is_in_brackets() -> None:
    assert written(*host_and_port("http://[fe80::1%eth0]:7401/")) == "[fe80::1%eth0]:7401"


def test_lists_may_have_whitespace_and_a_trailing_comma() -> None:
    assert several("a:1, b:2,\n c:3,") == several("a:1;b:2 c:3") == ["a:1", "b:2", "c:3"]
    assert several(" , ") == []


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("500ms", 0.5),
        ("5s", 5),
        ("5", 5),
        ("0.5", 0.5),
        ("5 s", 5),
        ("5 Seconds", 5),
        ("10 min", 600),
        ("10\u00a0min", 600),
        ("1h30m", 5400),
        ("1 h 30 min", 5400),
        ("1.5h", 5400),
        ("2d", 172_800),
        ("1_000", 1000),
        ("0s", 0),
    ],
)
def test_a_duration(text: str, seconds: float) -> None:
    assert duration(text) == timedelta(seconds=seconds)


@pytest.mark.parametrize(
    ("text", "number"),
    [("0", 0), ("4096", 4096), ("4_096", 4096), ("4KiB", 4096), ("4 kib", 4096), ("4Ki", 4096), ("4096 B", 4096)],
)
def test_a_size(text: str, number: int) -> None:
    assert size(text) == number


@pytest.mark.parametrize(
    ("read", "text", "message"),
    [
        (host_and_port, "db1", "'db1' is not of the form host:port"),
        (host_and_port, "::1:7401", "[::1]:7401 for IPv6"),
        (host_and_port, "db1:70000", "is not of the form host:port"),
        (host_and_port, "http://db1:7401/path", "is not of the form host:port"),
        (host_and_port, "https://db1:7401", "has the unsupported scheme https"),
        (host_and_port, '"db1:7401"', "remove them"),
        *(
            (duration, text, "such as 500ms, 30s")
            for text in ("", "m", "-5s", "-5", "10x", "1e3s", "nan", "inf", "1,5s")
        ),
        (duration, "1:30", "such as 500ms, 30s"),
        (duration, "10M", "could mean minutes or months: write 10min"),
        (duration, "9" * 400 + "d", "is too long"),
        (duration, "1e300", "is too long"),
        (size, "64MB", "'64MB' has an ambiguous unit: write 64MiB for powers of 1024, or 64000000 for powers of 1000"),
        (size, "64m", "write 64MiB for powers of 1024, or 64000000"),
        (size, "0.3KiB", "is not a whole number of bytes"),
        (size, "1,000", "is not a valid size: use a number of bytes"),
        (whole_number, "1,000", "use only digits and optional underscores, such as 1_000_000"),
        (whole_number, "1.5", "is not an integer"),
        (boolean, "maybe", "must be true or false, not 'maybe'"),
        (lambda text: choice(text, ("debug", "info")), "loud", "must be one of debug, info, not 'loud'"),
    ],
)
def test_an_invalid_or_ambiguous_value_is_rejected(read: Callable[[str], object], text: str, message: str) -> None:
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        read(text)
    assert message in str(caught.value)


def test_invisible_characters_are_reported() -> None:
    assert invisible("lock\u200b") == "U+200B"
    assert invisible("Straße\u00a0 \u200d") is None
