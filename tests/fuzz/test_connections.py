"""Fuzzes the built-in RPC engine with a fixed seed, and tests that the fuzzer detects seeded bugs."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from ostraka_server.api.grpc.builtin.connection import Connection
from ostraka_server.api.grpc.builtin.rpc import Rpc
from ostraka_server.api.http2 import frames
from ostraka_server.api.http2.protocol import Http2, Stream
from tests.fuzz.campaign import Tally, try_one
from tests.fuzz.from_connections import decoders, run_script, samples

pytestmark = pytest.mark.fuzz


@pytest.mark.parametrize("seed", range(4))
def test_mutated_scripts_do_not_break_the_engine(seed: int) -> None:
    (decoder,), tally = decoders(), Tally()
    for number in range(150):
        try_one(decoder, decoder.case(Random(f"{seed} {number}")), tally)
        assert not tally.failures


def _ignore_window(http: Http2, stream: Stream, data: bytes) -> None:
    http._emit(frames.frame(frames.DATA, 0, stream.id, bytes(data[: frames.DEFAULT_FRAME_BYTES])))


@pytest.mark.parametrize(
    ("owner", "name", "bug", "failure"),
    [
        (frames, "unpadded", lambda payload: payload[100], "IndexError"),
        (Http2, "send_data", _ignore_window, "was exceeded|is incomplete"),
        (Http2, "grant", lambda *_: None, "is stuck"),
        (Rpc, "invocation_metadata", lambda _: [("a", "b")], "metadata that was not sent"),
        (Connection, "release", lambda *_: None, "totals|is stuck"),
        (Connection, "on_rpc_closed", lambda *_: None, "keeps a connection alive"),
    ],
)
def test_a_seeded_bug_is_detected(
    monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, bug: Any, failure: str
) -> None:
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match=failure):
        list(map(run_script, samples()))
