"""Turns the access policy in a backup into the cluster's, and rejects a restore that would lock anyone out.

This module does no I/O. Its functions raise ChangeError, and take long for a large policy.
"""

from collections.abc import Mapping
from typing import Final

from google.protobuf.message import DecodeError

from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON, AccessMode
from ostraka.v1.common_pb2 import ChangeAuthor
from ostraka_server.services.access.changes import ChangeError, Draft, has_expired, rejected
from ostraka_server.services.access.lockout import is_admin
from ostraka_server.services.access.pages import HEAD_KEY, PREFIX, StoredPolicy, page_key
from ostraka_server.services.access.policy import Policy
from ostraka_server.wire.policy_pb2 import PolicyHead, PolicyPage

_MALFORMED: Final = "the access policy in the backup is incomplete or malformed: use another backup"


def policy_rows(settings: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return those settings of a backup that hold its policy."""
    return {key: value for key, value in settings.items() if key.startswith(PREFIX)}


def replace_policy(rows: Mapping[bytes, bytes], draft: Draft) -> AccessMode.ValueType:
    """Replace the users and roles with those of a backup, if it has a policy, and return the backup's mode.

    The draft gets the stricter of the two modes.
    """
    if not rows:
        return ACCESS_OFF
    try:
        head = PolicyHead.FromString(rows[HEAD_KEY])
        numbers = [number for number, version in enumerate(head.page_versions) if version]
        pages = [PolicyPage.FromString(rows[page_key(number)]) for number in numbers]
    except KeyError, DecodeError:
        raise ChangeError(_MALFORMED) from None
    has_other_rows = len(rows) != len(pages) + 1  # The head is the only row that is not a page.
    if not head.version or has_other_rows:
        raise ChangeError(_MALFORMED)

    draft.replace(
        [user for page in pages for user in page.users],
        [role for page in pages for role in page.roles],
        [role for page in pages for role in page.etcd_roles],
    )
    draft.set_mode(max(head.mode, draft.mode))
    return head.mode


def policy_of(rows: Mapping[bytes, bytes], now_ms: int) -> Policy:
    """Return the policy that a cluster without one gets from a backup."""
    empty = StoredPolicy()
    draft = Draft(empty.policy, now_ms)
    replace_policy(rows, draft)
    pages = empty.changed_pages(draft)
    return empty.updated(empty.next_head(draft, 1, pages), pages).policy


def check_applications(head: PolicyHead, backup_mode: AccessMode.ValueType) -> None:
    """Reject a backup whose applications have needed no permissions, if only `init` has chosen to enforce them."""
    if head.mode_from_init and head.mode == ACCESS_ON and backup_mode != ACCESS_ON:
        raise rejected(
            "`ostraka init` has turned access control on, but the backup's cluster did not enforce it, so its "
            "applications could be locked out: either run `ostraka access off` and restore again, or pass "
            "--keep-access-on (keep_access_on=True) and give the applications their access afterwards"
        )


def check_restorer(author: ChangeAuthor, before: Policy, after: Policy, now_ms: int) -> None:
    """Reject a restore whose author could not continue it under the new policy."""
    if after.mode == ACCESS_ON:
        may_continue = is_admin(after, author, now_ms)
    else:
        found = after.with_token(author.token_hash)
        has_valid_token = found is not None and not has_expired(found.token, now_ms)
        may_continue = author.is_local_admin or has_valid_token or not author.needs_token
    if may_continue:
        return

    # A token from the backup helps only if the cluster lets its holder begin without knowing it.
    if before.mode == ACCESS_ON:
        alternative = ", or a client certificate that is an admin both in the backup and in this cluster"
    elif author.needs_token:
        alternative = ""
    else:
        alternative = ", or the client certificate or the token of an admin in the backup"
    cause = " (they do not accept your token, which overrides a certificate)" if author.token_hash else ""
    raise rejected(
        f"the backup's users and roles take effect before its data is restored, and would lock you out{cause}: use the "
        f"emergency token in the nodes' access.admin_token_file{alternative}"
    )
