"""The shortcuts agree with the needs that the permission table derives from the spans of a request."""

from collections import Counter
from itertools import product
from random import Random

import pytest

from ostraka.v1.access_pb2 import ADMIN, LOCK, READ, WRITE, AccessGrant
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.rules.commands.table import request_in
from ostraka_server.services.access.permissions import needs_of
from ostraka_server.services.access.rights import Rights
from ostraka_server.services.access.shortcuts import shortcuts

KEYS = [bytes(key) for length in (1, 2) for key in product(b"\0ab\xff", repeat=length)]


def random_rights(random: Random) -> Rights:
    grants = [AccessGrant(permission=ADMIN)] if random.random() < 0.05 else []
    for _ in range(random.randrange(8)):
        start, end = sorted(random.sample([b"", *KEYS], 2))
        end = random.choice((end, end, start + b"\0", b""))
        grants.append(AccessGrant(permission=random.choice((READ, WRITE, LOCK)), start=start, end=end))
    return Rights(grants)


@pytest.mark.deep
def test_a_shortcut_allows_exactly_what_the_spans_allow_unless_a_put_also_reads() -> None:
    random, outcomes = Random(0), Counter[tuple[str, bool]]()
    for _ in range(300):
        rights = random_rights(random)
        quick = shortcuts(rights)
        for _ in range(10):
            keys = random.choices(KEYS, k=random.randint(1, 5))
            for command in (
                Command(get={"key": keys[0]}),
                Command(put={"key": keys[0], "prev_kv": random.random() < 0.3}),
                Command(gets={"keys": keys}),
                Command(puts={"keys": keys}),
            ):
                spec, request = request_in(command)
                is_allowed = all(need is not None and rights.allows(need) for need in needs_of(spec, request))
                assert quick[spec](request) == (is_allowed and not command.put.prev_kv), (command, rights.grants())
                outcomes[spec.name, is_allowed] += 1
    assert len(outcomes) == 2 * len(quick)
    assert min(outcomes.values()) > 300
