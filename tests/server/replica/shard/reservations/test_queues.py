"""The order in which reservations get their keys, and the commits that they keep out."""

from itertools import combinations
from random import Random

import pytest

from ostraka_server.replica.shard.reservations.contention import COUNTED_KEYS_MAX, WINDOW_S, Contention
from ostraka_server.replica.shard.reservations.queues import READS, WRITES, Item, ReservationQueues

UPDATES = READS | WRITES


def key(name, use=UPDATES):
    return Item(name, name + b"\0", use)


def queued(*requests):
    """Return queues in which the reservations 1, 2, ... have requested these items."""
    queues = ReservationQueues()
    for number, items in enumerate(requests, 1):
        assert queues.request(number, items, may_wait=True)
    return queues


def waiting(queues):
    return [place.id for place in queues.places.values() if place.is_waiting]


def ended(queues, reservation):
    return [place.id for place in queues.end(reservation)]


def test_a_key_is_granted_in_order_of_arrival_and_other_keys_are_independent():
    queues = queued([key(b"a")], [key(b"a")], [key(b"a")], [key(b"b")])
    assert (waiting(queues), queues.waiters(b"a")) == ([2, 3], 2)
    assert ended(queues, 1) == [2]
    assert ended(queues, 2) == [3]


@pytest.mark.parametrize("use", [READS, WRITES])
def test_equal_uses_share_a_key_but_do_not_pass_a_waiter(use):
    queues = queued([key(b"a", use)], [key(b"a", use)], [key(b"a")], [key(b"a", use)], [key(b"a", use)])
    assert waiting(queues) == [3, 4, 5]
    assert (ended(queues, 1), ended(queues, 2), ended(queues, 3)) == ([], [3], [4, 5])


def test_a_waiter_that_leaves_lets_those_behind_it_share_the_key():
    queues = queued([key(b"a", READS)], [key(b"a")], [key(b"a", READS)])
    assert ended(queues, 2) == [3]


def test_a_reservation_does_not_wait_for_a_key_below_one_that_it_holds():
    queues = queued([key(b"b")], [key(b"c")])
    assert queues.request(1, [key(b"c")], may_wait=True)
    assert not queues.request(2, [key(b"a"), key(b"b")], may_wait=True)
    assert (waiting(queues), list(queues.places[2].held)) == ([1], [b"c", b"a"])


def test_a_range_waits_for_earlier_writers_and_keeps_later_ones_waiting():
    queues = queued([key(b"b")], [Item(b"a", b"m", READS)], [key(b"c")], [key(b"c", READS)], [key(b"z")])
    assert waiting(queues) == [2, 3]
    assert queues.conflict(1, [key(b"b", WRITES)]) is None
    assert queues.conflict(0, [key(b"d", WRITES)]) == b"d"
    assert (ended(queues, 1), ended(queues, 4), ended(queues, 2)) == ([2], [], [3])


@pytest.mark.parametrize(
    ("committer", "written", "is_rejected"),
    [
        (1, key(b"a", WRITES), False),
        (2, key(b"a", WRITES), True),
        (0, key(b"a", WRITES), True),
        (0, Item(b"0", b"b", WRITES), True),
        (0, Item(b"a\0", b"r", WRITES), False),
        (3, key(b"r", WRITES), True),
        (0, key(b"w", WRITES), False),
    ],
)
def test_a_commit_must_not_write_what_another_reservation_reads(committer, written, is_rejected):
    queues = queued([key(b"a")], [key(b"a")], [key(b"r", READS)], [key(b"r", READS)], [key(b"w", WRITES)])
    assert queues.conflict(committer, [written]) == (written.start if is_rejected else None)


def random_items(random, *, ranges):
    names = [bytes([letter]) for letter in b"abcdef"]
    items = [key(name, random.choice([READS, WRITES, UPDATES, UPDATES])) for name in random.sample(names, 2)]
    if ranges and random.random() < 0.2:
        items.append(Item(*sorted(random.sample(names, 2)), random.choice([READS, WRITES])))
    return items[: random.randint(1, 3)] if random.random() < 0.5 else items


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(20))
def test_random_reservations_exclude_each_other_and_never_deadlock(seed):
    random, queues = Random(seed), ReservationQueues()
    for number in range(1, 150):
        queues.request(number, random_items(random, ranges=True), may_wait=random.random() < 0.9)
        running = [place for place in queues.places.values() if not place.is_waiting]
        assert running, "all reservations wait for each other"
        for first, second in combinations(running, 2):
            held = [[key(*each) for each in place.held.items()] for place in (first, second)]
            assert not any(one.conflicts_with(other) for one in held[0] for other in held[1])

        if random.random() < 0.4:
            queues.request(random.choice(running).id, random_items(random, ranges=False), may_wait=True)
        if random.random() < 0.8:
            leaving = random.choice(running if random.random() < 0.8 else list(queues.places.values()))
            before = set(waiting(queues)) - {leaving.id}
            assert set(ended(queues, leaving.id)) == before - set(waiting(queues))

    while queues.places:
        queues.end(next(place.id for place in queues.places.values() if not place.is_waiting))
    assert not queues._queues and not queues._with_ranges


def test_a_contended_key_is_found_among_many_and_forgotten_after_two_windows():
    contention = Contention()
    for number in range(20_000):
        contention.count_key(b"hot" if number % 20 == 0 else b"%d" % number, 0)
    assert len(contention.keys(0)) <= COUNTED_KEYS_MAX
    ((hottest, count),) = contention.keys(WINDOW_S).most_common(1)
    assert hottest == b"hot" and 900 < count <= 1000
    assert not contention.keys(2 * WINDOW_S)
