"""What a request may say: checked once, and refused in the same words, over HTTP and over a file.

All raise a BadRequest, or one of the errors below it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

from kvstore.api import limits
from kvstore.api.durations import shortest_duration_text
from kvstore.cluster.model.consistency import Level, QuorumTooLarge, QuorumTooSmall, quorum_size
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.locks import state
from kvstore.cluster.model.locks.vote import VALUE_BYTES_MAX, Proposal
from kvstore.cluster.model.operations import DIGITS_MAX, AddAction, AtomicOperation
from kvstore.cluster.model.requests import ALWAYS, Condition, FencingToken
from kvstore.errors import BadFence, BadRequest, NeedsStrong, TooLarge
from kvstore.values import Count

NAMED_COUNTS = get_args(get_args(Count)[1])

_BEYOND_COUNTERS = 10**DIGITS_MAX


def invalid_parameter(name: str, why: str, code: str = "bad-parameter") -> BadRequest:
    """A parameter, a header or a field that can't be used."""
    return BadRequest(f"{name}: {why}.", code=code, parameter=str(name))  # of a header it is more than a text


# -- texts -------------------------------------------------------------------------------------------------------------


def text(name: str, said: bytes, bytes_max: int, *, bytes_min: int = 1, code: str = "bad-parameter") -> bytes:
    """The bytes themselves, if they are UTF-8 without NUL, and as many as there may be."""
    if (why := _why_no_text(said, bytes_min, bytes_max)) is not None:
        raise invalid_parameter(name, f"{why}; it is {bytes_min} to {bytes_max:,} bytes of UTF-8 without NUL", code)
    return said


def _why_no_text(said: bytes, bytes_min: int, bytes_max: int) -> str | None:
    if not bytes_min <= len(said) <= bytes_max:
        return f"it has {len(said):,} bytes"
    if b"\0" in said:
        return "there is a NUL in it"
    try:
        said.decode()
    except UnicodeDecodeError:
        return "it is not UTF-8"
    return None


def key(said: bytes) -> bytes:
    """A key."""
    return text("key", said, KEY_BYTES_MAX, code="bad-key")


def lock_name(said: bytes) -> str:
    """The name of a lock, a vote or an election."""
    return text("name", said, state.NAME_BYTES_MAX, code="bad-key").decode()


def owner(name: str, said: str) -> str:
    """Who holds a lock, or wants to; a candidate."""
    return text(name, said.encode(), state.OWNER_BYTES_MAX).decode()


def content_type(said: str) -> str:
    """The type to keep with a value."""
    return _line("Content-Type", said, 0, limits.CONTENT_TYPE_CHARACTERS_MAX)


def token(said: str, name: str = "token") -> str:
    """What proves the holder of a lock."""
    return _line(name, said, 1, limits.TOKEN_CHARACTERS_MAX)


def _line(name: str, said: str, least: int, most: int) -> str:
    """What can stand in a header. It may be a secret, so no refusal repeats it."""
    if least <= len(said) <= most and said.isascii() and said.isprintable():
        return said
    raise invalid_parameter(name, f"it must be {least} to {most} printable characters of ASCII")


# -- numbers -----------------------------------------------------------------------------------------------------------


def whole_number(name: str, said: float, least: int, most: int) -> int:
    """A number of things. 2.0 is a whole number, too, says JSON Schema."""
    if least <= said <= most and said == int(said):
        return int(said)
    raise invalid_parameter(name, f"{said!a:.40} is out of range; it is a whole number from {least} to {most:,}")


def permits(said: float) -> int:
    """How many may hold a lock at once."""
    return whole_number("permits", said, 1, state.PERMITS_MAX)


def limit(said: int) -> int:
    """Of a page."""
    return whole_number("limit", said, 1, limits.LIST_LIMIT_MAX)


def time_ms(name: str, said_ms: float, least_s: float, most_s: float) -> int:
    """A time in milliseconds."""
    if least_s * 1000 <= round(said_ms) <= most_s * 1000:
        return round(said_ms)
    allowed = f"{shortest_duration_text(least_s)} to {shortest_duration_text(most_s)}"
    raise invalid_parameter(
        name,
        f"{said_ms / 1000:g}s is out of range; it is {allowed}",
    )


def ttl_ms(said_ms: float) -> int:
    """How long a value lasts."""
    return time_ms("ttl", said_ms, limits.TTL_S_MIN, limits.TTL_S_MAX)


def lease_ms(said_ms: float) -> int:
    """How long a grant of a lock lasts without a renewal."""
    return time_ms("ttl", said_ms, state.TTL_S_MIN, state.TTL_S_MAX)


