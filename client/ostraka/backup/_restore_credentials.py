"""Counts the credentials that a restore makes valid again. It cannot know which of them were revoked after the cut."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from ostraka.backup._source import cluster_time_ms
lazy from ostraka.aio import Client

_POLICY_PREFIX: Final = b"settings/access/"


class Credentials(NamedTuple):
    """The numbers of credentials in an access policy."""

    tokens: int = 0
    """The number of tokens that have not expired."""
    certificates: int = 0
    """The number of certificate names that identify a user."""
    passwords: int = 0
    """The number of users who can log in to etcd's API with a password."""


async def restored_credentials(client: Client, settings: Iterable[bytes]) -> Credentials:
    """Count the credentials of a cluster that has stored the backup's settings with these keys."""
    if not any(key.startswith(_POLICY_PREFIX) for key in settings):  # The cluster has kept its own users.
        return Credentials()

    users = (await client.access.policy()).users
    now_ms = await cluster_time_ms(client)
    return Credentials(
        tokens=sum(not 0 < token.expires_unix_ms <= now_ms for user in users for token in user.tokens),
        certificates=sum(len(user.certificates) for user in users),
        passwords=sum(user.HasField("password") for user in users),
    )
