"""Changes of the policy and their storage in pages, compared with a naive model."""

from copy import deepcopy
from random import Random
from typing import Any

import pytest

from ostraka.v1.access_pb2 import ACCESS_ON, ADMIN, MONITOR, READ
from ostraka.v1.common_pb2 import ChangeAuthor
from ostraka_server.services.access import pages
from ostraka_server.services.access.changes import CREDENTIALS_MAX, STEPS_MAX, ChangeError
from ostraka_server.services.access.lockout import check_lockout
from ostraka_server.services.access.pages import POLICY_BYTES_MAX, StoredPolicy
from ostraka_server.services.access.policy import LOCAL_ADMIN, Policy
from ostraka_server.services.access.rights import Grant, Rights
from tests.server.services.access.random_policies import (
    NAMES,
    NOW_MS,
    commit,
    grants_of,
    hashed,
    keys_of,
    random_change,
)


class Model:
    """A policy as plain sets. `apply` returns False where a change must be rejected."""

    def __init__(self) -> None:
        self.roles: dict[str, set[tuple[int, bytes]]] = {}
        self.users: dict[str, set[str]] = {}
        self.owners: dict[str | bytes, str] = {}
        self.removed_by_request: set[str | None] = set()

    def apply(self, change: dict[str, Any]) -> bool:
        ((kind, value),) = change.items()
        return getattr(self, kind)(**value if isinstance(value, dict) else {"name": value}) is not False

    def grant(self, name: str, grants: list[Any]) -> None:
        self.roles.setdefault(name, set()).update(keys_of(*(Grant(g.permission, g.start, g.end) for g in grants)))

    def revoke(self, name: str, grants: list[Any]) -> bool:
        self.roles.get(name, set()).difference_update(keys_of(*(Grant(g.permission, g.start, g.end) for g in grants)))
        return name in self.roles or name in self.removed_by_request

    def remove_role(self, name: str) -> None:
        self.roles.pop(name, None)
        self.users = {user: roles - {name} for user, roles in self.users.items()}

    def edit_user(self, name: str, **edit: list[str]) -> bool:
        self.users[name] = self.users.get(name, set()) - {*edit["remove_roles"]} | {*edit["add_roles"]}
        self.owners = {k: v for k, v in self.owners.items() if not (v == name and k in edit["remove_certificates"])}
        is_free = all(self.owners.setdefault(each, name) == name for each in edit["add_certificates"])
        are_known = {*edit["remove_roles"]} <= self.roles.keys() | self.removed_by_request
        return is_free and are_known and {*edit["add_roles"]} <= self.roles.keys()

    def remove_user(self, name: str) -> None:
        self.users.pop(name, None)
        self.owners = {credential: owner for credential, owner in self.owners.items() if owner != name}

    def add_token(self, user: str, hash: bytes) -> bool:
        return user in self.users and self.owners.setdefault(hash, user) == user

    def remove_token(self, name: bytes) -> None:
        self.owners = {credential: owner for credential, owner in self.owners.items() if credential[:8] != name}

    def check(self, policy: Policy) -> None:
        assert {name: keys_of(*role.grants) for name, role in policy.roles.items()} == self.roles
        assert all(grants_of(*role.grants) == Rights(role.grants).grants() for role in policy.roles.values())
        assert {name: {*user.roles} for name, user in policy.users.items()} == self.users
        for name, user in policy.users.items():
            granted = keys_of(*(Grant(g.permission, g.start, g.end) for g in policy.rights(user).grants()))
            assert granted == set().union(*(self.roles[role] for role in self.users[name]))
        for name in NAMES:
            by_token, by_certificate = policy.with_token(hashed(name)), policy.with_certificate([name])
            assert (by_token and by_token[0].name) == self.owners.get(hashed(name))
            assert (by_certificate and by_certificate.name) == self.owners.get(name)
            assert policy.with_token(hashed(name)[:-1] + b"?") is None


