"""A store is a clock and a list of all the states that it has had. Times are Unix times in seconds."""

from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

BYTES = "application/octet-stream"


class Refused(Exception):
    """The call changes nothing, and raises an error of one of these classes. The manual does not rank them."""

    def __init__(self, *errors: str, **attributes: Any) -> None:
        super().__init__(*sorted(set(errors)))
        self.attributes = attributes


class Undecided(Exception):
    """The manual allows several outcomes that lead to different states, so the example ends without a verdict."""


class Moment(NamedTuple):
    """A time in the past, and the index of the state that the store had then."""

    time: float
    index: int


@dataclass(eq=False)
class Version:
    """Versions are opaque. Those of one key increase with their numbers."""

    key: str
    number: int
    text: str | None = None
    """What the store calls this version, once it has shown it."""


@dataclass(eq=False)
class Commit:
    """One atomic change of the store, which produced the state with this index."""

    index: int
    time: float
    shown_time: float | None = None
    """The time that the store shows in all history entries of this commit, once it has shown one."""
    is_restore: bool = False


@dataclass(eq=False)
class Registration:
    key: str
    value: bytes
    ttl: float
    renews_at: float
    content_type: str | None = None
    token: str | None = None


@dataclass(frozen=True)
class Change:
    """A value that was written to a key, or a deletion if `value` is None."""

    version: Version
    commit: Commit
    value: bytes | None
    content_type: str = ""
    expires_at: float | None = None
    token: str | None = None
    owner: Registration | None = None
    is_recorded: bool = False
    """True if the change was made under a history policy. Only then does the store know its time, token and owner."""
    is_renewal: bool = False
    """True for a touch, and for a write by which a registration repeats the key's value."""

    def is_live(self, now: float) -> bool:
        return self.value is not None and (self.expires_at is None or now < self.expires_at)


@dataclass(frozen=True)
class Policy:
    keep_versions: int | None = None
    keep_for: float | None = None
    value_bytes_max: int | None = None


@dataclass(frozen=True)
class State:
    values: dict[str, Change] = field(default_factory=dict)
    policies: dict[str, Policy] = field(default_factory=dict)

    def history_policy(self, key: str) -> Policy | None:
        """Return the policy of the longest prefix that turns history on."""
        return next((policy for policy in self._policies_of(key) if policy.keep_versions), None)

    def size_limit(self, key: str) -> float:
        """Return the limit of the longest prefix that sets one."""
        return next((p.value_bytes_max for p in self._policies_of(key) if p.value_bytes_max), float("inf"))

    def _policies_of(self, key: str) -> list[Policy]:
        return [self.policies[prefix] for prefix in sorted(self.policies, reverse=True) if key.startswith(prefix)]


class Event(NamedTuple):
    """A "put", a "delete" or an "expire" of a key. The change of an expiry is the value that expired."""

    kind: str
    change: Change
    time: float


class Timeline:
    def __init__(self, now: float) -> None:
        self.now = now
        self.states = [State()]
        self.events: dict[str, list[Event]] = {}
        self.versions: dict[str, list[Version]] = {}
        self.tokens: dict[str, set[tuple[str, str]]] = {}
        """The permissions of each access token that is not the root token, each with its prefix."""
        self.caller: str | None = None
        """The name of the access token that makes the calls, or None in a store without tokens."""

    @property
    def state(self) -> State:
        return self.states[-1]

    def current(self, key: str) -> Change | None:
        """Return the key's value. An expired value does not exist."""
        change = self.state.values.get(key)
        return change if change and change.is_live(self.now) else None

    def live_keys(self, prefix: str = "") -> list[str]:
        return sorted(key for key in self.state.values if key.startswith(prefix) and self.current(key))

    def expired_keys(self) -> list[str]:
        """Return the keys whose last write is a value that has expired."""
        return [key for key, change in self.state.values.items() if change.value is not None and not self.current(key)]

    def new_version(self, key: str) -> Version:
        versions = self.versions.setdefault(key, [])
        versions.append(Version(key, len(versions)))
        return versions[-1]

    def add_state(self, **changed: dict) -> None:
        self.states.append(replace(self.state, **changed))

    def commit(self, changes: dict[str, Change]) -> None:
        self.add_state(values=self.state.values | changes)
        for key, change in changes.items():
            self.events.setdefault(key, []).append(Event("delete" if change.value is None else "put", change, self.now))

    def move_clock(self, now: float) -> None:
        self.now = now
        for key in self.expired_keys():
            if (last := self.events[key][-1]).kind == "put":
                self.events[key].append(Event("expire", last.change, last.change.expires_at))

    def deadlines(self) -> set[float]:
        """Return the times at which a result changes without a call."""
        return {event.change.expires_at for events in self.events.values() for event in events} - {None}

    # -- permissions. No permission includes another, and a prefix never matches part of a word. --------------------

    def may(self, permission: str, name: str) -> bool:
        return self.may_all(permission, name) or name in self._granted(permission)

    def may_all(self, permission: str, prefix: str) -> bool:
        """Return True if the caller has the permission for every name with this prefix."""
        folders = (granted if granted[-1:] in ("", "/") else f"{granted}/" for granted in self._granted(permission))
        return prefix.startswith(tuple(folders))

    def may_any(self, permission: str, prefix: str) -> bool:
        return self.may(permission, prefix) or any(each.startswith(prefix) for each in self._granted(permission))

    def _granted(self, permission: str) -> list[str]:
        grants = self.tokens.get(self.caller)
        return [""] if grants is None else [prefix for granted, prefix in grants if granted == permission]


def require_allowed(*conditions: bool) -> None:
    if not all(conditions):
        raise Refused("NotAllowed")
