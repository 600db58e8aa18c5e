"""What a turn says, by node; heartbeats of many groups as one message."""

from __future__ import annotations

from ostraka_server.driver import codec
from ostraka_server.driver.outbox import Outbox
from ostraka_server.paxos.messages import Accept, Heartbeat, HeartbeatAck
from ostraka_server.values import Ballot


class Sent:
    """A transport that keeps, for each call, the node and its messages: what is in each, decoded."""

    def __init__(self):
        self.calls = []

    def send(self, node, messages):
        self.calls.append((node, [list(codec.decode_all(data)) for data in messages]))


def outbox(*, gathers):
    sent = Sent()
    box = Outbox(sent)
    box.batches_heartbeats = gathers
    return box, sent


def beat(group, leader=1):
    return Heartbeat(Ballot(1, 10 + group, leader), nonce=group, decided_through=100 * group)


def ack(group, leader=2):
    return HeartbeatAck(Ballot(1, 10 + group, leader), nonce=group, decided_through=100 * group)


def test_what_is_for_a_node_leaves_together_and_once():
    box, sent = outbox(gathers=False)
    box.put("n2", 1, 1, 2, beat(1))
    box.put("n3", 1, 1, 3, beat(1))
    box.put("n2", 2, 1, 2, beat(2))
    assert sent.calls == [], "not before `send`"
    box.send()
    assert sent.calls == [("n2", [[(1, 1, 2, beat(1))], [(2, 1, 2, beat(2))]]), ("n3", [[(1, 1, 3, beat(1))]])]
    box.send()
    assert len(sent.calls) == 2


def test_heartbeats_of_many_groups_are_one_message_for_each_node():
    box, sent = outbox(gathers=True)
    for group in (1, 2, 9):
        for to in (2, 3):
            box.put(f"n{to}", group, 1, to, beat(group))
    box.send()
    assert sent.calls == [(f"n{to}", [[(group, 1, to, beat(group)) for group in (1, 2, 9)]]) for to in (2, 3)]
    box.send()
    assert len(sent.calls) == 2


def test_heartbeats_and_answers_to_others_are_a_message_each():
    """A node leads some groups and follows in others."""
    box, sent = outbox(gathers=True)
    box.put("n2", 1, 1, 2, beat(1))
    box.put("n2", 2, 1, 2, ack(2))
    box.put("n2", 3, 1, 2, beat(3))
    box.put("n2", 4, 1, 2, ack(4))
    box.send()
    ((node, messages),) = sent.calls
    assert node == "n2"
    assert messages == [[(1, 1, 2, beat(1)), (3, 1, 2, beat(3))], [(2, 1, 2, ack(2)), (4, 1, 2, ack(4))]]


def test_replicas_with_other_ids_share_no_message():
    """Groups may number their replicas differently: a message has one sender and one receiver."""
    box, sent = outbox(gathers=True)
    box.put("n2", 1, 1, 2, beat(1))
    box.put("n2", 2, 11, 12, beat(2, leader=11))
    box.send()
    assert sent.calls == [("n2", [[(1, 1, 2, beat(1))], [(2, 11, 12, beat(2, leader=11))]])]


def test_proposals_leave_by_themselves_and_ahead_of_heartbeats():
    box, sent = outbox(gathers=True)
    accept = Accept(Ballot(1, 11, 1), (), 5)
    box.put("n2", 1, 1, 2, beat(1))
    box.put("n2", 1, 1, 2, accept)
    box.send()
    assert sent.calls == [("n2", [[(1, 1, 2, accept)], [(1, 1, 2, beat(1))]])]
