"""The model of client sessions. It discards state only when the rules of the API require it."""

from collections.abc import Callable

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from tests.model.outcome import INVALID, Outcome, Rejection

CLIENTS_MAX = 3
WINDOW = 8
ANSWER_BYTES_MAX = 460
"""The machine's limits are lowered to these values, so that runs reach them."""

EXPIRED = Rejection(Reason.EXPIRED)
ANSWER_LOST = Rejection(Reason.ANSWER_LOST)


class Client:
    """The session of one client."""

    def __init__(self) -> None:
        self.answered_below = 1
        self.outcomes: dict[int, Outcome] = {}


class Sessions:
    """All sessions of a shard, least recently used first."""

    def __init__(self) -> None:
        self.clients: dict[int, Client] = {}

    def register(self, number: int) -> bool:
        """Register a client, and return whether it was new."""
        if number in self.clients:
            return False
        self.clients[number] = Client()
        if len(self.clients) > CLIENTS_MAX:
            del self.clients[next(iter(self.clients))]
        return True

    def close(self, number: int) -> None:
        self.clients.pop(number, None)

    def once(self, command: Command, execute: Callable[[], Outcome]) -> list[Outcome]:
        """Execute a write with a sequence number at most once, and return its permitted outcomes."""
        client = self.clients.pop(command.client, None)
        if client is None:
            return [EXPIRED]
        self.clients[command.client] = client
        client.answered_below = max(client.answered_below, command.answered_below)
        if command.sequence < client.answered_below:
            return [EXPIRED]
        if command.sequence in client.outcomes:
            outcome = client.outcomes[command.sequence]
            if isinstance(outcome, Reply) and len(outcome.txns.responses) not in (0, len(command.txns.txns)):
                return [INVALID, ANSWER_LOST]  # The sequence number of a batch was reused for another request.
            return retry_outcomes(outcome)
        if command.sequence >= client.answered_below + WINDOW:
            return [INVALID]
        client.outcomes[command.sequence] = execute()
        return [client.outcomes[command.sequence]]


def retry_outcomes(outcome: Outcome) -> list[Outcome]:
    """Return the permitted outcomes of a retry. Rows and transaction results may have been too large to retain."""
    carried = ("prev_kv", "responses")
    carries = not isinstance(outcome, Rejection) and any(path in str(outcome) for path in carried)
    return [outcome, ANSWER_LOST] if carries else [outcome]
