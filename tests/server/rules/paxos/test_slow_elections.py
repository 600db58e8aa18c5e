"""A step of an election or a transfer that is slow but succeeds is allowed to finish. A lost one is repeated soon."""

from random import Random

import pytest

from ostraka_server.base.values import Ballot
from ostraka_server.rules.paxos.election_timer import BALLOT_TIMEOUTS_MAX
from ostraka_server.rules.paxos.messages import Heartbeat, Prepare, PrePromise, Promise, TakeOver
from tests.server.rules.paxos.group import Group
from tests.server.rules.paxos.replicas import DEFAULTS, replica

TIMEOUT_S = DEFAULTS.election_timeout_s


def led_group(size=3):
    group = Group(size, DEFAULTS)
    group.elapse(1.0, delivering=True)
    assert group.members[1].up.serving
    return group


def release(group, member):
    member.held = False
    member.sync(group.now)
    group.deliver_all()


def leaders(group):
    return [number for number, member in group.members.items() if member.replica and member.up.serving]


@pytest.mark.parametrize(("size", "dead", "slow"), [(3, [1], [2]), (3, [1], [3]), (3, [1], [2, 3]), (5, [1, 2], [5])])
@pytest.mark.parametrize("sync_s", [2.0, 30.0])
def test_one_ballot_outlasts_the_syncs_of_its_promises(size, dead, slow, sync_s):
    group = led_group(size)
    for number in dead:
        group.members[number].crash()
    for number in slow:
        group.members[number].held = True

    for number in slow:
        group.elapse(sync_s, delivering=True)
        release(group, group.members[number])
    assert len(leaders(group)) == 1
    assert sum(member.up.elections for member in group.members.values() if member.replica) == 1


def test_a_slow_candidate_does_not_delay_a_fast_quorum():
    group = led_group(5)
    group.members[1].crash()
    group.members[2].held = True
    group.elapse(2 * TIMEOUT_S, delivering=True)
    assert leaders(group) == [3]


def begin_ballot(candidate):
    """Let a candidate time out and win its pre-vote. Return its ballot, and how long it waits for the promises."""
    now = candidate.deadline
    candidate.tick(now)
    request = candidate.ready().before_sync[0].message
    candidate.step(2, PrePromise(request.ballot, True, candidate.ballot, 0), now)
    candidate.synced(candidate.ready().promise)
    return candidate.ballot, round((candidate.deadline - now) / TIMEOUT_S)


def test_only_promises_that_arrive_too_late_give_the_next_ballots_more_time():
    candidate = replica()
    assert [begin_ballot(candidate)[1] for _ in range(5)] == [1] * 5

    waits = []
    for _ in range(5):
        replaced = candidate.ballot
        waits.append(begin_ballot(candidate)[1])
        for sender in (2, 3):
            candidate.step(sender, Promise(replaced, (), 0, ()), candidate.deadline - TIMEOUT_S)
    assert waits == [1, 2, 4, BALLOT_TIMEOUTS_MAX, BALLOT_TIMEOUTS_MAX]

    # Another candidate gets as much time, but a pre-vote without a response is repeated as soon as ever.
    now = candidate.deadline
    other = Ballot(1, candidate.ballot.round + 1, 2)
    candidate.step(2, Prepare(other, 1), now)
    candidate.synced(candidate.ready().promise)
    assert candidate.deadline == pytest.approx(now + BALLOT_TIMEOUTS_MAX * TIMEOUT_S)
    now = candidate.deadline
    candidate.tick(now)
    assert candidate.deadline == pytest.approx(now + TIMEOUT_S)

    # A leader ends all that, and a promise that it has made useless proves nothing.
    candidate.step(2, Heartbeat(other, 1, 0), now)
    candidate.step(3, Promise(replaced, (), 0, ()), now)
    candidate.synced(candidate.ready().promise)
    assert begin_ballot(candidate)[1] == 1


def test_a_transfer_outlasts_the_syncs_of_the_pending_proposals():
    group = led_group()
    leader = group.members[1]
    for number in (2, 3):
        group.members[number].held = True
    leader.up.propose(b"a", group.now)
    leader.up.transfer(2, group.now)
    leader.iterate(group.now)
    group.elapse(3 * TIMEOUT_S, delivering=True)

    for number in (2, 3):
        release(group, group.members[number])
    group.elapse(2 * DEFAULTS.heartbeat_s, delivering=True)
    assert leaders(group) == [2]


def test_proposals_resume_while_the_target_of_a_transfer_syncs_its_promise():
    group = led_group()
    leader = group.members[1]
    group.members[2].held = True
    leader.up.transfer(2, group.now)
    leader.iterate(group.now)
    group.elapse(TIMEOUT_S + 2 * DEFAULTS.heartbeat_s, delivering=True)

    slot = leader.up.propose(b"a", group.now)
    leader.iterate(group.now)
    group.elapse(3 * TIMEOUT_S, delivering=True)
    assert (leaders(group), leader.up.decided_through) == ([1], slot)

    release(group, group.members[2])
    group.elapse(2 * DEFAULTS.heartbeat_s, delivering=True)
    assert (leaders(group), group.members[2].up.decided_through) == ([2], slot + 1)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(20))
def test_a_yielding_leader_soon_asks_every_remaining_candidate_however_the_others_change(seed):
    random = Random(seed)
    group = led_group(5)
    leader = group.members[1].up
    followers = list(leader.others)
    waited = dict.fromkeys(followers, 0)

    candidates = set()
    for _ in range(200):
        candidates ^= {each for each in followers if random.random() < 0.2}
        best = [each for each in sorted(candidates) if random.random() < 0.5]
        has_yielded = leader.leadership.yield_leadership(candidates, best)
        asked = [send.to for send in leader.ready().before_sync if isinstance(send.message, TakeOver)]
        assert has_yielded == bool(candidates) == bool(asked) and candidates.issuperset(asked)

        # In the worst case, the others precede a candidate once in its round and once in the next.
        waited = {each: waited[each] + 1 if each in candidates and each not in asked else 0 for each in followers}
        assert max(waited.values()) <= 2 * (len(followers) - 1)
