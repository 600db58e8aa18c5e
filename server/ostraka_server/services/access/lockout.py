"""Finds the admins of a policy, so that no change locks the operators out of their cluster."""

from ostraka.v1.access_pb2 import ACCESS_ON, ADMIN, User
from ostraka.v1.common_pb2 import ChangeAuthor
from ostraka_server.services.access.changes import has_expired, rejected
from ostraka_server.services.access.policy import Policy
from ostraka_server.services.access.sorted_grants import includes_permission


def check_lockout(before: Policy, after: Policy, author: ChangeAuthor, now_ms: int, *, certificates: bool) -> None:
    """Raise ChangeError if a change turns access control on without its author as an admin, or leaves no admin.

    An operator who uses `access.admin_token_file` cannot be locked out. `certificates` says whether the nodes request
    client certificates.
    """
    if after.mode != ACCESS_ON or is_admin(after, author, now_ms):
        return
    if before.mode != ACCESS_ON:
        raise rejected(
            "turning access control on would lock you out: make this request with the token or the certificate of a "
            "user who has the permission admin, or with the token in access.admin_token_file"
        )
    if not has_usable_admin(after, now_ms, certificates=certificates):
        raise rejected(
            "this change would leave no admin who has a valid token or a certificate name: add another admin first, or "
            "make the change with the token in access.admin_token_file"
        )


def has_usable_admin(policy: Policy, now_ms: int, *, certificates: bool) -> bool:
    """Return whether an admin has a valid token or, if the nodes request `certificates`, a certificate name."""
    for user in policy.users.values():
        has_valid_token = any(not has_expired(token, now_ms) for token in user.tokens)
        is_usable = has_valid_token or (certificates and user.certificates)
        if is_usable and _has_admin(policy, user):
            return True
    return False


def is_admin(policy: Policy, author: ChangeAuthor, now_ms: int) -> bool:
    """Return whether credentials identify an admin in a policy. A token takes precedence over a certificate."""
    if author.is_local_admin:
        return True
    if author.token_hash:
        found = policy.with_token(author.token_hash)
        return found is not None and not has_expired(found.token, now_ms) and _has_admin(policy, found.user)
    user = policy.with_certificate(author.certificate_names)
    return user is not None and _has_admin(policy, user)


def has_admin_with_credentials(policy: Policy) -> bool:
    """Return whether some user could turn access control on. This does not depend on the expiry of tokens."""
    return any((user.tokens or user.certificates) and _has_admin(policy, user) for user in policy.users.values())


def _has_admin(policy: Policy, user: User) -> bool:
    return any(includes_permission(policy.roles[name].grants, ADMIN) for name in user.roles)
