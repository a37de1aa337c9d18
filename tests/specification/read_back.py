"""Reads back the policies, histories, locks, votes and tokens that a step has changed. The audit covers the keys.

The changes come from the model, so no rule can forget one. Nothing else is read, which leaves expired values and cold
caches for later steps.
"""

from collections.abc import Iterator
from typing import Any

from kvstore import NotFound
from tests.specification.comparison import require
from tests.specification.machine import Machine
from tests.specification.model.state import Policy
from tests.specification.model.store import Model

Read = tuple[str, ...]
"""The name of a client method, followed by its arguments."""


class ReadBack:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._checked: dict[Read, Any] = {("policies",): []}
        self._checked_tokens: set[str] = set()

    def check(self) -> None:
        machine = self._machine
        for read, expected in [*_expected_reads(machine.model)]:
            if expected != self._checked.get(read):
                self._checked[read] = expected
                method, *arguments = read
                found = machine.call(getattr(machine.client, method), *arguments)
                machine.compare(f"after the step, {method}", expected, None if isinstance(found, NotFound) else found)
        if machine.model.tokens.keys() != self._checked_tokens:
            self._check_tokens()

    def _check_tokens(self) -> None:
        machine = self._machine
        tokens = machine.command("token", "list", "-o", "json").json["tokens"]
        listed = {token["name"]: {*token["allow"]} for token in tokens}
        for name in self._checked_tokens - machine.model.tokens.keys():
            require(name not in listed, "a revoked token is still listed", name)
        for name, grants in machine.model.tokens.items():
            allowed = {f"{action}:{machine.store.namespace}{prefix}" for action, prefix in grants}
            machine.compare("the permissions of a token", allowed, listed.get(name))
        self._checked_tokens = {*machine.model.tokens}


def _expected_reads(model: Model) -> Iterator[tuple[Read, Any]]:
    prefixes = sorted({*model.state.policies, *(prefix for prefix, _ in model.quotas)})
    yield ("policies",), [_settings(model, prefix) for prefix in prefixes]
    for name in model.locks:
        yield ("lock_info", name), model.lock_info(name)
    for name in model.votes:
        yield ("vote_result", name), model.vote_result(name)
    for key in sorted(model.state.values.keys() - model.expired_keys()):
        if (entries := model.entries(key)) or model.state.history_policy(key):
            yield ("history", key), [{"value": each.value, "version": each.version} for each in entries]
        else:
            yield ("history", key), None


def _settings(model: Model, prefix: str) -> dict[str, Any]:
    quota = {f"{unit}_max": model.quotas.get((prefix, unit)) for unit in ("keys", "bytes")}
    return {"prefix": prefix, **vars(model.state.policies.get(prefix, Policy())), **quota}
