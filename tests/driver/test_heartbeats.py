"""Many groups at rest: they are heard by one message a node, and take no turn for it."""

from __future__ import annotations

from functools import partial

from ostraka_server.driver import codec
from ostraka_server.paxos import messages as m
from ostraka_server.values import Ballot
from tests.client.virtual_time import turns, virtual_time
from tests.shard.asking import Asked, put
from tests.shard.script import new_group, peer
from tests.shard.turner import Turner

GROUPS = (1, 2, 3)


class AtRest:
    """Replica 1 of three groups, which follows 2 in all of them or leads them."""

    def __init__(self, clock):
        self.clock = clock
        self.turner = Turner(clock, *(new_group(number=number, now=clock.now) for number in GROUPS))
        self.driver = self.turner.driver
        self.sent = []
        self.turner.transport.send = self._send
        self.turned = []
        for group in self.turner.groups:
            self._watch(group)
            group._host.on_wake = partial(self.driver.wake, group)

    def _send(self, node, messages):
        self.sent.append((node, [list(codec.decode_all(data)) for data in messages]))

    def _watch(self, group):
        turn = group.step

        def noted(now):
            self.turned.append(group.id)
            return turn(now)

        group.step = noted

    def hear(self, sender, *messages):
        """One message each."""
        self.driver.receive(peer(sender), messages)

    def clear(self):
        self.sent.clear()
        self.turned.clear()

    async def led_by_2(self):
        self.hear(2, *(codec.encode(number, 2, 1, beat(number, 1)) for number in GROUPS))
        await turns()
        self.clear()

    async def lead(self):
        """2 grants all that is asked for, and accepts."""
        while not all(group.replica.serving for group in self.turner.groups):
            asked = [each for node, messages in self.sent if node == "n2" for part in messages for each in part]
            self.sent.clear()
            for number, _, _, message in asked:
                for answer in answers(message):
                    self.hear(2, codec.encode(number, 2, 1, answer))
            await self.clock.sleep(0.05)
        await self.clock.sleep(0.3)
        self.answer()
        await turns()
        self.clear()

    def answer(self):
        """2 hears all heartbeats that were sent, and says so in one message for each of theirs."""
        for node, messages in self.sent:
            for part in messages:
                acks = [
                    (number, m.HeartbeatAck(message.ballot, message.nonce, message.decided_through))
                    for number, _, _, message in part
                    if node == "n2" and isinstance(message, m.Heartbeat)
                ]
                if acks:
                    self.hear(2, codec.encode_beats(2, 1, acks))


def answers(message):
    if isinstance(message, m.PrePrepare):
        yield m.PrePromise(message.ballot, True, Ballot(0, 0, 0), 0)
    elif isinstance(message, m.Prepare):
        yield m.Promise(message.ballot, (), 0)
    elif isinstance(message, m.Accept):
        yield m.Accepted(message.ballot, tuple(entry.slot for entry in message.entries))


def beat(number, nonce, decided_through=0):
    return m.Heartbeat(Ballot(1, 10 + number, 2), nonce, decided_through)


@virtual_time
async def test_followers_at_rest_answer_together_and_take_no_turn(clock):
    rest = AtRest(clock)
    await rest.led_by_2()
    rest.hear(2, codec.encode_beats(2, 1, [(number, beat(number, 7)) for number in GROUPS]))
    expected = [(number, 1, 2, m.HeartbeatAck(beat(number, 7).ballot, 7, 0)) for number in GROUPS]
    assert rest.sent == [("n2", [expected])], "at once"
    await turns()
    assert rest.turned == []
    await rest.turner.stop()


@virtual_time
async def test_followers_that_hear_pulses_ask_for_no_vote(clock):
    rest = AtRest(clock)
    await rest.led_by_2()
    for nonce in range(2, 30):
        await clock.sleep(0.25)
        rest.hear(2, codec.encode_beats(2, 1, [(number, beat(number, nonce)) for number in GROUPS]))
    assert {type(each[3]) for _, messages in rest.sent for part in messages for each in part} == {m.HeartbeatAck}
    await clock.sleep(2.0)
    assert m.PrePrepare in {type(each[3]) for _, messages in rest.sent for part in messages for each in part}
    await rest.turner.stop()


@virtual_time
async def test_only_the_group_with_news_takes_a_turn(clock):
    rest = AtRest(clock)
    await rest.led_by_2()
    news = [(1, beat(1, 7)), (2, beat(2, 7, decided_through=4)), (3, beat(3, 7))]
    rest.hear(2, codec.encode_beats(2, 1, news))
    await turns()
    assert set(rest.turned) == {2}
    heard = [each for _, messages in rest.sent for part in messages for each in part]
    assert sorted(number for number, _, _, message in heard if isinstance(message, m.HeartbeatAck)) == [1, 2, 3]
    await rest.turner.stop()


@virtual_time
async def test_beats_of_groups_that_are_not_here_are_refused_and_the_others_heard(clock):
    rest = AtRest(clock)
    await rest.led_by_2()
    rest.hear(2, codec.encode_beats(2, 1, [(9, beat(9, 7)), (1, beat(1, 7))]))
    assert rest.driver.rejected_messages == 1
    assert [each[0] for _, messages in rest.sent for part in messages for each in part] == [1]
    rest.hear(3, codec.encode_beats(2, 1, [(1, beat(1, 8))]))
    assert rest.driver.rejected_messages == 2, "they came from another node than they say"
    await rest.turner.stop()


@virtual_time
async def test_leaders_at_rest_are_heard_together_and_keep_leading(clock):
    rest = AtRest(clock)
    await rest.lead()
    for _ in range(10):
        await clock.sleep(0.25)
        rest.answer()
        rest.sent, sent = [], rest.sent
        assert {node for node, _ in sent} == {"n2", "n3"}
        assert all({each[0] for each in part} == set(GROUPS) for _, messages in sent for part in messages)
    assert all(group.replica.serving for group in rest.turner.groups)
    await rest.turner.stop()


@virtual_time
async def test_a_leader_with_a_write_takes_turns_and_the_others_do_not(clock):
    rest = AtRest(clock)
    await rest.lead()
    rest.turner.groups[1].submit(Asked(put(), deadline=1e9))
    rest.driver.wake(2)
    await turns()
    assert set(rest.turned) == {2}
    assert {each[0] for _, messages in rest.sent for part in messages for each in part} == {2}
    await rest.turner.stop()
