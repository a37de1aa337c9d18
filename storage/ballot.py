"""Ballots: the unique, totally ordered numbers that Paxos uses for proposals and that clients see as versions.

A ballot is a 63-bit integer, so SQLite, msgpack and Python can all store it without conversion:

    41 bits  milliseconds since 2025-01-01 UTC (enough for 69 years)
    12 bits  counter for ballots within one millisecond
    10 bits  id of the node that issued the ballot

Zero means "no ballot" and is lower than every issued ballot. The node id keeps the ballots of different nodes distinct,
and the ballot clock (cluster/runtime/ballot_clock.py) keeps the ballots of one node distinct.
"""

from typing import Annotated

import msgspec

EPOCH_MS = 1_735_689_600_000  # 2025-01-01T00:00:00Z in Unix milliseconds
COUNTER_BITS = 12
NODE_ID_BITS = 10
NODE_IDS_MAX = 1 << NODE_ID_BITS
COUNTERS_MAX = 1 << COUNTER_BITS
BALLOT_MAX = (1 << 63) - 1
NONE = 0

Ballot = Annotated[int, msgspec.Meta(ge=NONE, le=BALLOT_MAX)]
"""The type of a ballot field in a message. Decoding rejects any number outside the range of ballots."""

_MS_SHIFT = COUNTER_BITS + NODE_ID_BITS


def ballot_of(unix_ms: int, counter: int, node_id: int) -> int:
    """Build a ballot from a Unix time in milliseconds, a counter and a node id.

    Raises ValueError if one of the three is out of range.
    """
    if not 0 <= counter < COUNTERS_MAX or not 0 <= node_id < NODE_IDS_MAX:
        raise ValueError(f"counter {counter} or node id {node_id} is out of range for a ballot")
    ballot = ((unix_ms - EPOCH_MS) << _MS_SHIFT) | (counter << NODE_ID_BITS) | node_id
    if not 0 < ballot <= BALLOT_MAX:
        raise ValueError(f"Unix time {unix_ms} ms is out of range for a ballot")
    return ballot


def end_of_ms(unix_ms: int) -> int:
    """Return the highest ballot with this timestamp. It stands for a point in time, and not for a proposal."""
    return ballot_of(unix_ms, COUNTERS_MAX - 1, NODE_IDS_MAX - 1)


def is_end_of_ms(ballot: int) -> bool:
    return not (ballot + 1) % (1 << _MS_SHIFT)


def unix_ms_of(ballot: int) -> int:
    """Return the timestamp of a ballot, in Unix milliseconds."""
    return (ballot >> _MS_SHIFT) + EPOCH_MS


def node_id_of(ballot: int) -> int:
    return ballot & (NODE_IDS_MAX - 1)


def version_text(ballot: int) -> str:
    """Format a ballot as the version string that clients see: 16 lower-case hexadecimal digits."""
    return f"{ballot:016x}"


def parse_version(text: str) -> int:
    """Parse a version string of 16 hexadecimal digits into a ballot. Raises ValueError if the string is invalid."""
    if len(text) != 16 or text.strip("0123456789abcdef"):
        raise ValueError("a version must be 16 lower-case hexadecimal digits")
    ballot = int(text, 16)
    if ballot > BALLOT_MAX:
        raise ValueError("a version must be below 8000000000000000")
    return ballot
