"""The rules for managing access tokens, which only a cluster has. All other rules use these tokens."""

import kvstore
from tests.specification.comparison import require
from tests.specification.machine import Caller, Machine, step
from tests.specification.model.state import Refused
from tests.specification.world import KEYS

PERMISSIONS = ("read", "write", "lock", "admin")
PREFIXES = ("", "", "a", "a/", "a/", "a/b/")
SEPARATE_PREFIXES = ("a/1", "a/b/", "a0")
REVOCATION_S = 5.0
"""Every node rejects a revoked token within this time."""
LIFETIME_S = 2
RATE_PER_S = 3


def has_tokens(machine: Machine) -> bool:
    return machine.store.is_cluster


class TokenRules(Machine):
    def begin(self) -> None:
        super().begin()
        if self.store.is_cluster:
            for lacking in ("read", self.dice.one_of("write", "write", "lock", "admin")):
                self._create({(permission, "") for permission in PERMISSIONS if permission != lacking})
            prefix = self.dice.choice(PREFIXES[2:])
            self._create({(permission, prefix) for permission in PERMISSIONS})
            self._create({(permission, each) for permission in PERMISSIONS[:2] for each in SEPARATE_PREFIXES})
            self._create(self._draw_grants())

    def _draw_grants(self) -> set[tuple[str, str]]:
        count = self.dice.randint(1, 5)
        return {(self.dice.choice(("read", "write", *PERMISSIONS)), self.dice.choice(PREFIXES)) for _ in range(count)}

    def _may_manage(self, grants: set[tuple[str, str]]) -> bool:
        """A token manages those whose permissions all lie within its `admin` prefixes."""
        model = self.model
        return all(model.may_all("admin", prefix) or (prefix and model.may("admin", prefix)) for _, prefix in grants)

    def _create(self, grants: set[tuple[str, str]], *options: str) -> str | None:
        name = f"token-{self.dice.getrandbits(24)}"
        allowed = [
            f"--allow={permission}:{self.store.namespace}{prefix}".removesuffix(":")
            for permission, prefix in sorted(grants)
        ]
        command = ("token", "create", name, *allowed, "--offline=1h", *options, "-o", "json")
        if not self._may_manage(grants):
            self.command(*command, code=Refused("NotAllowed"))
            return None
        self.subject.secrets[name] = self.command(*command).json["token"]
        self.model.tokens[name] = grants
        return name

    @step(when=has_tokens, weight=0.3)
    def create_token(self) -> None:
        self._create(self._draw_grants())
        admins = [name for name, grants in self.model.tokens.items() if any(each == "admin" for each, _ in grants)]
        if admins:  # It is refused each permission that reaches beyond its own prefixes.
            self.become(Caller(self.dice.choice(admins)))
            for prefix in sorted({*PREFIXES}):
                if not self._may_manage(grants := {(self.dice.choice(PERMISSIONS), prefix)}):
                    self._create(grants)

    @step(when=has_tokens, weight=0.3)
    def list_tokens(self) -> None:
        if not self.model.may_any("admin", ""):
            self.command("token", "list", "-o", "json", code=Refused("NotAllowed"))
            return
        listed = {each["name"] for each in self.command("token", "list", "-o", "json").json["tokens"]}
        expected = {name for name, grants in self.model.tokens.items() if self._may_manage(grants)}
        require(listed & self.model.tokens.keys() == expected, "`token list` shows wrong tokens", (listed, expected))

    @step(when=lambda self: len(self.model.tokens) > 1, weight=0.15)
    def revoke_token(self) -> None:
        name = self.dice.choice(sorted(self.model.tokens))
        if not self._may_manage(self.model.tokens[name]):
            self.command("token", "revoke", name, "-o", "json", code=Refused("NotAllowed", "NotFound"))
            return
        self.disconnect()
        self.command("token", "revoke", name, "-o", "json")
        self._check_rejected(name, REVOCATION_S)

    @step(when=has_tokens, weight=0.15)
    def outlive_token(self) -> None:
        if name := self._create({("read", "a/b/")}, f"--expires={LIFETIME_S}s"):
            self.become(Caller(name))
            self.check(lambda: self.model.current("a/b/2") is not None, self.client.exists, "a/b/2")
            self._check_rejected(name, LIFETIME_S + 1)

    @step(when=lambda self: has_tokens(self) and self.environment.is_virtual, weight=0.2, has_caller=False)
    def exceed_token_rate(self) -> None:
        """An idle token may send one second's requests at once. A client then waits, if its timeout allows."""
        name = self._create({("read", "")}, f"--rate={RATE_PER_S}/s")
        self.become(self.any_caller()._replace(token=name))
        client = self.new_client(endpoints=self.store.endpoints[0], routing=False)
        del self.model.tokens[name]
        self.become(Caller())
        self.settle(quiet_s=3)
        for _ in range(RATE_PER_S - (operations := self.dice.randint(1, RATE_PER_S))):
            self.succeed(client.exists, "a")
        self.succeed(self.dice.one_of(client.batch, client.txn), [kvstore.Get(key) for key in KEYS[:operations]])
        self.compare("a call beyond the rate", Refused("Overloaded"), self.call(client.exists, "a", timeout=0.1))
        self.succeed(client.exists, "a")
        waited_s = self.environment.now() - self.model.now
        require(0.99 / RATE_PER_S <= waited_s <= 2, "a call beyond the rate waited for a wrong time", waited_s)
        self.succeed(client.close)
        self.command("token", "revoke", name, "-o", "json")

    def _check_rejected(self, name: str, after_s: float) -> None:
        self.become(self.any_caller()._replace(token=name))
        client = self.new_client()
        del self.model.tokens[name]
        self.become(Caller())
        self.settle(after_s)
        self.compare("a call with an invalid token", Refused("NotAllowed"), self.call(client.exists, "a/b/2"))
        self.compare("a call with an invalid token", Refused("NotAllowed"), self.call(client.put, "a/b/2", b""))
