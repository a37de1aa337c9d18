"""The rules for access tokens, which only a cluster has."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from tests.specification.machine import keys, prefixes, step
from tests.specification.model.state import Policy, Refused
from tests.specification.rules.operations import CLASSES, drawn
from tests.specification.rules.writes import WriteRules

REVOCATION_S = 5.0
"""Every node rejects a revoked token within this time."""

grants = st.lists(st.tuples(st.sampled_from(["write", "read", "admin", "lock"]), prefixes), max_size=4, unique=True)


def has_token(machine: TokenRules) -> bool:
    return machine.token is not None and machine.token[0] in machine.model.tokens


class TokenRules(WriteRules):
    def __init__(self) -> None:
        super().__init__()
        self.token: tuple[str, str] | None = None
        """The name and the secret of the newest access token."""

    @step(when=lambda self: self.store.is_cluster and not has_token(self), granted=grants)
    def create_token(self, granted: list[tuple[str, str]]) -> None:
        name = f"token-{len(self.steps)}"
        options = [f"--allow={permission}:{prefix}".removesuffix(":") for permission, prefix in granted]
        self.token = name, self.command("token", "create", name, *options)["token"]
        self.model.tokens[name] = set(granted)

    @step(when=has_token, fields=drawn(*CLASSES), as_transaction=st.booleans())
    def operation_with_token(self, fields: dict[str, Any], as_transaction: bool) -> None:
        client, operation = self._switch_to_token(), self.resolve(fields)
        if as_transaction:
            self.run_transaction([operation], client)
        else:
            self.run_alone(operation, client)
        self._switch_back(client)

    @step(when=has_token, key=keys, prefix=prefixes)
    def manage_history_with_token(self, key: str, prefix: str) -> None:
        client = self._switch_to_token()
        self.check_history(key, client)
        self.check(lambda: self.model.erase_history(key), client.erase_history, key)
        self.check(lambda: self.model.set_policy(prefix, Policy(3)), client.set_policy, prefix, keep_versions=3)
        self._switch_back(client)

    @step(when=has_token, key=keys)
    def revoke_token(self, key: str) -> None:
        name, secret = self.token
        self.command("token", "revoke", name)
        del self.model.tokens[name]
        self.settle(REVOCATION_S)
        self.compare("put", Refused("NotAllowed"), self.call(self.store.connect(secret).put, key, b"1"))

    def _switch_to_token(self) -> Any:
        self.model.caller, secret = self.token
        return self.store.connect(secret)

    def _switch_back(self, client: Any) -> None:
        self.model.caller = self.root
        self.succeed(client.close)
