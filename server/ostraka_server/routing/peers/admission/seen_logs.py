"""Connects the rollback guard (`disk/directory/rollback_guard.py`) to the peers, the log and the saved file."""

from collections.abc import Callable, Mapping
from functools import partial

from ostraka._util.clock import Clock
from ostraka_server.replica.disk.directory.rollback_guard import RELAYED, RollbackGuard
from ostraka_server.replica.disk.directory.storage import Storage
from ostraka_server.replica.disk.log import AcceptorLog
from ostraka_server.routing.peers.admission import hellos
from ostraka_server.routing.peers.admission.identities import identity_of, log_key
from ostraka_server.routing.peers.admission.standing import Standing
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.paxos.formation import PeerRejected

SEEN_LOGS_SAVED_S = 60.0
"""How often the observed sequence numbers of the other nodes' logs are saved."""


class SeenLogs:
    """Tracks how far each node's log has advanced, in order to detect one that was rolled back."""

    def __init__(
        self, node: str, standing: Standing, storage: Storage, clock: Clock, say_hello: Callable[[], object]
    ) -> None:
        """Load the saved sequence numbers. `say_hello` sends this node's Hello to its peers again."""
        self._standing = standing
        self._storage = storage
        self._clock = clock
        self._say_hello = say_hello
        self._guard = RollbackGuard(node, storage.seen_logs())
        self._log_keys: dict[str, str] = {}
        """The key under which the guard knows each peer's log, by the peer's name."""
        self._log: AcceptorLog | None = None
        """This node's log. It is opened only after the Hellos that form or join the cluster."""

    @property
    def highest(self) -> Mapping[str, int]:
        """The highest known sequence number of each log, by its key."""
        return self._guard.seen

    def track_own(self, log: AcceptorLog) -> None:
        """Start reporting the sequence numbers of this node's log, which has just been opened."""
        self._log = log

    def check_own(self) -> None:
        """Raise DirectoryRefused if this node's log is open, and a peer has seen it further ahead."""
        if self._log is not None:
            self._guard.check_own(self._log.recovered_sequence, self._log.sequence, self._storage.path)

    def receive_greeting(self, greeting: hellos.Greeting) -> None:
        """Record the sequence numbers at which a peer has seen each log."""
        own = self._standing.announcement
        founders = own.members
        own_key = log_key(own.identity, founders)
        sender_key = log_key(greeting.announcement.identity, founders)
        self._log_keys[greeting.sender.name] = sender_key

        seen = {position.node: position.sequence for position in greeting.hello.seen}
        admitted_keys = (log_key(identity_of(node), founders) for node in self._standing.roster.directory.admitted)
        self._guard.record_relayed(seen, (key for key in admitted_keys if key != own_key))
        seen_by_sender = seen.get(own_key, 0)
        relayed_to_sender = seen.get(RELAYED + own_key, 0)
        self._guard.record_own_sequence(sender_key, seen_by_sender, relayed_to_sender)

    def sequence_to_report(self, node: str) -> int:
        """Return the durable sequence number of this node's log to report to `node`, or 0 before the log is open."""
        if self._log is None:
            return 0
        key = self._log_keys.get(node, node)
        return self._guard.sequence_to_report(key, self._log.recovered_sequence, self._log.sequence)

    def record_sequence(self, peer: NodeRecord, sequence: int) -> None:
        """Record the durable sequence number of a peer's log. Raises PeerRejected if that log was rolled back."""
        try:
            self._guard.record_peer_sequence(self._log_keys[peer.name], sequence)
        except PeerRejected:
            self._say_hello()  # The Hello shows the peer that its log has been rolled back.
            raise

    async def run(self) -> None:
        """Periodically save the observed sequence numbers of the other nodes' logs, until cancelled."""
        runner = self._storage.runner("seen")  # A sync must not block the event loop.
        try:
            while True:
                await self._clock.sleep(SEEN_LOGS_SAVED_S)
                seen = dict(self._guard.seen)
                await runner.run(partial(self._storage.save_seen_logs, seen))
        finally:
            runner.close()

    def save(self) -> None:
        """Save the observed sequence numbers. This blocks the calling thread."""
        self._storage.save_seen_logs(self._guard.seen)
