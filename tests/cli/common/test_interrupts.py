"""Interrupts from Ctrl-C, and from `timeout`, which sends its signal twice."""

import asyncio
import signal
from collections.abc import Iterator

import pytest

from ostraka.aio import Client
from ostraka_cli.common.session import Session


@pytest.fixture(autouse=True)
def _usual_handler() -> Iterator[None]:
    usual = signal.getsignal(signal.SIGINT)
    yield
    signal.signal(signal.SIGINT, usual)


def test_further_interrupts_do_not_abort_the_cleanup_of_a_command() -> None:
    ended = []

    async def work(client: Client) -> None:
        signal.raise_signal(signal.SIGINT)
        try:
            await asyncio.Event().wait()
        finally:
            signal.raise_signal(signal.SIGINT)
            ended.append(client)

    with pytest.raises(KeyboardInterrupt):
        Session().run(work)
    signal.raise_signal(signal.SIGINT)
    assert len(ended) == 1


def test_a_completed_command_restores_the_signal_handler() -> None:
    usual = signal.getsignal(signal.SIGINT)

    async def work(client: Client) -> None:
        pass

    Session().run(work)
    assert signal.getsignal(signal.SIGINT) is usual
