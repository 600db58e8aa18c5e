"""Tests that the outbox groups messages by node, and batches the heartbeats of many groups."""

from ostraka_server.base.values import Ballot
from ostraka_server.replica.driver import codec
from ostraka_server.replica.driver.outbox import ReplicaOutbox
from ostraka_server.rules.paxos.messages import Accept, Heartbeat, HeartbeatAck


class Sent:
    """A transport that records the node and the decoded messages of each call."""

    def __init__(self):
        self.calls = []

    def send(self, node, messages, lanes):
        self.calls.append((node, [list(codec.decode_all(data)) for data in messages]))
        return ()


def outbox(*, batches):
    sent = Sent()
    box = ReplicaOutbox(sent, lambda node, group: None)
    box.batches_heartbeats = batches
    return box, sent


def heartbeat(group, leader=1):
    return Heartbeat(Ballot(1, 10 + group, leader), nonce=group, decided_through=100 * group)


def ack(group, leader=2):
    return HeartbeatAck(Ballot(1, 10 + group, leader), nonce=group, decided_through=100 * group)


def test_messages_for_a_node_are_sent_together_and_once():
    box, sent = outbox(batches=False)
    box.put("n2", 1, 1, 2, heartbeat(1))
    box.put("n3", 1, 1, 3, heartbeat(1))
    box.put("n2", 2, 1, 2, heartbeat(2))
    assert sent.calls == [], "nothing must be sent before `send`"
    box.send()
    assert sent.calls == [
        ("n2", [[(1, 1, 2, heartbeat(1))], [(2, 1, 2, heartbeat(2))]]),
        ("n3", [[(1, 1, 3, heartbeat(1))]]),
    ]
    box.send()
    assert len(sent.calls) == 2


def test_heartbeats_of_many_groups_are_one_message_for_each_node():
    box, sent = outbox(batches=True)
    for group in (1, 2, 9):
        for to in (2, 3):
            box.put(f"n{to}", group, 1, to, heartbeat(group))
    box.send()
    assert sent.calls == [(f"n{to}", [[(group, 1, to, heartbeat(group)) for group in (1, 2, 9)]]) for to in (2, 3)]
    box.send()
    assert len(sent.calls) == 2


def test_heartbeats_and_acks_are_batched_separately():
    """A node leads some groups and follows in others."""
    box, sent = outbox(batches=True)
    box.put("n2", 1, 1, 2, heartbeat(1))
    box.put("n2", 2, 1, 2, ack(2))
    box.put("n2", 3, 1, 2, heartbeat(3))
    box.put("n2", 4, 1, 2, ack(4))
    box.send()
    ((node, messages),) = sent.calls
    assert node == "n2"
    assert messages == [[(1, 1, 2, heartbeat(1)), (3, 1, 2, heartbeat(3))], [(2, 1, 2, ack(2)), (4, 1, 2, ack(4))]]


def test_replicas_with_other_ids_share_no_message():
    """Groups may number their replicas differently: a message has one sender and one receiver."""
    box, sent = outbox(batches=True)
    box.put("n2", 1, 1, 2, heartbeat(1))
    box.put("n2", 2, 11, 12, heartbeat(2, leader=11))
    box.send()
    assert sent.calls == [("n2", [[(1, 1, 2, heartbeat(1))], [(2, 11, 12, heartbeat(2, leader=11))]])]


def test_proposals_are_sent_separately_and_before_heartbeats():
    box, sent = outbox(batches=True)
    accept = Accept(Ballot(1, 11, 1), (), 5)
    box.put("n2", 1, 1, 2, heartbeat(1))
    box.put("n2", 1, 1, 2, accept)
    box.send()
    assert sent.calls == [("n2", [[(1, 1, 2, accept)], [(1, 1, 2, heartbeat(1))]])]
