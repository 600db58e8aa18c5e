"""A simulated network that loses, delays, duplicates, reorders, holds back and replays messages.

It does not depend on the types of messages or replicas. A link is one direction between two addresses. Messages on a
link stay in order unless the `Conditions` reorder them.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random

from tests.simulation.faults import Fault
from tests.simulation.recorder import Link
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace

USUAL_DELAY_S = (0.001, 0.004)
FLICKER_LOSS = 0.6
REMEMBERED = 400
"""The number of recent messages that `replay` chooses from."""


@dataclass(frozen=True, slots=True)
class Conditions:
    """The behavior of all links. Fields that end in `_s` are in seconds, and the others are probabilities."""

    delay_s: tuple[float, float] = USUAL_DELAY_S
    loss: float = 0.0
    duplicate: float = 0.0
    straggle: float = 0.0
    """The probability that a message is delayed by up to `straggle_s` and can be overtaken."""
    straggle_s: float = 1.0

    def only(self, faults: frozenset[Fault]) -> Conditions:
        """Return these conditions restricted to the given fault classes."""
        return Conditions(
            delay_s=self.delay_s if Fault.DELAY in faults else USUAL_DELAY_S,
            loss=self.loss if Fault.LOSS in faults else 0.0,
            duplicate=self.duplicate if Fault.DUPLICATE in faults else 0.0,
            straggle=self.straggle if Fault.REORDER in faults else 0.0,
            straggle_s=self.straggle_s,
        )


def draw_conditions(random: Random) -> Conditions:
    """Draw conditions from mild to severe for all classes. A plan then keeps those of its own classes."""
    return Conditions(
        delay_s=(USUAL_DELAY_S[0], USUAL_DELAY_S[1] + random.uniform(0.015, 0.15)),
        loss=random.uniform(0.03, 0.3),
        duplicate=random.uniform(0.03, 0.3),
        straggle=random.uniform(0.03, 0.3),
        straggle_s=random.choice((0.1, 1.0, 5.0)),
    )


class Links:
    """Tracks the links that are blocked, clogged or flickering. Each `block` needs a matching `unblock`."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self._blocked: Counter[Link] = Counter()
        self._clogged_until: dict[Link, float] = {}
        self._flickers_until: dict[Link, float] = {}

    def blocked(self, link: Link) -> bool:
        """Return whether the link drops all messages."""
        return self._blocked.get(link, 0) > 0

    def clogged_until(self, link: Link) -> float:
        """Return the time before which no message arrives on the link."""
        return self._clogged_until.get(link, 0.0)

    def block(self, links: Iterable[Link]) -> None:
        """Drop all messages on these links until `unblock`."""
        links = tuple(links)
        self._blocked.update(links)
        self._trace.blocked(links, True)

    def unblock(self, links: Iterable[Link]) -> None:
        """End one `block` of these links."""
        links = tuple(links)
        self._blocked.subtract(links)
        self._trace.blocked(links, False)

    def flicker(self, links: Iterable[Link], until: float) -> None:
        """Drop most messages on these links until `until`, so that a message can arrive without its predecessors."""
        for link in links:
            self._flickers_until[link] = until

    def clog(self, links: Iterable[Link], until: float) -> None:
        """Hold back all messages on these links, and deliver them at `until`."""
        for link in links:
            self._clogged_until[link] = until

    def calm(self) -> None:
        """Restore all links."""
        self.unblock(self._blocked.elements())
        self._blocked.clear()
        self._clogged_until.clear()
        self._flickers_until.clear()


class Network[Message](Links):
    """Carries messages between addresses. `conditions` may be replaced at any time.

    Messages on a blocked link are lost.
    """

    def __init__(
        self,
        timeline: Timeline,
        random: Random,
        trace: Trace,
        conditions: Conditions,
        deliver: Callable[[int, int, Message], None],
    ) -> None:
        super().__init__(trace)
        self.conditions = conditions
        self.late_until = 0.0
        """The time by which all reordered, duplicated and replayed messages have arrived."""
        self._timeline = timeline
        self._random = random
        self._deliver = deliver
        self._last_arrival: dict[Link, float] = {}
        self._sent: deque[tuple[Link, Message]] = deque(maxlen=REMEMBERED)

    def send(self, source: int, target: int, message: Message) -> None:
        """Send a message. `deliver(source, target, message)` is called later: once, several times or never."""
        link = (source, target)
        if self.blocked(link):
            self._trace.count("message blocked")
            self._trace.message(source, target, None, message)
            return
        conditions = self.conditions
        if conditions.loss and self._happens(conditions.loss):
            self._trace.count(Fault.LOSS)
            self._trace.message(source, target, None, message)
            return
        if self._flickers_until and self._flickers(link) and self._happens(FLICKER_LOSS):
            self._trace.count(Fault.FLICKER)
            self._trace.message(source, target, None, message)
            return
        self._sent.append((link, message))
        self._post(link, message)
        if conditions.duplicate and self._happens(conditions.duplicate):
            self._trace.count(Fault.DUPLICATE)
            self._post_late(link, message)

    def replay(self, count: int) -> None:
        """Deliver up to `count` old messages again."""
        for link, message in self._random.sample(self._sent, min(count, len(self._sent))):
            self._trace.count(Fault.REPLAY)
            self._post_late(link, message)

    def calm(self) -> None:
        """End all faults. Messages in flight keep their arrival times, but do not delay new messages."""
        super().calm()
        self.conditions = Conditions()
        self._last_arrival.clear()

    def _flickers(self, link: Link) -> bool:
        return self._timeline.now < self._flickers_until.get(link, 0.0)

    def _happens(self, probability: float) -> bool:
        return probability > 0 and self._random.random() < probability

    def _post(self, link: Link, message: Message) -> None:
        conditions = self.conditions
        if conditions.straggle and self._happens(conditions.straggle):
            self._trace.count(Fault.REORDER)
            self._post_late(link, message)
            return
        delay_s = self._random.uniform(*conditions.delay_s)
        if delay_s > USUAL_DELAY_S[1]:
            self._trace.count(Fault.DELAY)
        arrival = max(
            self._timeline.now + delay_s,
            self._clogged_until.get(link, 0.0),
            self._last_arrival.get(link, 0.0),
        )
        self._last_arrival[link] = arrival
        self._deliver_at(arrival, link, message)

    def _post_late(self, link: Link, message: Message) -> None:
        arrival = self._timeline.now + self._random.uniform(self.conditions.delay_s[0], self.conditions.straggle_s)
        self.late_until = max(arrival, self.late_until)
        self._deliver_at(arrival, link, message)

    def _deliver_at(self, arrival: float, link: Link, message: Message) -> None:
        source, target = link
        self._trace.message(source, target, arrival, message)
        self._timeline.at(arrival, partial(self._deliver, source, target, message))
