"""Tests of how a campaign counts pre-votes and promises."""

import pytest

from ostraka_server.base.values import Ballot
from ostraka_server.rules.paxos.campaign import Campaign, CampaignPhase
from ostraka_server.rules.paxos.messages import Promise

BALLOT = Ballot(1, 5, 1)


def promise(decided_through: int = 0, ballot: Ballot = BALLOT) -> Promise:
    return Promise(ballot, (), decided_through)


def test_campaign_starts_with_a_pre_vote() -> None:
    assert Campaign(BALLOT, quorum=2).phase is CampaignPhase.PRE_VOTING


def test_duplicate_grants_count_once() -> None:
    campaign = Campaign(BALLOT, quorum=2)
    assert not campaign.count_grant(2)
    assert not campaign.count_grant(2)
    assert campaign.count_grant(3)


def test_duplicate_promises_count_once() -> None:
    campaign = Campaign(BALLOT, quorum=2)
    assert not campaign.count_promise(2, promise())
    assert not campaign.count_promise(2, promise())
    assert campaign.count_promise(3, promise())


def test_grant_does_not_count_as_a_promise() -> None:
    campaign = Campaign(BALLOT, quorum=2)
    campaign.count_grant(2)
    campaign.count_grant(3)
    assert not campaign.count_promise(2, promise())


def test_a_promise_of_another_ballot_does_not_count() -> None:
    with pytest.raises(AssertionError):
        Campaign(BALLOT, quorum=2).count_promise(2, promise(ballot=Ballot(1, 4, 1)))


def test_longest_decided_prefix_is_fetched_from_the_replica_that_has_it() -> None:
    campaign = Campaign(BALLOT, quorum=3)
    for replica, decided_through in [(1, 3), (2, 7), (3, 5)]:
        campaign.count_promise(replica, promise(decided_through))
    assert campaign.most_advanced() == (2, 7)
