"""The rules for registered keys, which the client renews in the background."""

from __future__ import annotations

from tests.specification.machine import Machine, keys, step
from tests.specification.model.state import Registration

TTL_S = 24.0


class RegistrationRules(Machine):
    def __init__(self) -> None:
        super().__init__()
        self.registered: tuple[Registration, object] | None = None

    @step("Client.register", "Registration.start", when=lambda self: not self.registered, key=keys)
    def register(self, key: str) -> None:
        registration = self.succeed(self.client.register, key, b"r", ttl=TTL_S)
        self.succeed(registration.start)
        self.registered = self.model.register(key, b"r", TTL_S), registration
        self.compare("is_registered", True, registration.is_registered)

    @step("Registration.close", when=lambda self: self.registered)
    def unregister(self) -> None:
        self.end_registration()

    def end_registration(self) -> None:
        if self.registered:
            (expected, registration), self.registered = self.registered, None
            self.check(lambda: self.model.unregister(expected), registration.close)
            self.compare("is_registered", False, registration.is_registered)

    def disconnect(self) -> None:
        self.end_registration()
        super().disconnect()
