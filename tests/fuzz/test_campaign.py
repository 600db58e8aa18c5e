"""Tests that decoders raise only their documented errors, and that the fuzzer reports any other exception."""

import shlex
from random import Random

import pytest

from ostraka_server.replica.driver import codec
from tests.fuzz.__main__ import main
from tests.fuzz.campaign import Tally, all_decoders, fuzz_decoders, fuzz_replicas, try_one
from tests.fuzz.decoder import Decoder
from tests.fuzz.lives import HOSTILE_MESSAGES, Kind
from tests.tiers import scaled

MESSAGES = 10_000
"""The size of the campaigns in these tests. `make soak` sends 100 times as many messages."""

SIGNIFICANT_CASES_MIN = 60
"""With fewer cases than this, a decoder's rejection rate does not show whether the cases reach deep into it."""


@pytest.mark.deep
@pytest.mark.scaled
@pytest.mark.fuzz
def test_a_short_campaign_breaks_no_decoder() -> None:
    tally = fuzz_decoders(1, range(scaled(1000)))
    _expect_none(tally)
    assert tally.cases.total() == scaled(1000)


@pytest.mark.deep
@pytest.mark.fuzz
def test_every_decoder_succeeds_or_raises_a_documented_error() -> None:
    tally = fuzz_decoders(2, range(MESSAGES))
    _expect_none(tally)
    with all_decoders() as decoders:
        assert {decoder.name for decoder in decoders} == tally.cases.keys()
        for decoder in decoders:
            cases, rejected = tally.cases[decoder.name], tally.rejected[decoder.name]
            if decoder.errors and cases >= SIGNIFICANT_CASES_MIN:
                assert 0 < rejected < cases, f"{decoder.name}: {rejected} of {cases} were rejected"


@pytest.mark.deep
@pytest.mark.fuzz
def test_replicas_keep_their_promises_under_hostile_messages() -> None:
    tally = fuzz_replicas(1, range(MESSAGES // HOSTILE_MESSAGES))
    _expect_none(tally)
    assert tally.cases.keys() == {f"step: {kind.value}" for kind in Kind}


def _expect_none(tally: Tally) -> None:
    if tally.failures:
        pytest.fail("\n".join(tally.failures.values()), pytrace=False)


@pytest.mark.deep
@pytest.mark.ci
def test_no_unmodified_sample_causes_a_failure() -> None:
    with all_decoders() as decoders:
        for decoder in decoders:
            for sample in decoder.samples:
                tally = Tally()
                try_one(decoder, sample, tally)
                assert not tally.failures, decoder.name


@pytest.mark.deep
def test_the_same_seed_makes_the_same_cases() -> None:
    made = []
    for _ in range(2):
        with all_decoders() as decoders:
            made.append([decoder.case(Random(decoder.name)) for decoder in decoders])
    assert made[0] == made[1]
    assert fuzz_decoders(3, range(200)) == fuzz_decoders(3, range(200))


def _breaks_on_7(data: bytes) -> None:
    if 7 in data and len(data) > 2:
        raise KeyError("seven")
    if data:
        raise codec.MalformedMessage


def test_failure_is_minimized_and_reported_once() -> None:
    tally = Tally()
    decoder = Decoder("planted", (), _breaks_on_7, [b""], (codec.MalformedMessage,))
    for data in (b"", b"anything", bytes(range(100)), bytes(100) + b"\x07"):
        try_one(decoder, data, tally)
    assert (tally.cases, tally.rejected) == ({"planted": 4}, {"planted": 1})
    (failure,) = tally.failures.values()
    assert failure.startswith("planted: KeyError('seven')\n")
    again = shlex.split(failure)[-3:]
    assert again[:2] == ["again", "planted"] and len(again[2]) == 6 and "07" in again[2]


@pytest.mark.deep
def test_case_can_be_repeated_from_the_command_line() -> None:
    with pytest.raises(codec.MalformedMessage):
        main(["again", "replica message", "ff"])
    assert main(["again", "command", "ff"]) == 0
    assert main(["life", "1", "0", "3", "17"]) == 0
