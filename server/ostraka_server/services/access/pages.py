"""The rows in which the system group stores a policy: one head and `PAGES` pages. This module does no I/O.

The head has the policy's version, its mode and the version of each page. A hash of the name assigns each user and each
role to a page, its *home*. The grants of a large role are spread over all pages. A small change therefore writes and
reads a few kilobytes, and the largest change is a transaction of `PAGES` + 1 puts.
One row for the whole policy would make many small changes quadratic, and one row per grant would make a large change a
long transaction.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final
from zlib import crc32

from ostraka.v1.access_pb2 import User
from ostraka_server.services.access.changes import Draft
from ostraka_server.services.access.policy import Policy, Role
from ostraka_server.services.access.rights import Grant
from ostraka_server.wire.policy_pb2 import EtcdRole, PolicyHead, PolicyPage

PREFIX: Final = b"settings/access/"
HEAD_KEY: Final = PREFIX + b"head"

PAGES: Final = 256

POLICY_BYTES_MAX: Final = 1 << 20
"""The total size of the pages."""

HOME_GRANTS_MAX: Final = 64
"""The number of a role's grants that are kept in the page of its name."""


def page_key(number: int) -> bytes:
    """Return the key of a page in the system group."""
    return b"%spage/%03d" % (PREFIX, number)


@dataclass(slots=True)
class _Page:
    """A decoded page. `data` is its stored value, which is empty in a copy that is being edited."""

    users: dict[str, User] = field(default_factory=dict)
    roles: dict[str, set[Grant]] = field(default_factory=dict)
    etcd_roles: dict[str, EtcdRole] = field(default_factory=dict)
    data: bytes = b""

    @classmethod
    def decode(cls, data: bytes) -> _Page:
        message = PolicyPage.FromString(data)
        roles = {
            role.name: {Grant(grant.permission, grant.start, grant.end) for grant in role.grants}
            for role in message.roles
        }
        # The users and roles are copied, because a submessage would keep the whole message in memory.
        users = {user.name: User.FromString(user.SerializeToString()) for user in message.users}
        etcd_roles = {role.name: EtcdRole.FromString(role.SerializeToString()) for role in message.etcd_roles}
        return cls(users, roles, etcd_roles, data)

    def copy(self) -> _Page:
        return _Page(
            dict(self.users), {name: set(grants) for name, grants in self.roles.items()}, dict(self.etcd_roles)
        )

    def encode(self) -> bytes:
        message = PolicyPage(users=[self.users[name] for name in sorted(self.users)])
        for name, grants in sorted(self.roles.items()):
            message.roles.add(name=name, grants=[grant.to_message() for grant in sorted(grants)])
        message.etcd_roles.extend(self.etcd_roles[name] for name in sorted(self.etcd_roles))
        return message.SerializeToString()


