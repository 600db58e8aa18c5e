"""Manages users, roles and tokens from threads. `client.access` returns the object that has these methods."""

from ostraka._blocking.generated.access import AccessMethods
from ostraka._util.public import public

__all__ = ["Access"]


@public("ostraka")
class Access(AccessMethods):
    """The users, roles, tokens and access mode of a cluster.

    All methods except `whoami` and `explain` need the permission `admin` if the mode is "on". Every change is
    idempotent, and has the result and the exceptions of `change`. Each `timeout` is a time limit in seconds, and
    defaults to the client's.

    Example:
        client.access.grant("shop", ["read", "write", "lock"], prefix="orders/")
        client.access.add_user("checkout", roles="shop")
        created = client.access.create_token("checkout", ttl=timedelta(days=90))
    """
