"""Validates the parameters of a request. The HTTP server and the client's file and engine backends share these checks.

Each function raises BadRequest, or a subclass of BadRequest, if its input is invalid. Most functions return the
validated value.
"""

from collections.abc import Mapping, Sequence
from math import floor
from typing import Any, get_args

from kvstore.api import limits
from kvstore.api.operations import Operands, OperationSpec
from kvstore.api.parsers.durations import shortest_duration_text
from kvstore.cluster.model.consistency import LOCAL, Level, QuorumTooLarge, QuorumTooSmall, Site, quorum_size
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.locks import state
from kvstore.cluster.model.locks.vote import VALUE_BYTES_MAX, Proposal
from kvstore.cluster.model.operations import DIGITS_MAX, Action, AtomicOperation
from kvstore.cluster.model.policies import Policy, PolicyUpdate
from kvstore.cluster.model.policy_settings import SETTINGS, PolicySetting, SettingValue
from kvstore.cluster.model.requests import ALWAYS, Condition, FencingToken
from kvstore.errors import BadFence, BadRequest, NeedsStrong, TooLarge
from kvstore.values import Count

NAMED_COUNTS = get_args(get_args(Count)[1])
"""The words that the quorum parameters `r` and `w` accept in place of a number: one, quorum and all."""

_COUNTER_BOUND = 10**DIGITS_MAX
"""The smallest number that has too many digits for a counter."""


def invalid_parameter(name: str, reason: str, code: str = "bad-parameter") -> BadRequest:
    """Return the error for an invalid parameter, header or field. `reason` is a clause without a final full stop."""
    # A header name can be a subclass of str, which the JSON encoder would reject.
    return BadRequest(f"Invalid {name}: {reason}.", code=code, parameter=str(name))


# -- text --------------------------------------------------------------------------------------------------------------


def text(name: str, encoded: bytes, bytes_max: int, *, bytes_min: int = 1, code: str = "bad-parameter") -> bytes:
    """Check that `encoded` is UTF-8 without NUL and has an allowed length, and return it unchanged."""
    if (problem := _text_problem(encoded, bytes_min, bytes_max)) is not None:
        raise invalid_parameter(
            name, f"the text must be {bytes_min} to {bytes_max:,} bytes of UTF-8 without NUL, but it {problem}", code
        )
    return encoded


def _text_problem(encoded: bytes, bytes_min: int, bytes_max: int) -> str | None:
    if not bytes_min <= len(encoded) <= bytes_max:
        return f"has {len(encoded):,} bytes"
    if 0 in encoded:  # Searching for b"\0" would take ten times as long.
        return "contains a NUL character"
    try:
        encoded.decode()
    except UnicodeDecodeError:
        return "is not UTF-8"
    return None


def key(encoded: bytes) -> bytes:
    """Validate a key, and return it unchanged."""
    if 0 < len(encoded) <= KEY_BYTES_MAX and encoded.isascii() and 0 not in encoded:
        return encoded
    return text("key", encoded, KEY_BYTES_MAX, code="bad-key")


def lock_name(encoded: bytes) -> str:
    """Validate the name of a lock, a vote or an election, and return it as text."""
    return text("name", encoded, state.NAME_BYTES_MAX, code="bad-key").decode()


def owner(name: str, value: str) -> str:
    """Validate the owner of a lock or the candidate of a vote or an election. `name` is the parameter's name."""
    return text(name, value.encode(), state.OWNER_BYTES_MAX).decode()


def content_type(value: str) -> str:
    """Validate the content type that is stored with a value."""
    return _header_value("Content-Type", value, 0, limits.CONTENT_TYPE_CHARACTERS_MAX)


def token(value: str, name: str = "token") -> str:
    """Validate the secret token with which the holder of a lock renews or releases the lock."""
    return _header_value(name, value, 1, limits.TOKEN_CHARACTERS_MAX)