def wait_s(said_ms: float) -> float:
    """Check how long one HTTP request may wait for a lock, and return it in seconds."""
    return time_ms("wait", said_ms, 0, state.WAIT_S_MAX) / 1000


def total_wait_s(seconds: float) -> float:
    """Check how long a caller waits for a lock. There is no upper limit."""
    if not seconds >= 0:
        raise invalid_parameter("wait", f"{seconds:g}s is out of range; it is 0 or more")
    return seconds


def value_size(size: int, bytes_max: int) -> None:
    """Of a value."""
    if size > bytes_max:
        raise TooLarge(f"The value is larger than {bytes_max:,} bytes; it was not written.", limit=bytes_max)


def proposal(candidate: str, value: bytes) -> Proposal:
    """For a vote, with a value of JSON."""
    if len(value) > VALUE_BYTES_MAX:
        detail = f"The value is larger than {VALUE_BYTES_MAX:,} bytes of JSON; nothing was proposed. Store it as a key."
        raise TooLarge(detail, limit=VALUE_BYTES_MAX)
    return Proposal(candidate, value)


def operations(count: int) -> None:
    """Of a batch or a transaction."""
    if count > (most := limits.OPERATIONS_MAX):
        raise TooLarge(f"A request has {most:,} operations at most, not {count:,}; nothing was done.", limit=most)


# -- levels, and what needs the strong one -----------------------------------------------------------------------------


def addition(by: int, least: int | None, most: int | None) -> AddAction:
    """What an increment adds, and its limits."""
    for name, number in (("by", by), ("min", least), ("max", most)):
        if number is not None and abs(number) >= _BEYOND_COUNTERS:
            raise invalid_parameter(name, f"it has more than {DIGITS_MAX:,} digits")
    if least is not None and most is not None and least > most:
        raise invalid_parameter("min", "it is above max")
    return AddAction(str(by), None if least is None else str(least), None if most is None else str(most))


def transaction(edits: Sequence[tuple[bytes, AtomicOperation]]) -> None:
    """The comparisons and operations of one."""
    operations(len(edits))
    if not edits:
        raise invalid_parameter("operations", "a transaction compares, reads or changes one key at least")
    if (count := len({key for key, edit in edits if edit.writes})) > limits.TRANSACTION_KEYS_MAX:
        detail = f"A transaction changes {limits.TRANSACTION_KEYS_MAX} keys at most, not {count}; nothing was done."
        raise TooLarge(detail, limit=limits.TRANSACTION_KEYS_MAX)


def level(said: str) -> Level:
    """How much agreement is asked for."""
    try:
        return Level(said)
    except ValueError:
        raise invalid_parameter("consistency", f"{said!a:.40} is no level; choose strong, weak or eventual") from None


def replicas(name: str, said: int | str | None, wanted: Level, n: int) -> int:
    """How many of n replicas have to answer; None is the level's own count."""
    if isinstance(said, str) and said not in NAMED_COUNTS:
        raise invalid_parameter(name, f"{said!a:.40} is no count; write a whole number, one, quorum or all")
    try:
        return quorum_size(wanted, n, said)
    except QuorumTooSmall as fault:
        needed = quorum_size(wanted, n, None)
        raise BadRequest(f"{fault}.", code="quorum-too-small", needed=needed, level=str(wanted)) from None
    except QuorumTooLarge as fault:
        needed = quorum_size(wanted, n, None)
        raise BadRequest(f"{fault}.", code="quorum-too-large", needed=needed, limit=n) from None


def condition(said: Condition, wanted: Level) -> Condition:
    """The condition of a write."""
    if said is not ALWAYS:
        require_strong("condition", wanted, "written")
    return said


def fence(lock: bytes, number: object, wanted: Level, done: str) -> FencingToken:
    """The fence of a request. done: what it would have, read or written."""
    why = _why_no_text(lock, 1, state.NAME_BYTES_MAX)
    if why is not None:
        why = f"the name of its lock can't be one: {why}"
    elif isinstance(number, bool) or not isinstance(number, int) or not 1 <= number <= limits.FENCE_MAX:
        why = f"it is a number from 1 to {limits.FENCE_MAX}, not {number!a:.40}"
    else:
        require_strong("fence", wanted, done)
        return FencingToken(lock.decode(), number)
    raise BadFence(f"The fence can't be used: {why}. Nothing was {done}.")


def require_strong(what: str, wanted: Level, done: str) -> None:
    """Of what no other level can do."""
    if wanted is not Level.STRONG:
        raise NeedsStrong(
            f"A {what} holds only where a majority is asked, and this request is {wanted}. Nothing was {done}; send it "
            f"at the strong level{f', or without the {what}' if what in ('condition', 'fence') else ''}."
        )
