"""Registered keys, which a client rewrites after each third of their TTL."""

from tests.specification.model.keys import Keys, Operation
from tests.specification.model.state import Registration


class Registrations(Keys):
    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.registrations: list[Registration] = []

    def register(self, key: str, value: bytes, ttl: float, content_type: str | None) -> Registration:
        registration = Registration(key, value, ttl, self.now + ttl / 3, content_type, self.caller)
        self._write_as_owner(registration, _put_of(registration))
        self.registrations.append(registration)
        return registration

    def holds_key(self, registration: Registration) -> bool:
        current = self.current(registration.key)
        return current is not None and current.owner is registration

    def unregister(self, registration: Registration) -> None:
        """Delete the key, unless another client has overwritten it."""
        if self.holds_key(registration):
            self._write_as_owner(registration, Operation("delete", registration.key))
        self.registrations.remove(registration)

    def advance(self, now: float) -> None:
        """Let time pass. A registration also rewrites a key that is gone, but not another client's value."""
        while due := [each for each in self.registrations if each.renews_at <= now]:
            registration = min(due, key=lambda each: each.renews_at)
            self.move_clock(registration.renews_at)
            if self.holds_key(registration) or not self.current(registration.key):
                self._write_as_owner(registration, _put_of(registration))
            registration.renews_at += registration.ttl / 3
        self.move_clock(now)

    def deadlines(self) -> set[float]:
        renewals = {each.renews_at - past for each in self.registrations for past in (0, each.ttl / 3)}
        return super().deadlines() | renewals

    def _write_as_owner(self, registration: Registration, operation: Operation) -> None:
        caller, self.caller = self.caller, registration.token
        try:
            self.transact([operation])
        finally:
            self.caller = caller


def _put_of(each: Registration) -> Operation:
    return Operation("put", each.key, each.value, each.content_type, each.ttl, owner=each)
