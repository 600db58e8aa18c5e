"""Generates writes with random sequence numbers for a few clients: new, repeated, premature and expired ones."""

from collections.abc import Sequence

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.session_pb2 import CloseRequest, RegisterRequest
from tests.model.draws import Draws
from tests.model.sessions import CLIENTS_MAX, WINDOW

CLIENTS = range(1, CLIENTS_MAX + 3)
"""More clients than the machine retains."""


def numbered(draws: Draws, command: Command, sent: Sequence[Command]) -> Command:
    """Give the write a client and a sequence number, or return a retry of a command in `sent`."""
    if sent and draws.one_in(4):
        return draws.rng.choice(sent[-20:])
    command.client = draws.rng.choice((draws.one_in(2) and draws.clients()) or CLIENTS)
    below = draws.answered_below(command.client)
    command.answered_below = max(0, below + draws.rng.choice((-1, 0, 0, 0, 0, 1, 2)))
    command.sequence = max(0, below + draws.rng.randrange(-1, WINDOW + 1))
    return command


def registration(draws: Draws) -> Command:
    client = 0 if draws.one_in(20) else draws.rng.choice(CLIENTS)
    command = Command(register=RegisterRequest(client=client))
    if draws.one_in(30):
        command.client = client
    return command


def closing(draws: Draws) -> Command:
    return Command(close=CloseRequest(client=draws.rng.choice(CLIENTS)))
