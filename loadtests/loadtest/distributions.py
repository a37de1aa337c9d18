"""The distributions from which a workload draws its keys. None needs a table, so their cost is the same for any size.

A distribution takes a random generator and the number of keys, and returns the position of a key in the order of
insertion, from 0.
"""

from collections.abc import Callable, Mapping
from random import Random

ZIPF_EXPONENT = 0.99
"""YCSB uses this exponent."""
_POWER = 1 - ZIPF_EXPONENT


def uniform(rng: Random, count: int) -> int:
    return rng.randrange(count)


def zipf(rng: Random, count: int) -> int:
    """Draw the key of rank k, from 1, with a probability that is proportional to k ** -ZIPF_EXPONENT.

    This is rejection-inversion sampling. It draws a point of the area under the curve x ** -ZIPF_EXPONENT, in which
    rank k owns the strip from k - 0.5 to k + 0.5. A strip is slightly larger than the weight of its rank, so a point in
    the excess is drawn again.
    """
    while True:
        area = rng.uniform(_area_up_to(0.5), _area_up_to(count + 0.5))
        rank = round((area * _POWER) ** (1 / _POWER))
        if 1 <= rank <= count and area >= _area_up_to(rank + 0.5) - rank**-ZIPF_EXPONENT:
            return int(rank) - 1


def latest(rng: Random, count: int) -> int:
    """Draw like zipf(), with the newest key as the most popular one."""
    return count - 1 - zipf(rng, count)


def _area_up_to(x: float) -> float:
    return float(x**_POWER) / _POWER


DISTRIBUTIONS: Mapping[str, Callable[[Random, int], int]] = {"uniform": uniform, "zipf": zipf, "latest": latest}