@dataclass(frozen=True, slots=True)
class StoredPolicy:
    """One immutable version of the policy, together with the rows that hold it."""

    head: PolicyHead = field(default_factory=lambda: PolicyHead(page_versions=[0] * PAGES))
    policy: Policy = field(default_factory=Policy)
    _pages: Sequence[_Page] = (_Page(),) * PAGES

    @property
    def encoded_pages(self) -> dict[int, bytes]:
        """The values of all pages, by number."""
        return {number: page.data for number, page in enumerate(self._pages)}

    @property
    def size(self) -> int:
        """The total size of the pages in bytes."""
        return sum(len(page.data) for page in self._pages)

    def outdated_pages(self, head: PolicyHead) -> list[int]:
        """Return the numbers of the pages that `updated` needs to reach a later version."""
        versions = zip(self.head.page_versions, head.page_versions, strict=True)
        return [number for number, (own, new) in enumerate(versions) if own != new]

    def next_head(self, draft: Draft, version: int, pages: Mapping[int, bytes]) -> PolicyHead:
        """Return the head of a version that writes these pages."""
        head = PolicyHead(version=version, mode=draft.mode, page_versions=self.head.page_versions)
        head.mode_from_init = self.head.mode_from_init and draft.mode == self.head.mode
        for number in pages:
            head.page_versions[number] = version
        return head

    def changed_pages(self, draft: Draft) -> dict[int, bytes]:
        """Return the new values of the pages that a draft of this policy changes."""
        copies: dict[int, _Page] = {}

        def editable_page(number: int) -> _Page:
            if number not in copies:
                copies[number] = self._pages[number].copy()
            return copies[number]

        for name, user in draft.users.items():
            if user is None:
                editable_page(_home(name)).users.pop(name, None)
            else:
                editable_page(_home(name)).users[name] = user
        for name, role in draft.etcd_roles.items():
            if role is None:
                editable_page(_home(name)).etcd_roles.pop(name, None)
            else:
                editable_page(_home(name)).etcd_roles[name] = role
        for name, grants in draft.role_grants.items():
            self._place_grants(name, draft.grant_changes[name], editable_page)
            if grants is None:
                del editable_page(_home(name)).roles[name]

        encoded = ((number, copy.encode()) for number, copy in sorted(copies.items()))
        return {number: data for number, data in encoded if data != self._pages[number].data}

    def _place_grants(self, name: str, changes: Mapping[Grant, bool], editable_page: Callable[[int], _Page]) -> None:
        """Add and remove the grants of one role. `editable_page` returns the copy of a page that may be changed."""
        home = editable_page(_home(name))
        at_home = home.roles.setdefault(name, set())
        revoked = [grant for grant, is_granted in changes.items() if not is_granted]
        granted = [grant for grant, is_granted in changes.items() if is_granted]

        # Removals come first, so that new grants can use the space that they free in the role's own page.
        for grant in revoked:
            overflow = _overflow(name, grant)
            if grant in at_home:
                at_home.remove(grant)
            elif self._is_stored_in(overflow, name, grant):
                holder = editable_page(overflow)
                holder.roles[name].remove(grant)
                if holder is not home and not holder.roles[name]:
                    del holder.roles[name]

        for grant in granted:
            overflow = _overflow(name, grant)
            if grant not in at_home and not self._is_stored_in(overflow, name, grant):
                holder = home if len(at_home) < HOME_GRANTS_MAX else editable_page(overflow)
                holder.roles.setdefault(name, set()).add(grant)

    def _is_stored_in(self, number: int, name: str, grant: Grant) -> bool:
        """Return whether a page has a role's grant. A draft changes each grant once, so the unedited page suffices."""
        return grant in self._pages[number].roles.get(name, ())

    def updated(self, head: PolicyHead, values: Mapping[int, bytes]) -> StoredPolicy:
        """Return the version with this head, given the values of the pages that differ from this version's."""
        pages = list(self._pages)
        users: dict[str, User | None] = {}
        etcd_roles: dict[str, EtcdRole | None] = {}
        for number, data in values.items():
            old = pages[number]
            new = _Page.decode(data)
            pages[number] = new
            users |= _differences(old.users, new.users)
            etcd_roles |= _differences(old.etcd_roles, new.etcd_roles)

        roles = self._changed_roles(pages, values.keys())
        return StoredPolicy(head, self.policy.successor(head.version, head.mode, users, roles, etcd_roles), pages)

    def _changed_roles(self, pages: Sequence[_Page], changed_numbers: Iterable[int]) -> dict[str, Role | None]:
        """Return the roles that differ in the `pages` of a later version. None stands for a removed role."""
        # These have only the grants in the pages in which a role has changed.
        before: dict[str, set[Grant]] = {}
        after: dict[str, set[Grant]] = {}
        for number in changed_numbers:
            old = self._pages[number].roles
            new = pages[number].roles
            for name in _differences(old, new):
                before.setdefault(name, set()).update(old.get(name, ()))
                after.setdefault(name, set()).update(new.get(name, ()))

        # A role exists exactly if the page of its name lists it, even without grants.
        roles: dict[str, Role | None] = {}
        for name, grants in after.items():
            exists = name in pages[_home(name)].roles
            roles[name] = self._updated_role(name, before[name], grants) if exists else None
        return roles

    def _updated_role(self, name: str, before: set[Grant], after: set[Grant]) -> Role:
        grants = list(self.policy.roles[name].grants) if name in self.policy.roles else []
        for grant in sorted(before - after, reverse=True):
            del grants[bisect_left(grants, grant)]
        for grant in sorted(after - before):
            insort(grants, grant)
        return Role(name, grants)


def _differences[Value](old: Mapping[str, Value], new: Mapping[str, Value]) -> dict[str, Value | None]:
    """Return the new value of each name whose value differs. None stands for a removed name."""
    return {name: new.get(name) for name in {**old, **new} if old.get(name) != new.get(name)}


def _home(name: str) -> int:
    """Return the number of the page that has a user, or a role and its first grants."""
    return crc32(name.encode()) % PAGES


def _overflow(name: str, grant: Grant) -> int:
    """Return the number of the page that has a grant if it does not fit in the page of its role."""
    return crc32(grant.start, _home(name)) % PAGES