@pytest.mark.scaled
@pytest.mark.parametrize("pages_used", ["home", "spread"])
def test_random_changes_match_the_model_on_the_leader_and_on_a_lagging_replica(
    pages_used: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if pages_used == "spread":
        monkeypatch.setattr(pages, "HOME_GRANTS_MAX", 1)
    for seed in range(10):
        random, model, stored, lagging = Random(seed), Model(), StoredPolicy(), StoredPolicy()
        for _ in range(60):
            changes, expected = [random_change(random) for _ in range(random.randint(1, 4))], deepcopy(model)
            expected.removed_by_request = {each.get("remove_role") for each in changes}
            if not all(map(expected.apply, changes)):
                with pytest.raises(ChangeError):
                    commit(stored, *changes)
                continue
            before, stored = stored, commit(stored, *changes)[0]
            model.check(before.policy)  # An earlier version never changes.
            (model := expected).check(stored.policy)
            if random.random() < 0.2:
                lagging = lagging.updated(
                    stored.head, {n: stored.encoded_pages[n] for n in lagging.outdated_pages(stored.head)}
                )
                model.check(lagging.policy)
        emptied = commit(stored, *({kind: name} for kind in ("remove_role", "remove_user") for name in NAMES))[0]
        assert emptied.size == 0


def test_a_role_with_an_empty_name_cannot_be_removed_from_a_user() -> None:
    with pytest.raises(ChangeError):
        commit(StoredPolicy(), {"edit_user": {"name": "shop", "remove_roles": [""]}})


def test_a_request_that_revokes_from_a_role_and_removes_it_can_be_repeated() -> None:
    role = {"name": "reader", "grants": grants_of(Grant(READ, b"a", b"b"))}
    stored, _ = commit(StoredPolicy(), {"grant": role})
    for _attempt in range(2):
        stored, _ = commit(stored, {"revoke": role}, {"remove_role": "reader"})
        assert not stored.policy.roles


@pytest.mark.deep
@pytest.mark.parametrize("roles", [1, 1000])
def test_a_small_change_of_a_large_policy_writes_a_few_kilobytes(roles: int) -> None:
    def grant(number: int) -> dict[str, Any]:
        prefix = b"applications/%05d" % number
        return {
            "grant": {"name": f"role-{number % roles}", "grants": grants_of(Grant(READ, prefix + b"/", prefix + b"0"))}
        }

    users = [{"edit_user": {"name": f"user-{n}", "add_roles": [f"role-{n % roles}"]}} for n in range(1000)]
    tokens = [{"add_token": {"user": f"user-{n}", "hash": hashed(n)}} for n in range(1000)]
    stored, _ = commit(StoredPolicy(), *map(grant, range(10_000)), *users, *tokens)
    assert stored.size < 0.6 * POLICY_BYTES_MAX
    for change in (grant(10_000), {"remove_user": "user-7"}, {"revoke": grant(5000)["grant"]}):
        assert commit(stored, change)[1] < 8192
    rights = stored.policy.rights(stored.policy.users["user-1"])
    later = commit(stored, {"remove_user": "user-7"})[0].policy
    assert later.rights(later.users["user-1"]) is rights


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({}, "empty"),
        ({"set_mode": 7}, "must be off, audit or on"),
        ({"edit_user": {"name": ""}}, "1 to 128 bytes"),
        ({"edit_user": {"name": "ü" * 65}}, "1 to 128 bytes"),
        ({"edit_user": {"name": LOCAL_ADMIN}}, "reserved"),
        ({"edit_user": {"name": "x\n", "must_exist": True}}, r'no user "x\\n"'),
        ({"edit_user": {"name": "x", "add_certificates": [""]}}, "certificate name must have"),
        ({"edit_user": {"name": "x", "add_certificates": list(map(str, range(101)))}}, "remove some first"),
        ({"grant": {"name": "r", "grants": [{}]}}, "permission must be"),
        ({"grant": {"name": "r", "grants": grants_of(Grant(READ, b"a", b"a"))}}, "is empty"),
        ({"grant": {"name": "r", "grants": grants_of(Grant(MONITOR, b"a"))}}, "without a key range"),
        ({"grant": {"name": "r", "grants": grants_of(Grant(READ, bytes(5000)))}}, "at most 4097 bytes"),
        ({"grant": {"name": "r", "grants": [{}] * (STEPS_MAX + 1)}}, "divide it"),
        ({"add_token": {"user": "x", "hash": b"short"}}, "SHA-256"),
        ({"add_token": {"user": "x", "hash": hashed(1), "ttl_ms": (1 << 64) - 1}}, "100 years"),
        ({"remove_token": b""}, "8 bytes"),
    ],
)
def test_an_invalid_change_is_rejected_with_its_cause(change: dict[str, Any], message: str) -> None:
    with pytest.raises(ChangeError, match=message):
        commit(StoredPolicy(), change)


def test_an_expired_token_is_evicted_to_admit_a_new_one() -> None:
    *tokens, extra = ({"add_token": {"user": "x", "hash": hashed(n), "ttl_ms": 5}} for n in range(CREDENTIALS_MAX + 1))
    stored, _ = commit(StoredPolicy(), {"edit_user": {"name": "x"}}, *tokens)
    with pytest.raises(ChangeError, match="revoke one first"):
        commit(stored, extra, now_ms=NOW_MS + 4)
    assert len(commit(stored, extra, now_ms=NOW_MS + 5)[0].policy.users["x"].tokens) == CREDENTIALS_MAX


@pytest.mark.parametrize(
    "change",
    [
        {"remove_user": "root"},
        {"remove_role": "admins"},
        {"remove_token": hashed("root")[:8]},
        {"revoke": {"name": "admins", "grants": grants_of(Grant(ADMIN))}},
        {"edit_user": {"name": "root", "remove_roles": ["admins"]}},
    ],
)
def test_the_last_usable_admin_is_not_removed_by_accident(change: dict[str, Any]) -> None:
    stored, _ = commit(
        StoredPolicy(),
        {"set_mode": ACCESS_ON},
        *({"grant": {"name": role, "grants": grants_of(Grant(ADMIN))}} for role in ("admins", "spare")),
        {"edit_user": {"name": "root", "add_roles": ["admins"]}},
        {"edit_user": {"name": "spare", "add_roles": ["spare"], "add_certificates": ["spare"]}},
        {"add_token": {"user": "root", "hash": hashed("root")}},
        {"add_token": {"user": "spare", "hash": hashed("spare"), "ttl_ms": 5}},
    )
    policies, root = (stored.policy, commit(stored, change)[0].policy), ChangeAuthor(token_hash=hashed("root"))
    with pytest.raises(ChangeError, match="no admin"):
        check_lockout(*policies, root, NOW_MS + 5, certificates=False)
    check_lockout(*policies, root, NOW_MS + 4, certificates=False)
    check_lockout(*policies, root, NOW_MS + 5, certificates=True)
    check_lockout(*policies, ChangeAuthor(is_local_admin=True), NOW_MS + 5, certificates=False)
