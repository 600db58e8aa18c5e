"""Read points for many groups by one question: who is asked, what counts as an answer, and what follows from it."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from ostraka_server.shard.reads.quorum_reads import PATIENCE_S, SHUNNED_S, AskHighest, Highest, QuorumReads
from ostraka_server.values import Ballot
from tests.client.virtual_time import virtual_time

OWN = 1
BALLOT = Ballot(1, 1, 2)


def group(number, leader, *, highest=5, applied=5, quorum=2, replica=OWN):
    """As far as quorum reads look at one."""
    return SimpleNamespace(
        id=number,
        lost=False,
        leads=leader == OWN,
        machine=SimpleNamespace(applied_slot=applied),
        replica=SimpleNamespace(id=replica, epoch=1, ballot=BALLOT, leader=leader, highest_slot=highest, quorum=quorum),
    )


class Node:
    def __init__(self, clock, *groups):
        self.groups = {each.id: each for each in groups}
        self.sent, self.told = [], []
        self.reads = QuorumReads(self.groups, lambda _, to, message: self.sent.append((to, message)), 100, clock)

    def ask(self):
        return list(self.reads.ask([*self.groups, 99], lambda current: self.told.append(list(current))))

    def answer(self, sender, slots, nonce=100):
        self.reads.hear(self.groups[1], sender, Highest(BALLOT, nonce, slots))


@virtual_time
async def test_one_leader_is_asked_about_all_groups_at_rest(clock):
    node = Node(clock, group(1, OWN), group(2, 2), group(3, 3), group(4, None), group(5, 2, highest=6))
    assert node.ask() == [1, 2, 3, 4]
    assert node.sent == [(2, AskHighest(BALLOT, 100, (1, 2, 3, 4)))]
    node.answer(2, {1: 5, 2: 4, 3: 5, 4: 5, 5: 5})
    await clock.sleep(2 * PATIENCE_S)
    assert node.told == [[1, 2, 3, 4]]


CHANGES = {
    "the other has accepted more": lambda group, slots: slots.update({2: 6}),
    "the other has no such replica": lambda group, slots: slots.pop(2),
    "the store was lost meanwhile": lambda group, slots: setattr(group, "lost", True),
    "a snapshot has put the state back": lambda group, slots: (
        slots.update({2: 3}),
        setattr(group.machine, "applied_slot", 4),
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_group_that_may_lack_something_is_left_out(change):
    @virtual_time
    async def check(clock):
        node, slots = Node(clock, group(1, 2), group(2, 3)), {1: 5, 2: 5}
        node.ask()
        CHANGES[change](node.groups[2], slots)
        node.answer(2, slots)
        assert node.told == [[1]]

    check()


@virtual_time
async def test_among_five_two_others_have_to_answer_this_very_question(clock):
    node = Node(clock, *(group(number, leader, quorum=3) for number, leader in enumerate((2, 2, 3, 4), 1)))
    slots = dict.fromkeys(node.ask(), 5)
    assert [to for to, _ in node.sent] == [2, 3]
    node.answer(2, {**slots, 4: 6})
    node.answer(2, slots)
    node.answer(4, slots)
    node.answer(3, slots, nonce=99)
    assert not node.told
    node.answer(3, slots)
    assert node.told == [[1, 2, 3]]


@pytest.mark.parametrize(("leaders", "quorum"), [((OWN, OWN), 2), ((None, None), 2), ((2, 2), 3), ((OWN, OWN), 1)])
def test_nobody_is_asked_where_the_leaders_make_no_quorum(leaders, quorum):
    @virtual_time
    async def check(clock):
        node = Node(clock, *(group(number, leader, quorum=quorum) for number, leader in enumerate(leaders, 1)))
        assert node.ask() == []
        await clock.sleep(2 * PATIENCE_S)
        assert not node.sent and not node.told

    check()


@virtual_time
async def test_who_is_silent_is_not_waited_for_and_not_asked_for_a_while(clock):
    node = Node(clock, group(1, 2), group(2, 3))
    node.ask()
    await clock.sleep(1.1 * PATIENCE_S)
    node.answer(2, {1: 5, 2: 5})
    assert node.told == [[]]
    node.ask()
    node.answer(3, {1: 5, 2: 5}, nonce=101)
    await clock.sleep(SHUNNED_S)
    node.ask()
    assert [to for to, _ in node.sent] == [2, 3, 2]


@virtual_time
async def test_a_node_answers_for_the_replicas_that_were_meant(clock):
    node = Node(clock, group(1, OWN, highest=7), group(2, 3, highest=9), group(3, 3, replica=8))
    question = AskHighest(BALLOT, 42, (1, 2, 3, 4))
    node.reads.hear(node.groups[1], 2, question)
    node.reads.hear(node.groups[1], 2, replace(question, ballot=Ballot(2, 1, 2)))
    assert [(to, each.nonce, each.slots) for to, each in node.sent] == [(2, 42, {1: 7, 2: 9}), (2, 42, {})]
