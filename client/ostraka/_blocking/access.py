"""Manages users, roles and tokens from threads. `client.access` returns the object that has these methods."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ostraka import access
from ostraka._blocking.declarations import access as declarations
from ostraka._blocking.wrapping import Wrapper, blocking_method, documented_like

__all__ = ["Access"]


@documented_like(access.Access)
class Access(declarations.AccessMethods, Wrapper[access.Access]):
    """The users, roles, tokens and access mode of a cluster.

    All methods except `whoami` and `explain` need the permission `admin` if the mode is "on". Every change is
    idempotent, and has the result and the exceptions of `change`. Each `timeout` is a time limit in seconds, and
    defaults to the client's.

    Example:
        client.access.grant("shop", ["read", "write", "lock"], prefix="orders/")
        client.access.add_user("checkout", roles="shop")
        created = client.access.create_token("checkout", ttl=timedelta(days=90))
    """

    if not TYPE_CHECKING:
        whoami = blocking_method(access.Access.whoami)
        policy = blocking_method(access.Access.policy)
        explain = blocking_method(access.Access.explain)
        change = blocking_method(access.Access.change)
        set_mode = blocking_method(access.Access.set_mode)
        add_user = blocking_method(access.Access.add_user)
        edit_user = blocking_method(access.Access.edit_user)
        remove_user = blocking_method(access.Access.remove_user)
        grant = blocking_method(access.Access.grant)
        revoke = blocking_method(access.Access.revoke)
        remove_role = blocking_method(access.Access.remove_role)
        create_token = blocking_method(access.Access.create_token)
        revoke_token = blocking_method(access.Access.revoke_token)
