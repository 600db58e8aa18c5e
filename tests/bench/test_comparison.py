from __future__ import annotations

import pytest

from bench.comparison import RATE, Sample, alternate, number, ratios, spread, verdict


def test_the_order_of_the_sides_reverses_and_ratios_are_taken_within_a_round() -> None:
    rates, order = {"a": iter([2000, 2000, 4000]), "b": iter([1000, 4000, 5000])}, []

    def measure(side: str) -> Sample:
        order.append(side)
        return {RATE: next(rates[side])}

    rounds = alternate("load", {"first": "a", "second": "b"}, measure, rounds=3)
    assert "".join(order) == "abbaab"
    assert ratios(rounds, "first", "second") == [2.0, 0.5, 0.8]


@pytest.mark.parametrize(
    ("value", "text"), [(0, "0"), (0.123, "0.12"), (1.234, "1.23"), (12.34, "12.3"), (123.4, "123"), (12_345, "12,300")]
)
def test_a_measurement_has_at_most_three_significant_digits(value: float, text: str) -> None:
    assert number(value) == text


def test_a_range_is_shown_only_for_several_rounds() -> None:
    assert spread([500, 900, 100]) == "500 (100\N{EN DASH}900)"
    assert spread([500]) == "500"


def test_a_ratio_has_no_median_if_the_rounds_disagree() -> None:
    assert verdict([1.1, 1.5, 1.2]) == "1.20 (1.10\N{EN DASH}1.50)"
    assert verdict([0.5, 0.9, 0.7]) == "0.70 (0.50\N{EN DASH}0.90)"
    assert verdict([0.9, 1.5, 1.4]) == "unclear (0.90\N{EN DASH}1.50)"
