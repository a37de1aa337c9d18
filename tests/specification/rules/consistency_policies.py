"""The consistency settings of policies: the defaults that they give a call, and the writes that they refuse.

The rules use keys outside the model, and compare each call's receipt with what the manual promises.
"""

from typing import Any

import kvstore
from tests.specification.comparison import require
from tests.specification.model.state import Refused
from tests.specification.rules.applications import ApplicationRules, application_step

LEVELS = ("eventual", "weak", "strong")
CHOICES = {
    "consistency": ("eventual", "weak", "weak", "strong"),
    "r": (1, "quorum", "all"),
    "w": (1, "quorum", "all"),
    "writes_need": ("strong", "quorum", "all"),
}
DELIVERY_S = 1.0
"""A weak increment or append is applied within this time."""


class ConsistencyPolicyRules(ApplicationRules):
    steps_per_example = 24

    def _new_prefix(self, **settings: Any) -> str:
        prefix = f"tuned-{next(self.environment.numbers)}/"
        self._set(prefix, settings)
        return prefix

    def _set(self, prefix: str, settings: dict[str, Any]) -> None:
        expected = {"prefix": prefix, **dict.fromkeys(CHOICES), **settings}
        self.compare("a new policy", expected, self.call(self.client.set_policy, prefix, **settings))

    def _draw_settings(self) -> dict[str, Any]:
        return {name: self.dice.choice(choices) for name, choices in self.dice.some(CHOICES.items(), 1, 4)}

    def _count(self, count: int | str) -> int:
        n = self.store.replicas
        return {"quorum": n // 2 + 1, "all": n}[count] if isinstance(count, str) else count

    def _at_level(self, level: str) -> dict[str, Any]:
        """Return the receipt of a call with this default level. A file is always strong."""
        return {"receipt": {"level": level if self.store.is_cluster else "strong"}}

    def _served(self, level: str, *counts: int | str) -> dict[str, Any]:
        """Return the receipt of a call that needs each of these numbers of replicas. A file has nothing to tune."""
        needed = max(map(self._count, (*counts, "quorum" if level == "strong" else 1)))
        return {"receipt": {"level": level, "needed": needed}} if self.store.is_cluster else {}

    def _expected_write(self, settings: dict[str, Any], level: str | None, w: int | str | None) -> Any:
        need = settings.get("writes_need") if self.store.is_cluster else None
        least = {None: 1, "strong": "quorum"}.get(need, need)
        if need == "strong" and level not in (None, "strong"):
            return Refused("BadRequest")
        level = level or ("strong" if need == "strong" else settings.get("consistency", "strong"))
        if w and self._count(w) < max(self._count(least), self._count("quorum") if level == "strong" else 1):
            return Refused("BadRequest")
        return self._served(level, w or settings.get("w", 1), least)

    @application_step()
    def set_policy_for_a_pattern(self) -> None:
        """A prefix has no wildcards, so one that looks like a pattern needs `literal`."""
        prefix = f"tuned-{next(self.environment.numbers)}/{self.dice.one_of('*', '*/orders/', ' ')}"
        change = self.dice.one_of(self.client.set_policy, self.client.update_policy)
        self.compare("a policy for a pattern", Refused("BadRequest"), self.call(change, prefix, r=1))
        self.compare("a literal prefix", {"prefix": prefix, "r": 1}, self.call(change, prefix, r=1, literal=True))
        self.compare("the removal of a literal prefix", True, self.call(self.client.remove_policy, prefix))

    @application_step(weight=4)
    def use_defaults_of_prefix(self) -> None:
        """Each setting comes from the longest prefix that sets it, and applies unless the call names its own."""
        outer, inner = self._draw_settings(), self._draw_settings()
        prefix = self._new_prefix(**outer)
        self._set(f"{prefix}inner/", inner)
        for key, settings in ((f"{prefix}key", outer), (f"{prefix}inner/key", outer | inner)):
            self.succeed(self.client.put, key, "first", consistency="strong", w="all")
            level, w = self.dice.one_of(None, None, *LEVELS), self.dice.one_of(None, None, *CHOICES["w"])
            expected = self._expected_write(settings, level, w)
            self.compare(
                "a write under a policy", expected, self.call(self.client.put, key, "2", consistency=level, w=w)
            )
            self.settle()
            level = self.dice.one_of(None, None, *LEVELS)
            read = self._served(level or settings.get("consistency", "strong"), settings.get("r", 1))
            read["value"] = b"first" if isinstance(expected, Refused) else b"2"
            self.compare("a read under a policy", read, self.call(self.client.get, key, consistency=level))

    @application_step()
    def need_strong_level_under_weak_prefix(self) -> None:
        key, strong = self._new_prefix(consistency="weak") + "key", self._served("strong")
        self.compare("a conditional write", strong, self.call(self.client.put, key, "1", create=True))
        self.compare(
            "a write with an idempotency key", strong, self.call(self.client.put, key, "2", idempotency_key=key)
        )
        client = self.new_client(consistency="strong")
        self.compare("an append of a strong client", strong, self.call(client.append, key, "3"))

    @application_step()
    def break_a_rule_of_a_policy(self) -> None:
        """The error names the policy that the setting comes from, which need not be the key's nearest one."""
        if not self.store.has_history:
            return
        prefix = self._new_prefix(value_bytes_max=2)
        self._set(f"{prefix}inner/", {"keep_versions": 2})
        key, write = f"{prefix}inner/key", self.dice.one_of(self.client.put, self.client.append)
        for error, policy in (
            (self.call(write, key, "large", consistency="strong"), prefix),
            (self.call(self.client.put, key, "1", consistency="weak"), f"{prefix}inner/"),
        ):
            named = getattr(error, "fields", {}).get("policy")
            require(named == policy, "an error does not name the policy that has caused it", error)

    @application_step()
    def read_several_prefixes(self) -> None:
        """A request that covers several prefixes uses the strongest of their defaults."""
        levels = [self.dice.choice(LEVELS) for _ in range(2)]
        keys = [self._new_prefix(consistency=level) + "key" for level in levels]
        expected = self._at_level(max(levels, key=LEVELS.index))
        for operations in ([kvstore.Put(key, "1") for key in keys], [*map(kvstore.Get, keys)]):
            self.compare("a batch over two prefixes", [expected] * 2, self.call(self.client.batch, operations))
            self.settle()

    @application_step(weight=2)
    def lose_responses_beside_weak_prefix(self) -> None:
        """The client's own retries neither strengthen a write nor repeat it, and stay on for other prefixes."""
        prefix, loop = self._new_prefix(consistency="weak"), self.environment.loop
        self._set(f"{prefix}stock/", {"consistency": "strong"})
        client = self.new_client(routing=False)
        self.compare("a put under a weak prefix", self._served("weak"), self.call(client.put, f"{prefix}cart", "1"))
        loop.loses_next_response = self.can_lose_responses
        self.compare("a strong put beside it", self._served("strong"), self.call(client.put, f"{prefix}stock/1", "1"))
        log = f"{prefix}log"
        self.compare("an append under a weak prefix", self._at_level("weak"), self.call(client.append, log, "a"))
        loop.loses_next_response = self.can_lose_responses
        result = self.call(client.append, log, "b")
        self.settle(DELIVERY_S)
        allowed = ("a", "ab") if isinstance(result, kvstore.OutcomeUnknown) else ("ab",)
        text = self.succeed(client.get, log, consistency="strong").text
        require(text in allowed, "a retried append was lost or applied twice", (result, text))
