"""The distributions from which a workload draws its keys. None needs a table, so their cost is the same for any size.

A distribution takes a random generator, the number of keys and the Zipf exponent, and returns the position of a key in
the order of insertion, from 0.
"""

from collections.abc import Callable, Mapping
from math import exp, expm1, log, log1p
from random import Random

ZIPF_EXPONENT = 0.99
"""YCSB uses this exponent."""
SCRAMBLED_ITEMS = 10**10
"""YCSB draws among this many items whatever the number of keys, so its most popular key gets about 4% of requests."""


def uniform(rng: Random, count: int, exponent: float) -> int:
    return rng.randrange(count)


def zipf(rng: Random, count: int, exponent: float) -> int:
    """Draw the key of rank k, from 1, with a probability that is proportional to k ** -exponent.

    This is rejection-inversion sampling. It draws a point of the area under the curve x ** -exponent, in which rank k
    owns the strip from k - 0.5 to k + 0.5. A strip is slightly larger than the weight of its rank, so a point in the
    excess is drawn again.
    """
    power = 1 - exponent
    while True:
        area = rng.uniform(_area_up_to(0.5, power), _area_up_to(count + 0.5, power))
        rank = round(exp(log1p(area * power) / power if power else area))
        if 1 <= rank <= count and area >= _area_up_to(rank + 0.5, power) - rank**-exponent:
            return rank - 1


def scrambled(rng: Random, count: int, exponent: float) -> int:
    """Draw a Zipf rank among SCRAMBLED_ITEMS and hash it onto the keys, as YCSB's `zipfian` does.

    A rank is hashed again until it fits, so that an insert changes the popularity of few other keys.
    """
    state = zipf(rng, SCRAMBLED_ITEMS, exponent)
    while True:
        state = hash((state, 1))
        if (position := (state >> 20) % (1 << (count - 1).bit_length())) < count:
            return position


def latest(rng: Random, count: int, exponent: float) -> int:
    """Draw like zipf(), with the newest key as the most popular one."""
    return count - 1 - zipf(rng, count, exponent)


def _area_up_to(x: float, power: float) -> float:
    """Return the area under the curve from 1 to `x`. `power` is 1 minus the exponent."""
    return expm1(power * log(x)) / power if power else log(x)


DISTRIBUTIONS: Mapping[str, Callable[[Random, int, float], int]] = {
    "uniform": uniform,
    "zipf": zipf,
    "scrambled": scrambled,
    "latest": latest,
}
