"""What a mirror may show, and what it may pass to its `on_change` function."""

from collections import defaultdict
from typing import Any

from tests.specification.model.state import Event, Timeline
from tests.specification.model.watches import EXPIRY_S, Subscription

BYTES_PER_KEY = 400


class MirrorView:
    """The position of one reader of a mirror in the events of each key."""

    def __init__(self, model: Timeline, prefix: str) -> None:
        self._model = model
        self.covers = Subscription(model, prefix, is_exact=False, has_values=True, is_initial=True).covers
        self._shown = defaultdict(int, {key: len(events) for key, events in model.events.items()})
        """The least number of each key's events that explains what the reader has seen."""

    def size(self) -> int:
        """Return the lowest `max_bytes` that the current keys fit into."""
        keys = filter(self.covers, self._model.live_keys())
        return sum(BYTES_PER_KEY + len(key.encode()) + len(self._model.current(key).value) for key in keys)

    def show(self, key: str, found: Any, current_at: float, expiry_s: float = EXPIRY_S) -> str | None:
        """Advance to a value, or to None, that must reflect all writes up to a time. Return what is wrong, or None."""
        if not self.covers(key):
            return None if found is None else "has a key that it does not cover"
        events = self._model.events.get(key, [])
        counts = [count for count, event in enumerate([None, *events]) if _leaves(event, found)]
        if not (ahead := [count for count in counts if count >= self._shown[key]]):
            return "went back to an older version" if counts else "invented a value"
        for count in ahead:
            if all(event.time + expiry_s * (event.kind == "expire") > current_at for event in events[count:]):
                self._shown[key] = count
                return None
        return f"missed a {events[-1].kind}"


def integer_setting(seen: list[bytes | None], default: int) -> int:
    """Return the result of setting() after a mirror has seen these values of a key. None stands for a delete."""
    last = next((value for value in reversed(seen) if value is None or value.isdigit()), None)
    return default if last is None else int(last)


def _leaves(event: Event | None, found: Any) -> bool:
    if event is None or event.kind != "put":
        return found is None
    change = event.change
    return found is not None and found.value == change.value and change.version.text in (None, found.version)
