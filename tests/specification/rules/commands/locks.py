"""The rules for `kvstore lock`, `kvstore elect`, `kvstore vote` and `kvstore token whoami`."""

import json

from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.rules.commands.base import CommandClient, flags, found
from tests.specification.rules.documents import duration, without
from tests.specification.rules.leases import DEFAULT_TTL_S, Lease, LeaseRules, has_leases
from tests.specification.rules.tokens import PERMISSIONS, has_tokens

WAIT_S = 0.5


class LockCommandRules(CommandClient, LeaseRules):
    @step(weight=4)
    def acquire_command(self) -> None:
        name, holder, is_election = self.lock_name(), self.draw_holder(), self.dice.chance(0.35)
        permits, wait = 1 if is_election else self.draw_permits(name), self.dice.one_of(None, None, WAIT_S)
        self.settle(quiet_s=2 * WAIT_S)
        options = flags(ttl=holder.ttl != DEFAULT_TTL_S and duration(self.dice, holder.ttl), wait=wait)
        if is_election:
            command, fields = "elect campaign", {"leader": holder.owner}
            options += flags(candidate=holder.owner)
        else:
            command, fields = "lock acquire", {"owner": holder.owner}
            options += flags(owner=holder.owner, permits=permits > 1 and permits)
        refused = self.predict(lambda: self.model.check_acquire(name, permits))
        shown = self.check_command(
            refused or fields | {"name": name, "ttl": f"{holder.ttl:g}s"}, command, name, *options
        )
        if shown:
            lease = self.add_lease(name, holder, permits, shown.term if is_election else shown.fence, shown.token)
            if holder.ttl == DEFAULT_TTL_S:
                self._use(lease, releases=True)
        elif "holder" in refused.attributes:
            self.compare("the wait for a lock", wait or 0.0, self.environment.now() - self.model.now)

    @step(when=has_leases, weight=3)
    def renew_or_release_command(self) -> None:
        lease = self.dice.recent(self.leases)
        self._use(lease, releases=self.dice.chance(0.5))
        self._show(lease.name)

    def _use(self, lease: Lease, *, releases: bool) -> None:
        commands = {"lock release": "released", "elect resign": "resigned"}
        if not releases:
            commands = {"lock renew": "renewed", "elect renew": "renewed"}
        command = self.dice.choice([*commands])
        arguments, inputs = self.dice.one_of(
            ([lease.token], {}),
            (["-"], {"stdin": f"{lease.token}\n".encode()}),
            ([], {"KVSTORE_LOCK_TOKEN": lease.token}),
        )
        refused = self.predict(lambda: self.use_lease(lease, releases=releases))
        self.check_command(
            refused or {"name": lease.name, commands[command]: True}, command, lease.name, *arguments, **inputs
        )

    def _show(self, name: str) -> None:
        if self.model.locks[name].permits == 1 and self.dice.chance(0.4):
            command, expected = "elect leader", self.predict(lambda: found(self.leader_fields(name)))
        else:
            command, expected = "lock show", self.predict(lambda: self.lock_fields(found(self.model.lock_info(name))))
        if shown := self.check_command(expected, command, name):
            self.check_time_left(name, (shown.holders or [shown])[0].expires_in)

    @step(weight=2)
    def show_locks_commands(self) -> None:
        self._show(self.lock_name())
        prefix = self.dice.one_of("", "", "a", "a/", "a/lock/", "l")
        expected = self.predict(lambda: {"locks": [*map(self.lock_fields, self.model.held_locks(prefix))]})
        self.check_command(expected, "lock list", prefix)

    @step(weight=1.5)
    def vote_command(self) -> None:
        name, candidate, value = self.lock_name(), self.dice.choice("xy"), self.dice.one_of(None, 0, [1, "é"])
        if self.dice.chance(0.35):
            self.check_command(
                self.predict(lambda: without(found(self.model.vote_result(name)), "is_new")), "vote", name
            )
        else:
            ttl = self.dice.ttl()
            expected = self.predict(lambda: self.model.vote(name, candidate, value, ttl))
            options = flags(value=value is not None and json.dumps(value), ttl=ttl and f"{ttl:g}s")
            self.check_command(expected, "vote", name, candidate, *options)

    @step(when=has_tokens)
    def whoami_command(self) -> None:
        shown = self.check_command({"name": self.model.caller, "expires_at": None, "rate": None}, "token whoami")
        grants = self.model.tokens.get(self.caller.token, {(permission, "") for permission in PERMISSIONS})
        expected = {f"{permission}:{prefix}" for permission, prefix in grants}
        require(set(shown.allow) == expected, "`kvstore token whoami` shows wrong permissions", (shown, expected))
