"""The key distributions of a load: uniform or Zipfian."""

import math
from array import array
from bisect import bisect_left
from collections.abc import Iterator
from itertools import accumulate, count, repeat
from random import Random

GOLDEN = (math.sqrt(5) - 1) / 2


def key_numbers(keys: int, theta: float, random: Random) -> Iterator[int]:
    """Yield numbers from 0 to `keys` - 1 endlessly: Zipfian with exponent `theta`, or uniform if it is 0."""
    return zipfian(keys, theta, random) if theta else uniform(keys, random)


def uniform(keys: int, random: Random) -> Iterator[int]:
    return (int(random.random() * keys) for _ in repeat(None))


def zipfian(keys: int, theta: float, random: Random) -> Iterator[int]:
    """Draw the key of popularity rank r (1, 2, ...) with a probability proportional to r ** -theta.

    The distribution is exact for any theta, because it bisects a table of 8 bytes per key. Ranks are scattered over the
    key numbers, so that the popular keys do not all fall into one shard.
    """
    cumulative = array("d", accumulate(rank**-theta for rank in range(1, keys + 1)))
    total = cumulative[-1]
    stride = next(number for number in count(max(1, round(GOLDEN * keys))) if math.gcd(number, keys) == 1)
    return (bisect_left(cumulative, random.random() * total) * stride % keys for _ in repeat(None))
