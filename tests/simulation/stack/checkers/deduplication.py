"""A naive model of deduplication: of several decided copies of a write, only the first takes effect."""

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.rules.machine import sessions


class Once:
    """Decides which commands take effect. It must see every command, in the decided order."""

    def __init__(self) -> None:
        self._answered_below: dict[int, int] = {}  # by registered client, the least recently active first
        self._done: set[tuple[int, int]] = set()

    def takes_effect(self, command: Command, *, foreign: bool = False) -> bool:
        """Return whether the command changes keys.

        Sessions are evicted only by their number, as in simulations. `foreign` means that the command names keys of
        another shard, which may still execute it.
        """
        match command.WhichOneof("request"):
            case "register":
                self._answered_below.setdefault(command.register.client, 1)
                if len(self._answered_below) > sessions.SESSIONS_MAX:
                    del self._answered_below[next(iter(self._answered_below))]
                return False
            case "close":
                self._answered_below.pop(command.close.client, None)
                return False
        is_first = command.client == 0 or self._is_first(command)
        if is_first and foreign:
            self._done.discard((command.client, command.sequence))
        return is_first and not foreign

    def _is_first(self, command: Command) -> bool:
        client, sequence = command.client, command.sequence
        if client not in self._answered_below:
            return False
        below = self._answered_below[client] = max(self._answered_below.pop(client), command.answered_below)
        if sequence < below or (client, sequence) in self._done:
            return False
        self._done.add((client, sequence))
        return True