def _header_value(name: str, value: str, length_min: int, length_max: int) -> str:
    """Check that text is safe to send in an HTTP header. The text may be a secret, so the error does not quote it."""
    if length_min <= len(value) <= length_max and value.isascii() and value.isprintable():
        return value
    raise invalid_parameter(name, f"the value must be {length_min} to {length_max} printable ASCII characters")


# -- numbers -----------------------------------------------------------------------------------------------------------


def whole_number(name: str, number: float, minimum: int, maximum: int) -> int:
    """Check that a number is an integer within a range. As in JSON Schema, 2.0 counts as an integer."""
    if minimum <= number <= maximum and number == int(number):
        return int(number)
    allowed = f"a whole number from {minimum} to {maximum:,}"
    raise invalid_parameter(name, f"{number!a:.40} is out of range; it must be {allowed}")


def permits(count: float) -> int:
    """Validate the number of holders that a lock may have at the same time."""
    return whole_number("permits", count, 1, state.PERMITS_MAX)


def limit(count: int) -> int:
    """Validate the number of keys that one page of a listing may have."""
    return whole_number("limit", count, 1, limits.LIST_LIMIT_MAX)


def time_ms(name: str, duration_ms: float, min_s: float, max_s: float) -> int:
    """Check that a duration is within a range, and return it rounded to whole milliseconds."""
    if min_s * 1000 <= round(duration_ms) <= max_s * 1000:
        return round(duration_ms)
    allowed = f"{shortest_duration_text(min_s)} to {shortest_duration_text(max_s)}"
    raise invalid_parameter(name, f"{duration_ms / 1000:.10g}s is out of range; it must be from {allowed}")


def ttl_ms(duration_ms: float) -> int:
    """Validate the TTL of a value, and return it in whole milliseconds."""
    return time_ms("ttl", duration_ms, limits.TTL_S_MIN, limits.TTL_S_MAX)


def max_staleness_s(duration_ms: float) -> float:
    """Validate the bound of a read, and return it in seconds. It is rounded down to whole milliseconds."""
    return time_ms("max-staleness", floor(round(duration_ms, 6)), 0, limits.STALENESS_S_MAX) / 1000


def reject_with_bound(**arguments: object) -> None:
    """Raise BadRequest if a request with a bound on staleness has one of these arguments, which contradict a bound."""
    for name, argument in arguments.items():
        if argument is not None:
            reason = f"a bound is a consistency choice of its own, and cannot be combined with `{name}`"
            raise invalid_parameter("max-staleness", f"{reason}; leave out one of them")


def require_only_gets(has_writes: bool) -> None:
    """Raise BadRequest if a batch with a bound on staleness has writes, which its gets could miss."""
    if has_writes:
        raise invalid_parameter("max-staleness", "a batch with a bound may contain only gets; nothing was done")


def lease_ms(duration_ms: float) -> int:
    """Validate the lease duration of a lock, and return it in whole milliseconds."""
    return time_ms("ttl", duration_ms, state.TTL_S_MIN, state.TTL_S_MAX)


def wait_s(duration_ms: float) -> float:
    """Check how long one HTTP request may wait for a lock, and return that time in seconds."""
    return time_ms("wait", duration_ms, 0, state.WAIT_S_MAX) / 1000


def total_wait_s(seconds: float) -> float:
    """Check how long a caller waits for a lock in total. There is no upper limit."""
    if not seconds >= 0:
        raise invalid_parameter("wait", f"{seconds:g}s is out of range; it must be 0 or more")
    return seconds


def value_size(size: int, bytes_max: int) -> None:
    """Raise TooLarge if a value of `size` bytes exceeds the limit `bytes_max`."""
    if size > bytes_max:
        raise TooLarge(f"Value too large: the limit is {bytes_max:,} bytes. Nothing was written.", limit=bytes_max)


