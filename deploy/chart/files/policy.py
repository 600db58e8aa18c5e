"""Makes the users, roles and access mode of a cluster match the chart's values."""

from typing import Any

from ostraka import Client
from ostraka.v1 import access_pb2 as pb

ROLE_PREFIX = "chart-"
"""Each user of the chart has a role of its own with this prefix. Other users and roles are left alone."""


def apply_access(client: Client, mode: str, users: list[dict[str, Any]]) -> None:
    """Apply the value `access`. The grants change atomically, so a permission that stays is never missing."""
    _apply_users(client, [_user("admin", "admin"), _user("backup", "backup"), *users])

    # The cluster accepts the mode "on" only from an existing admin.
    client.access.set_mode(mode)


def _user(name: str, permission: str) -> dict[str, Any]:
    return {"name": name, "grants": [{"permissions": [permission]}]}


def _apply_users(client: Client, users: list[dict[str, Any]]) -> None:
    policy = client.access.policy()
    wanted = {user["name"]: _role(user) for user in users}
    roles = {role.name: role for role in policy.roles if role.name.startswith(ROLE_PREFIX)}
    existing = [user.name for user in policy.users if ROLE_PREFIX + user.name in user.roles]

    changes = []
    for name in existing:
        if name not in wanted:
            changes += [pb.PolicyChange(remove_user=name), pb.PolicyChange(remove_role=ROLE_PREFIX + name)]
    for name, role in wanted.items():
        if role.name in roles and roles[role.name].grants:
            changes.append(pb.PolicyChange(revoke=roles[role.name]))
        # Only a new user gets its certificate's name, because an operator removes that name if the key has leaked.
        certificates = [] if name in existing else [name]
        edit = pb.PolicyChange.EditUser(name=name, add_roles=[role.name], add_certificates=certificates)
        changes += [pb.PolicyChange(grant=role), pb.PolicyChange(edit_user=edit)]
    client.access.change(*changes)


def _role(user: dict[str, Any]) -> pb.Role:
    role = pb.Role(name=ROLE_PREFIX + user["name"])
    for grant in user["grants"]:
        start = grant.get("prefix", "").encode()
        end = start[:-1] + bytes([start[-1] + 1]) if start else b""  # UTF-8 never contains the byte 255.
        for permission in grant["permissions"]:
            role.grants.add(permission=permission.upper(), start=start, end=end)
    return role
