"""Keeps a user from reserving a key that it may only read, because a reservation delays the key's writers."""

from ostraka.v1.access_pb2 import WRITE
from ostraka.v1.reservation_pb2 import ReservedKey
from ostraka_server.replica.calls.call import Call
from ostraka_server.rules.commands.bounds import key_bounds
from ostraka_server.services.access.rights import Need, Rights


def restrict(call: Call, rights: Rights) -> None:
    """Change a `reserve` call in place, so that it reads the keys that its user may not write without reserving them.

    The request is not denied, because the SDK cannot know the user's permissions when it retries a transaction.
    """
    for reserved in call.parsed.reserve.keys:
        if reserved.use != ReservedKey.READ:
            continue
        if not rights.allows(Need(WRITE, *key_bounds(reserved.key, reserved.range_end))):
            reserved.use = ReservedKey.UNRESERVED
    call.command = call.parsed.SerializeToString()
