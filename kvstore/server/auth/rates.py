"""Parses and formats the rate limit of an access token, which is written like `500/s`."""

import re

RATE_PER_S_MAX = 1_000_000
"""The highest rate limit, which is far more than a node can serve."""
RATE_PATTERN = "[1-9][0-9]{0,6}/s"


def parse_rate(text: str) -> int:
    """Return the requests per second in a text such as `500/s`. Raises ValueError."""
    if not re.fullmatch(RATE_PATTERN, text) or int(text[:-2]) > RATE_PER_S_MAX:
        raise ValueError(f"{text!a:.24} is not a valid rate; write 1 to {RATE_PER_S_MAX} requests per second as 500/s")
    return int(text[:-2])


def rate_text(rate_per_s: int | None) -> str | None:
    return None if rate_per_s is None else f"{rate_per_s}/s"
