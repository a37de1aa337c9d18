"""A store is a clock and a list of all the states that it has had. Times are Unix times in seconds."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

BYTES = "application/octet-stream"


class Refused(Exception):
    """The call changes nothing, and raises an error of one of these classes. The manual does not rank them."""

    def __init__(self, *errors: str) -> None:
        super().__init__(*sorted(set(errors)))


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


@dataclass(eq=False)
class Registration:
    key: str
    value: bytes
    ttl: float
    renews_at: float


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


class Timeline:
    def __init__(self, now: float) -> None:
        self.now = now
        self.states = [State()]
        self.versions: list[Version] = []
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

    def new_version(self, key: str) -> Version:
        self.versions.append(Version(key, len(self.versions)))
        return self.versions[-1]

    def add_state(self, **changed: dict) -> None:
        self.states.append(replace(self.state, **changed))

    def may(self, permission: str, key: str) -> bool:
        """No permission includes another."""
        grants = self.tokens.get(self.caller)
        return grants is None or any(granted == permission and key.startswith(prefix) for granted, prefix in grants)

    def require(self, permission: str, key: str) -> None:
        if not self.may(permission, key):
            raise Refused("NotAllowed")