def policy_prefix(prefix: str, *, literal: bool) -> str:
    """Refuse a prefix that was probably meant as a pattern or has stray spaces, because it would match no key."""
    if literal or not needs_literal(prefix):
        return prefix
    mistake = (
        "contains *, which is not a wildcard; write only the start of the keys, such as app/"
        if "*" in prefix
        else "has spaces around it; remove them"
    )
    raise invalid_parameter(
        "prefix", f"{prefix!a:.80} {mistake}, or use the option `literal` if the keys start with this text"
    )


def needs_literal(prefix: str) -> bool:
    """Return True if a policy can be set for this prefix only with the option `literal`."""
    return "*" in prefix or prefix != prefix.strip()


def policy(given: Mapping[PolicySetting, float | str | None], parameter: str = "policy") -> Policy:
    """Validate the settings of a policy, which are in their stored units."""
    update = policy_update({setting: value for setting, value in given.items() if value is not None}, parameter)
    return Policy(**update.given()).with_defaults()


def policy_update(given: Mapping[PolicySetting, float | str | None], parameter: str = "policy") -> PolicyUpdate:
    """Validate a change of some settings of a policy. None removes a setting."""
    if not given:
        raise invalid_parameter(parameter, f"set at least one of {', '.join(setting.name for setting in SETTINGS)}")
    fields: dict[str, Any] = {setting.field: _policy_setting(setting, value) for setting, value in given.items()}
    return PolicyUpdate(**fields)


def _policy_setting(setting: PolicySetting, value: float | str | None) -> SettingValue:
    if value is None:
        return 0
    if isinstance(value, str) and value in setting.choices:
        return str(value)  # It may be a Level.
    if isinstance(value, str) or setting.unit == "choice":
        allowed = ", ".join(setting.choices if setting.unit == "choice" else ("a whole number", *setting.choices))
        raise invalid_parameter(setting.name, f"{value!a:.40} is not allowed; use one of these: {allowed}")
    if setting.unit == "ms":
        return time_ms(setting.name, value, setting.minimum / 1000, setting.maximum / 1000)
    return whole_number(setting.name, value, setting.minimum, setting.maximum)


def proposal(candidate: str, value: bytes) -> Proposal:
    """Check the size of the JSON value that is proposed in a vote, and return the proposal."""
    if len(value) > VALUE_BYTES_MAX:
        raise TooLarge(
            f"Value too large: the value of a vote is limited to {VALUE_BYTES_MAX:,} bytes of JSON. Nothing was "
            "proposed. Store the data under a key, and propose the name of that key.",
            limit=VALUE_BYTES_MAX,
        )
    return Proposal(candidate, value)


def operations(count: int) -> None:
    """Raise TooLarge if a batch or a transaction has too many operations."""
    if count > (maximum := limits.OPERATIONS_MAX):
        raise TooLarge(
            f"Too many operations: a batch or a transaction can have at most {maximum:,}, but this one has {count:,}. "
            "Nothing was done.",
            limit=maximum,
        )


def action(spec: OperationSpec[Any], given: Operands) -> Action:
    """Validate the integer fields of an operation, and return the action that performs it."""
    for name, number in given.integers.items():
        if abs(number) >= _COUNTER_BOUND:
            raise invalid_parameter(name, f"the number has more than {DIGITS_MAX:,} digits")
    built: Action = spec.build(given)
    return built


def transaction(steps: Sequence[tuple[bytes, AtomicOperation]]) -> None:
    """Check the number of comparisons and operations in a transaction, and the number of keys that it changes."""
    operations(len(steps))
    if not steps:
        raise invalid_parameter("operations", "a transaction must have at least one comparison or operation")
    if (count := len({key for key, operation in steps if operation.writes})) > limits.TRANSACTION_KEYS_MAX:
        raise TooLarge(
            f"Transaction too large: a transaction can change at most {limits.TRANSACTION_KEYS_MAX} keys, but this one "
            f"changes {count}. Nothing was done.",
            limit=limits.TRANSACTION_KEYS_MAX,
        )


