"""A model of when a primary may use a prepared ballot, while weak writes are hidden from it.

Time advances in steps, and a ballot is the time at which it was issued. Members acknowledge weak writes, some of which
never reach a majority. They restart, and their replies to heartbeats are delayed, reordered and lost. The primary must
never use a ballot below a hidden write that was acknowledged more than HIDDEN_MS_MAX ago.
"""

from random import Random

from kvstore.cluster.coordination.weak_writing.minority_writes import FOLLOW_S
from kvstore.cluster.protocol.prepared import HIDDEN_MS_MAX, BallotExpiry

STEP_MS = 50
START_MS = 100_000
FOLLOW_MS = int(FOLLOW_S * 1000)
MEMBERS = (1, 2)


def is_correct(seed: int, expiry_class: type[BallotExpiry] = BallotExpiry, *, admits_restarts: bool = True) -> bool:
    """Return True if no schedule step allows a ballot that is too old. Without `admits_restarts`, a restarted member
    claims to have no hidden writes.
    """
    random = Random(seed)
    now_ms = START_MS
    expiry = expiry_class(lambda: now_ms / 1000, lambda age_ms: now_ms - age_ms)
    expiry.set_members(MEMBERS)
    loss, delay_ms, write_share = random.choice((0.0, 0.3)), random.choice((1, 300, 2_000)), random.choice((0.01, 0.1))
    hidden: list[int] = []
    followed: dict[int, list[int]] = {member: [] for member in MEMBERS}
    started_ms = dict.fromkeys(MEMBERS, 0)
    replies: list[tuple[int, int, int, int]] = []
    for now_ms in range(START_MS, START_MS + 10_000, STEP_MS):
        for member in MEMBERS:
            if random.random() < write_share:
                hidden.append(now_ms)
                followed[member].append(now_ms)
            if random.random() < 0.02:
                followed[member], started_ms[member] = [], now_ms
            followed[member] = [since_ms for since_ms in followed[member] if now_ms - since_ms <= FOLLOW_MS]
            if now_ms % 200 == 0 and random.random() >= loss:
                wait_ms = now_ms - min(followed[member], default=now_ms)
                if admits_restarts and now_ms - started_ms[member] < FOLLOW_MS:
                    wait_ms = FOLLOW_MS
                asked_ms = now_ms - random.randrange(delay_ms)
                replies.append((now_ms + random.randrange(delay_ms), member, asked_ms, wait_ms))
        for _, member, asked_ms, wait_ms in sorted(reply for reply in replies if reply[0] <= now_ms):
            expiry.note_report(member, asked_ms / 1000, wait_ms)
        replies = [reply for reply in replies if reply[0] > now_ms]
        newest = max((version for version in hidden if version < now_ms - HIDDEN_MS_MAX - 1), default=0)
        if random.random() < 0.05 and expiry.expired_up_to() < newest:
            return False
    return True
