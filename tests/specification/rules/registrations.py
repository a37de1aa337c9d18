"""The rules for registered keys, which the client renews in the background."""

from typing import Any

from tests.specification.machine import step
from tests.specification.model.state import Refused, Registration
from tests.specification.rules.writes import WriteRules

TTL_S = 15.0


class RegistrationRules(WriteRules):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.registered: tuple[Registration, Any] | None = None

    @step("Client.register", "Registration.start", when=lambda self: not self.registered and self.dice.has_short_ttls)
    def register(self) -> None:
        key, content_type = self.key(), self.dice.content_type()
        if self.model.may("write", key) and not self.model.may("read", key):
            return
        registration = self.succeed(self.client.register, key, b"r", ttl=TTL_S, content_type=content_type)
        expected = self.predict(lambda: self.model.register(key, b"r", TTL_S, content_type))
        started = self.call(registration.start)
        if isinstance(expected, Refused) or isinstance(started, Exception):
            self.compare("start", expected, started)
        else:
            self.registered = expected, registration
            self.compare("is_registered", True, registration.is_registered)

    @step(when=lambda self: self.registered, has_caller=False)
    def wait_for_renewal(self) -> None:
        """The key may have been deleted or overwritten meanwhile."""
        expected, registration = self.registered
        if self.dice.chance(0.5):
            self.run_alone(self.plain_operation("put", "delete", key=expected.key))
        if (left_s := expected.renews_at - self.model.now) <= self.store.wait_s_max and self.environment.is_virtual:
            self.settle(left_s)
            self.compare("is_registered", self.model.holds_key(expected), registration.is_registered)

    @step("Registration.close", when=lambda self: self.registered, weight=0.5, has_caller=False)
    def unregister(self) -> None:
        if self.registered:
            (expected, registration), self.registered = self.registered, None
            self.check(lambda: self.model.unregister(expected), registration.close)
            self.compare("is_registered", False, registration.is_registered)

    def stop_renewals(self) -> None:
        self.settle()
        self.unregister()

    def disconnect(self) -> None:
        self.stop_renewals()
        super().disconnect()
