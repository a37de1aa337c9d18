"""Who seems to be alive: a guide for routing, never a part of safety.

Hayashibara et al., "The Phi Accrual Failure Detector" (2004), with exponential intervals as Cassandra has it: what
counts is the silence, measured in the mean time between signs of life. Slow machines have longer intervals and so are
given more time.
"""

from __future__ import annotations

HEARTBEAT_INTERVAL_S = 0.2
"""One small message per peer and interval; also the first guess of the mean."""
SUSPECT_AFTER_INTERVALS = 3.0
"""Mean intervals of silence, 0.6 s at rest: whoever asks shall have an answer within a second, also about a key whose
primary has just been paused. Cassandra waits for 18; we only lose a detour."""
MEAN_S_MAX = 1.0
"""However slow a peer was, it is suspected after three seconds."""
_WEIGHT = 0.1
"""Of the newest interval in the running mean."""


class FailureDetector:
    """Signs of life per slot."""

    def __init__(self) -> None:
        self._heard_s: dict[int, float] = {}
        self._mean_s: dict[int, float] = {}

    def record_activity(self, node_id: int, now_s: float) -> None:
        """A sign of life from that node, at that moment of the monotonic clock."""
        last = self._heard_s.get(node_id)
        if last is not None:
            mean = self._mean_s.get(node_id, HEARTBEAT_INTERVAL_S)
            mean += _WEIGHT * (now_s - last - mean)
            self._mean_s[node_id] = min(max(mean, HEARTBEAT_INTERVAL_S), MEAN_S_MAX)
        self._heard_s[node_id] = now_s

    def forget(self, node_id: int) -> None:
        """The connection broke: nothing is known until it is heard again."""
        self._heard_s.pop(node_id, None)
        self._mean_s.pop(node_id, None)

    def discount_stall(self, seconds: float, now_s: float) -> None:
        """This node had no time to listen for so long: what was said meanwhile was read late, or is still to be."""
        for node_id, heard_s in self._heard_s.items():
            self._heard_s[node_id] = min(heard_s + seconds, now_s)

    def is_alive(self, node_id: int, now_s: float) -> bool:
        """Whether it is worth sending to."""
        last_s = self._heard_s.get(node_id)
        return last_s is not None and now_s - last_s < SUSPECT_AFTER_INTERVALS * self._mean_s.get(
            node_id, HEARTBEAT_INTERVAL_S
        )
