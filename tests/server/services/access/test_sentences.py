"""Changes of the access policy are described in sentences that have their values and no secrets."""

from typing import Any

import pytest

from ostraka.v1.access_pb2 import ACCESS_ON, READ, PolicyChange
from ostraka_server.services.access.sentences import of_etcd_change, of_policy_changes
from ostraka_server.wire.policy_pb2 import ChangeAccountsRequest

SHOP = {"name": "shop", "grants": [{"permission": READ, "start": b"shop/", "end": b"shop0"}]}


@pytest.mark.parametrize(
    ("change", "clause"),
    [
        ({"set_mode": ACCESS_ON}, 'set the mode of access control to "on"'),
        (
            {"edit_user": {"name": "noisy", "operations_per_s": 1000, "watches": 0}},
            'set the rate limit of the user "noisy" to 1,000 operations per second and remove the limit on watches of '
            'the user "noisy"',
        ),
        (
            {"edit_user": {"name": "ada", "must_be_new": True, "add_roles": ["a", "b"]}},
            'create the user "ada" and give the roles "a" and "b" to the user "ada"',
        ),
        ({"remove_user": "a\nb"}, r'remove the user "a\nb"'),
        ({"grant": SHOP}, 'grant read on the prefix "shop/" to the role "shop"'),
        ({"revoke": SHOP}, 'revoke read on the prefix "shop/" from the role "shop"'),
        ({}, "make an unknown change"),
    ],
)
def test_a_change_is_a_sentence(change: dict[str, Any], clause: str) -> None:
    assert of_policy_changes([PolicyChange(**change)]) == f"Request to {clause}."


def test_a_token_is_named_without_its_hash() -> None:
    digest = bytes(range(32))
    sentence = of_policy_changes([PolicyChange(add_token={"user": "ada", "hash": digest})])
    assert digest[:4].hex() in sentence and digest[:16].hex() not in sentence
    assert sentence.endswith('with no expiry for the user "ada".')


def test_further_changes_are_counted() -> None:
    assert of_policy_changes([PolicyChange(remove_role="r")] * 13).endswith('"r" and make 3 more changes.')


def test_every_action_of_etcd_is_described_without_the_password() -> None:
    actions = ChangeAccountsRequest.Action.values()[1:]
    changes = [ChangeAccountsRequest(action=each, user="u", role="r", password={"hash": b"secret"}) for each in actions]
    sentences = set(map(of_etcd_change, changes))
    assert len(sentences) == len(actions) and not any("secret" in each or "unknown" in each for each in sentences)
    assert 'Request through etcd\'s API to give the role "r" to the user "u".' in sentences
