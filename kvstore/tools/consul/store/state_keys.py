"""The names of the keys in which gateways store their shared state."""

import hashlib
import uuid

from kvstore.tools.consul.errors import GatewayError
from kvstore.values import Value

SESSION_SUFFIX_DIGITS = 8


class StateKeys:
    """Builds the keys below the state prefix. Consul's clients can neither see nor change these keys."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.sessions = f"{prefix}sessions/"
        self.held = f"{prefix}held/"
        self._session_suffix = digest(prefix)[:SESSION_SUFFIX_DIGITS]

    def new_session_id(self) -> str:
        """Return a random UUID whose last digits identify the state prefix."""
        return str(uuid.uuid4())[:-SESSION_SUFFIX_DIGITS] + self._session_suffix

    def is_own_session(self, session_id: str) -> bool:
        """Return whether a session was created by a gateway with this state prefix."""
        return session_id.endswith(self._session_suffix)

    def refuse_reserved(self, key: str) -> None:
        """Raise GatewayError if a caller's key or prefix lies within the state prefix."""
        if key.startswith(self.prefix):
            raise GatewayError(403, f"Permission denied: the gateway stores its sessions below {self.prefix!r}.")

    def session(self, session_id: str) -> str:
        """Return the key that exists for as long as the session lives. Its value describes the session."""
        return f"{self.sessions}{session_id}"

    def session_delay(self, session_id: str) -> str:
        """Return the key that outlives the session by its lock-delay. Its value is the lock-delay in seconds."""
        return f"{self.prefix}session-delays/{session_id}"

    def held_key(self, session_id: str, key: str) -> str:
        """Return the key that records that the session holds `key`. Its value is `key`."""
        return f"{self.held}{session_id}/{digest(key)}"

    def key_of_record(self, record: Value) -> str | None:
        """Return the key that a record below `held` names, or None if no gateway has written the record."""
        key = record.value.decode(errors="replace")
        return key if record.key.endswith(digest(key)) else None

    def lock_delay(self, key: str) -> str:
        """Return the key that exists for as long as a lock-delay prevents acquiring `key`."""
        return f"{self.prefix}lock-delays/{digest(key)}"


def digest(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:32]
