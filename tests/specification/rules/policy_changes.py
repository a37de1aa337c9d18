"""Changes a policy while writes are in flight, or while a member is cut off.

A write that overlaps the change may follow the old or the new policy, so the model cannot predict its result. The rule
checks what must hold in both cases instead, on keys outside the model.
"""

import asyncio
from dataclasses import dataclass
from typing import Any, NamedTuple

import kvstore
from tests.specification.comparison import require
from tests.specification.rules.applications import ApplicationRules, application_step
from tests.specification.rules.outages import DETECTION_S

WRITERS = 3
OVERLAPPING_WRITES = 3
"""Each writer makes this many writes around the change, and one more after it."""
RETRY_DELAY_S = 0.03
"""A policy change takes less than this, so it fits between a lost response and the retry."""
USAGE_DELAY_S = 2.0
"""The usage of a quota is exact after this time."""


class Policy(NamedTuple):
    settings: dict[str, int]
    error: type[Exception] | None = None
    """The error with which the policy refuses every write of this rule."""


NO_POLICY = Policy({})
HISTORY = Policy({"keep_versions": 100})
LARGE_QUOTA = Policy({"keys_max": 100})
FULL_QUOTA = Policy({"bytes_max": 1}, kvstore.QuotaExceeded)
SIZE_LIMIT = Policy({"value_bytes_max": 1}, kvstore.TooLarge)
POLICIES = (NO_POLICY, NO_POLICY, HISTORY, HISTORY, LARGE_QUOTA, LARGE_QUOTA, FULL_QUOTA, SIZE_LIMIT)


@dataclass
class Write:
    """A put creates the key `name`, an append adds `name` to the key "log", and a transaction does both."""

    kind: str
    name: str
    policies: list[Policy]
    """The policies that may have been in force during the write."""
    error: type[Exception] | None = None

    async def run(self, client: Any, prefix: str) -> None:
        key, log, value = prefix + self.name, f"{prefix}log", f"{self.name} ".encode()
        try:
            if self.kind == "txn":
                await client.txn([kvstore.Put(key, value), kvstore.Append(log, value)])
            else:
                await (client.put(key, value) if self.kind == "put" else client.append(log, value))
        except kvstore.KvstoreError as error:
            self.error = type(error)


class PolicyChangeRules(ApplicationRules):
    steps_per_example = 10

    def begin(self) -> None:
        super().begin()
        self.environment.loop.break_delay_s = RETRY_DELAY_S
        self._writers = [self.new_client(node=node, routing=False) for node in range(WRITERS)]

    @application_step(when=lambda self: self.store.has_history)
    def change_policy_during_writes(self) -> None:
        prefix, old = f"busy-{next(self.environment.numbers)}/", self.dice.choice(POLICIES)
        new = self.dice.choice([policy for policy in POLICIES if policy != old])
        self.environment.run(self._set(prefix, old))
        # The retry of a write may then meet the new policy. If that refused it, its outcome would be unknown.
        self.environment.loop.loses_next_response = self.can_lose_responses and not (old.error or new.error)
        writes = self.environment.run(self._write_during_change(prefix, old, new))
        self.note("change of policy", old.settings, new.settings, result=[(each.name, each.error) for each in writes])
        for write in writes:
            require(write.error in [each.error for each in write.policies], "a write followed neither policy", write)
            self.seen["write during a policy change"] += len(write.policies) > 1
        acknowledged = [write for write in writes if not write.error]
        stored = {
            each.key.removeprefix(prefix): each.value for each in self.succeed(self.client.list, prefix, values=True)
        }
        self._check_applied_once(acknowledged, stored)
        if HISTORY in (old, new):
            self._check_recorded(prefix, [each for each in acknowledged if each.policies == [HISTORY]])
        if new in (LARGE_QUOTA, FULL_QUOTA):
            self.settle(USAGE_DELAY_S)
            self.compare("the usage of a new quota", [{"keys_used": len(stored)}], self.call(self.client.policies))
        self.environment.run(self._set(prefix, NO_POLICY))

    @application_step(when=lambda self: self.store.can_cut_off)
    def change_policy_without_a_member(self) -> None:
        """The change binds the strong writes of the majority at once, and those of the member when it returns."""
        prefix, old = f"away-{next(self.environment.numbers)}/", self.dice.choice(POLICIES)
        new = self.dice.choice([policy for policy in POLICIES if policy != old])
        self.environment.run(self._set(prefix, old))
        self.store.cut_off_site()
        self.environment.sleep(DETECTION_S)
        self.compare("a change without a member", None, self.call(self._set, prefix, new, self._writers[0]))
        writes = [Write(self.dice.one_of("put", "append", "txn"), name, [new]) for name in ("majority", "returned")]
        self.environment.run(writes[0].run(self._writers[1], prefix))
        self.store.reconnect_site()
        self.environment.run(writes[1].run(self._writers[-1], prefix))
        self.compare("the writes after a change without a member", [new.error] * 2, [each.error for each in writes])
        if new == HISTORY:
            self._check_recorded(prefix, writes)
        self.store.wait_for_deliveries()
        self.environment.run(self._set(prefix, NO_POLICY))

    async def _set(self, prefix: str, policy: Policy, client: Any = None) -> None:
        client = client or self.client
        if policy.settings:
            await client.set_policy(prefix, **policy.settings, accept_loss=True)
        else:
            await client.remove_policy(prefix)

    async def _write_during_change(self, prefix: str, old: Policy, new: Policy) -> list[Write]:
        writes, in_force = [], [old]

        async def change() -> None:
            if not self.environment.loop.loses_next_response:
                await asyncio.sleep(self.dice.one_of(0.0005, 0.002, 0.005))
            while self.environment.loop.loses_next_response:  # noqa: ASYNC110 - the lost response must be a write's
                await asyncio.sleep(0.0002)
            in_force.append(new)
            await self._set(prefix, new)
            in_force.remove(old)

        async def write_once(client: Any) -> None:
            may_be_retried = self.environment.loop.loses_next_response  # Only an append shows if it ran twice.
            kind = "append" if may_be_retried else self.dice.one_of("put", "append", "txn")
            writes.append(write := Write(kind, f"w{len(writes)}", [*in_force]))
            await write.run(client, prefix)
            write.policies += [policy for policy in in_force if policy not in write.policies]

        async def keep_writing(client: Any) -> None:
            for _ in range(OVERLAPPING_WRITES):
                await write_once(client)
                await asyncio.sleep(self.dice.one_of(0, 0.001))
            await changing
            await write_once(client)

        changing = asyncio.create_task(change())
        await asyncio.gather(*map(keep_writing, self._writers))
        return writes

    def _check_applied_once(self, writes: list[Write], stored: dict[str, bytes]) -> None:
        created = sorted(write.name for write in writes if write.kind != "append")
        self.compare("the list of keys after a policy change", created, sorted(stored.keys() - {"log"}))
        appended = sorted(write.name for write in writes if write.kind != "put")
        self.compare("the log after a policy change", appended, sorted(stored.get("log", b"").decode().split()))

    def _check_recorded(self, prefix: str, writes: list[Write]) -> None:
        for write in writes:
            entries = self.succeed(self.client.history, prefix + (write.name if write.kind == "put" else "log"))
            names = [entry.text.split()[-1] for entry in entries]
            require(write.name in names, "a write is missing from the history", (write, names))