# -- consistency levels, and the features that require the strong level ------------------------------------------------


def level(name: str) -> Level:
    """Parse the name of a consistency level."""
    try:
        return Level(name)
    except ValueError:
        reason = f"{name!a:.40} is not a consistency level; use strong, weak or eventual"
        raise invalid_parameter("consistency", reason) from None


def replicas(name: str, count: int | str | None, consistency: Level, site: Site) -> int:
    """Validate the parameter `r` or `w` of a request at this site, and return how many replicas must respond.

    If `count` is None, the result is the default for the consistency level.
    """
    if isinstance(count, str) and count not in NAMED_COUNTS:
        raise invalid_parameter(
            name, f"{count!a:.40} is not a replica count; use a whole number, one, local, quorum or all"
        )
    if count == LOCAL:
        return _local_quorum(name, consistency, site)
    n = site.n
    try:
        return quorum_size(consistency, n, count)
    except QuorumTooSmall as error:
        needed = quorum_size(consistency, n, None)
        raise BadRequest(f"{error}.", code="quorum-too-small", needed=needed, level=str(consistency)) from None
    except QuorumTooLarge as error:
        needed = quorum_size(consistency, n, None)
        raise BadRequest(f"{error}.", code="quorum-too-large", needed=needed, limit=n) from None


def _local_quorum(name: str, consistency: Level, site: Site) -> int:
    if consistency is Level.STRONG:
        raise BadRequest(
            f"Quorum too small: a strong request needs a majority of all replicas, but {name}=local asks one site. "
            f"Leave out {name}, or choose consistency=weak.",
            code="quorum-too-small",
            needed=quorum_size(consistency, site.n, None),
            level=str(consistency),
        )
    if not site.replicas:
        reason = f"the site {site.name!r} of this node has no replicas; send the request to another site"
        raise invalid_parameter(name, f"local is not available, because {reason}, or use a number")
    return site.quorum(is_write=name == "w")


def no_local_quorum(name: str, noun: str) -> BadRequest:
    """Return the error for `r=local` or `w=local` in a request that cannot keep its guarantee."""
    return invalid_parameter(name, f"{noun} cannot use a local quorum; leave out {name}")


def condition(precondition: Condition, consistency: Level) -> Condition:
    """Return the condition of a write. Raise NeedsStrong if a conditional write is not at the strong level."""
    if precondition is not ALWAYS:
        require_strong("condition", consistency, "written")
    return precondition


def fence(lock: bytes, number: object, consistency: Level, verb: str) -> FencingToken:
    """Validate the fencing token of a request. `verb` is "read" or "written", for the error message."""
    if (problem := _text_problem(lock, 1, state.NAME_BYTES_MAX)) is not None:
        reason = f"the lock name must be 1 to {state.NAME_BYTES_MAX} bytes of UTF-8 without NUL, but it {problem}"
    elif isinstance(number, bool) or not isinstance(number, int) or not 1 <= number <= limits.FENCE_MAX:
        reason = f"it must be a number from 1 to {limits.FENCE_MAX}, not {number!a:.40}"
    else:
        require_strong("fence", consistency, verb)
        return FencingToken(lock.decode(), number)
    raise BadFence(f"Invalid fencing token: {reason}. Nothing was {verb}.")


def require_strong(feature: str, consistency: Level, verb: str) -> None:
    """Raise NeedsStrong unless the consistency level is strong.

    `feature` names what requires that level, such as "transaction". `verb` is "read" or "written". Both appear in the
    error message.
    """
    if consistency is not Level.STRONG:
        alternative = f", or without the {feature}" if feature in ("condition", "fence") else ""
        raise NeedsStrong(
            f"Strong consistency required: a {feature} works only at the strong level, but this request is "
            f"{consistency}. Nothing was {verb}. Retry at the strong level{alternative}."
        )
