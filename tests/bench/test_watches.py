from __future__ import annotations

from bench.watches import summarize_latencies, summarize_rates


def test_latency_percentiles_cover_all_rounds_and_the_ratio_is_taken_within_a_round() -> None:
    rounds = [([1.0] * 50, [4.0] * 50), ([2.0] * 50, [1.0] * 50), ([3.0] * 45 + [90.0] * 5, [6.0] * 50)]
    assert summarize_latencies(rounds) == {"p50 ms": [2.0, 4.0], "p99 ms": [90.0, 6.0], "ratio": 0.5}


def test_event_rates_and_put_rates_are_summarized_separately() -> None:
    rounds = [((900.0, 9.0), (100.0, 1.0)), ((800.0, 8.0), (400.0, 2.0)), ((100.0, 7.0), (200.0, 3.0))]
    assert summarize_rates(rounds) == {"events/s": [800, 200], "puts/s": [8, 2], "ratio": 2.0}
