"""Idempotency keys. A call that repeats one gets the first result, and changes nothing."""

from collections.abc import Callable
from typing import Any, NamedTuple

from tests.specification.model.state import Refused, Timeline

REMEMBERED_S = 590
"""The store remembers an idempotency key for ten minutes. The manual does not say when it forgets one."""
FAILED_CONDITIONS = {"VersionMismatch", "ValueMismatch", "Exists", "NotFound", "NotANumber", "OutOfRange"}


class FirstCall(NamedTuple):
    time: float
    request: Any
    outcome: Any


class Retries(Timeline):
    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.first_calls: dict[tuple[str | None, str], FirstCall] = {}
        """Each access token has idempotency keys of its own."""

    def once(self, idempotency_key: str, request: Any, run: Callable[[], Any]) -> Any:
        """Run a request, or repeat the result or the failed condition of the first call with this key."""
        name = self.caller, idempotency_key
        if name not in self.first_calls:
            try:
                self.first_calls[name] = FirstCall(self.now, request, run())
            except Refused as refused:
                if not FAILED_CONDITIONS.issuperset(refused.args):
                    self.first_calls[name] = FirstCall(-REMEMBERED_S, request, refused)  # It may or may not be kept.
                    raise
                self.first_calls[name] = FirstCall(self.now, request, refused)
        time, first, outcome = self.first_calls[name]
        if request != first:
            raise Refused("BadRequest")
        if isinstance(outcome, Refused):
            raise outcome
        return [_aged(result, self.now - time) for result in outcome] if isinstance(outcome, list) else outcome

    def doubt_results(self) -> None:
        """Stop repeating the calls so far, because an erasure may have removed a value from their results."""
        self.first_calls = {name: call._replace(time=-REMEMBERED_S) for name, call in self.first_calls.items()}

    def repeatable_calls(self) -> list[tuple[str, Any]]:
        """Return the idempotency keys and requests of all tokens, unless the caller's own use of one is in doubt."""
        doubtful = {
            key
            for (caller, key), call in self.first_calls.items()
            if caller == self.caller and self.now >= call.time + REMEMBERED_S
        }
        return [(key, call.request) for (_, key), call in self.first_calls.items() if key not in doubtful]


def _aged(result: Any, age: float) -> Any:
    """A replayed value has the same expiry time, so less of its TTL is left."""
    if isinstance(result, dict) and result.get("expires_in"):
        return result | {"expires_in": max(result["expires_in"] - age, 0.0)}
    return result
