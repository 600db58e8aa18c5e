"""Builds the errors that deny a request. Each names the user, the permission and the key range."""

from ostraka.v1.access_pb2 import PRODUCE
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.services.access.rights import Need, recipe_of
from ostraka_server.services.access.text import operation_name, show


def denied(user: str, operation: str, need: Need | None, *, is_batch: bool = False) -> Reply:
    """Build the error for a user who lacks `need`. None means that no client may make the request.

    The error for a batch makes an SDK resend the members separately, so that only the denied ones fail.
    """
    if need is None:
        return Condition.PERMISSION_DENIED.reply(f"user {show(user)} may not use {operation}: no permission allows it")
    problem = f"user {show(user)} lacks the permission {show(need)}"
    if is_batch:
        return Condition.BATCH_DENIED.reply(
            f"{problem}, which a request in this batch needs: send each request separately"
        )

    recipe = recipe_of(need)
    if recipe is not None:  # The user has called the recipe, and not the command.
        to_use = "read and write" if recipe.kind == "queue" else "read, write and lock"
        permissions = "produce" if need.permission == PRODUCE else to_use
        return Condition.PERMISSION_DENIED.reply(
            f"{problem}: ask an admin to grant {permissions} on that name with `ostraka role grant`"
        )
    return Condition.PERMISSION_DENIED.reply(
        f"{problem}, which {_request_phrase(operation)} needs: ask an admin to grant it with `ostraka role grant`"
    )


def _request_phrase(operation: str) -> str:
    """Return how a message refers to an operation, such as `this watch`."""
    name = operation_name(operation)
    if name.startswith("/"):  # This is the path of an RPC.
        return name
    if "_" in name:  # This is a name from the protocol, which users do not know.
        return "this request"
    return f"this {name}"
