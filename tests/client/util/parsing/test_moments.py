"""Parsing points in time: unambiguous formats are accepted, and ambiguous or future times are rejected."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone

import pytest

from ostraka._util.parsing.moments import moment
from tests.client.util.parsing.zones import Zone

NOW = datetime(2024, 12, 18, 4, 10, 56, tzinfo=UTC)


@pytest.fixture
def berlin() -> Iterator[None]:
    """Set the local time zone to that of Berlin."""
    with Zone("Europe/Berlin"):
        yield


@pytest.fixture
def utc() -> Iterator[None]:
    with Zone("UTC"):
        yield


@pytest.mark.parametrize(
    ("text", "minutes"),
    [("10m", 10), ("10 min ago", 10), ("-10m", 10), ("now-10m", 10), ("1h30m", 90), ("now", 0), ("1.5 hours ago", 90)],
)
def test_a_relative_time(text: str, minutes: int) -> None:
    assert moment(text, NOW) == NOW - timedelta(minutes=minutes)


@pytest.mark.parametrize(
    "text",
    [
        "2024-03-01T12:30",
        "2024-03-01 12:30",
        "2024-03-01 12.30",
        "2024-03-01_12:30:00",
        "2024-03-01-12:30:00",
        "2024-3-1 12:30",
        "2024/03/01 12:30",
        "2024.03.01 12.30.00",
        "20240301T1230",
        "202403011230",
        "20240301123000",
        "2024-W09-5T12:30",
        "2024W095T1230",
        "2024-03-01 12:30 pm",
        "1 Mar 2024 12:30",
        "1 March 2024, 12:30",
        "March 1, 2024 12:30",
        "Fri Mar  1 12:30:00 CET 2024",
        "Fri Mar  1 12:30:00 PM CET 2024",
        "2024-03-01T11:30Z",
        "2024-03-01T11:30:00.000z",
        "2024-03-01 11:30 UTC",
        "2024-03-01T16:30+05:00",
        "2024-03-01 16:30 +0500",
        "Fri, 01 Mar 2024 16:30:00 +0500",
        "2024-03-01 06:30 America/New_York",
        "1709292600",
        "@1709292600",
        "1709292600.0",
        "1709292600000",
        "1709292600000000",
        "1709292600000000000",
    ],
)
def test_one_time_in_many_formats(berlin: None, text: str) -> None:
    assert moment(text, NOW) == datetime(2024, 3, 1, 11, 30, tzinfo=UTC)


def test_omitted_parts_default_to_zero_or_today(utc: None) -> None:
    assert moment("2024-03-01", NOW) == datetime(2024, 3, 1, tzinfo=UTC)
    assert moment("2024-03-01T12", NOW) == datetime(2024, 3, 1, 12, tzinfo=UTC)
    assert moment("03:30", NOW) == datetime(2024, 12, 18, 3, 30, tzinfo=UTC)
    assert moment("2024-03-01T12:30:15,25", NOW) == datetime(2024, 3, 1, 12, 30, 15, 250_000, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "01/02/2024",
            (
                "could start with the day or the month: use a duration such as 10m (ago), or a timestamp such as "
                "2026-03-01T12:30"
            ),
        ),
        ("1.2.2024 12:30", "could start with the day or the month"),
        ("01-02-24", "could start with the day or the month"),
        ("2024", "could be a year"),
        ("10", "has no unit"),
        ("17092926000", "has no unit"),
        ("5M", "could mean minutes or months"),
        ("2024-03-01 12.5", "is not a valid time"),
        ("2024-03-01-05:00", "is not a valid time"),
        ("2024-03", "is not a valid time"),
        ("2024-W09", "is not a valid time"),
        ("2024-W09-5+01:00", "is not a valid time"),
        ("2024-13-01", "month must be in 1..12"),
        ("2024-03-01 13:30 pm", "from 1 to 12, not 13"),
        ("2024-03-01 12:30 CST", "the time zone abbreviation CST is ambiguous"),
        ("2024-03-01 12:30 Europe/Atlantis", "unknown time zone Europe/Atlantis"),
        ("yesterday", "is not a valid time"),
        ("", "is not a valid time"),
        ("999999d", "before the year 1"),
        ('"10m"', "remove them"),
    ],
)
def test_an_invalid_or_ambiguous_time_is_rejected(utc: None, text: str, message: str) -> None:
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        moment(text, NOW)
    assert message in str(caught.value)


@pytest.mark.parametrize("text", ["2024-12-18T05:00", "05:00", "2025-01-01", "1734499000", "2024-12-18T04:11Z"])
def test_a_future_time_is_rejected(utc: None, text: str) -> None:
    with pytest.raises(ValueError, match=r"is in the future: it means .* add its offset"):
        moment(text, NOW)


def test_a_time_in_a_daylight_saving_transition_needs_an_offset(berlin: None) -> None:
    for text in ("2024-10-27 02:30", "2024-03-31 02:30"):
        with pytest.raises(ValueError, match="add a UTC offset"):
            moment(text, NOW)
    assert moment("2024-10-27 02:30 CET", NOW) == datetime(2024, 10, 27, 1, 30, tzinfo=UTC)
    assert moment("2024-10-27 02:30+02:00", NOW).tzinfo == timezone(timedelta(hours=2))


@pytest.mark.parametrize(("text", "hour"), [("12 am", 0), ("1 AM", 1), ("11 am", 11), ("12 pm", 12), ("1pm", 13)])
def test_hours_before_and_after_noon(text: str, hour: int, utc: None) -> None:
    assert moment(f"2024-03-01 {text}", NOW).hour == hour
