"""The secrets of one access token, and when each stops working. Times are in seconds."""

from math import inf


class Secrets:
    def __init__(self, secret: str, expires_at: float) -> None:
        self.current = secret
        self.ends = {secret: expires_at}

    def valid(self, now: float) -> set[str]:
        return {secret for secret, end in self.ends.items() if now < end}

    def is_kept(self, now: float, expired_kept_s: float) -> bool:
        return now < self.ends[self.current] + expired_kept_s

    def extend(self, now: float, lifetime_s: float | None, grace_s: float | None) -> None:
        """An expired token works again, but an old secret that has ended does not."""
        if lifetime_s is not None:
            self.ends[self.current] = now + lifetime_s
        for secret in self.valid(now) - {self.current}:
            end = self.ends[secret] if grace_s is None else now + grace_s
            self.ends[secret] = min(end, self.ends[self.current])

    def rotate(self, now: float, secret: str, lifetime_s: float | None, grace_s: float) -> None:
        """Only the replaced secret gets the grace period, but a grace period of 0 ends every old secret."""
        replaced, self.current = self.current, secret
        self.ends[secret] = self.ends[replaced]
        if replaced in self.valid(now):
            self.ends[replaced] = now + grace_s
        self.extend(now, lifetime_s, None if grace_s else 0)

    def revoke(self) -> None:
        self.ends = dict.fromkeys(self.ends, -inf)
