"""The rules for `kvstore copy` to a standby, which has keys and policies of its own."""

from dataclasses import replace
from typing import Any

from tests.specification.comparison import compare, require
from tests.specification.machine import Subject, step
from tests.specification.model.copies import EXPIRY_ERROR_S, SAME_EXPIRY_S, Copy
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules.writes import WriteRules
from tests.specification.stores.targets import File, Node
from tests.specification.world import KEYS

COPY_S = 1.5
"""A copy of a few keys ends within this time, and a copy that follows catches up within it."""


class CopyRules(WriteRules):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._standby: Subject | None = None
        self._source: Subject | None = None

    def deadlines(self) -> set[float]:
        others = [each.model.deadlines() for each in (self._standby, self._source) if each and each is not self.subject]
        return super().deadlines().union(*others)

    @property
    def standby(self) -> Subject:
        if self._source is not self.subject or self._standby is None:
            is_node = self.environment.is_virtual and self.dice.chance(0.3)
            self._source, self._standby = self.subject, self.new_subject((Node if is_node else File)(self.environment))
            self._standby.store.tolerance_s = max(self.store.tolerance_s, EXPIRY_ERROR_S)
            self.succeed(self._standby.store.connect().policies)  # This creates the file.
        return self._standby

    def _draw_copy(self, **fixed: bool) -> Copy:
        """Choose the options of a copy, after the standby has had a few writes of its own."""
        with self.visiting(standby := self.standby):
            for _ in range(self.dice.randint(0, 3)):
                self._write_to_standby()
                self.settle()
        options = {"deletes": self.dice.chance(0.5), "has_policies": self.store.has_history and self.dice.chance(0.4)}
        self.settle(quiet_s=COPY_S)
        standby.model.advance(self.model.now)
        copy = Copy(self.model, standby.model, self.dice.prefix(), **options | fixed)
        return replace(copy, has_policies=False) if copy.inherits_policy() or copy.may_raise_a_limit() else copy

    def _write_to_standby(self) -> None:
        """Write something that differs from the source in one respect only, or anything else."""
        if self.dice.chance(0.1):
            self.change_policy(self.dice.prefix(), self.draw_policy())
        elif (change := self._source.model.current(key := self.key())) and self.dice.chance(0.6):
            same = vars(self.model.rewriting(change))
            difference = self.dice.one_of(
                {"content_type": "text/css"}, {"ttl": None if same["ttl"] else 50.0}, {"ttl": 50.0}, {}
            )
            if same["ttl"] is None or same["ttl"] > 1:
                self.run_alone(Operation(**same | difference))
        else:
            self.run_alone(self.plain_operation("put", "put", "delete", key=key))

    def _run(self, copy: Copy, *flags: str, **options: Any) -> Any:
        flags += ("--delete",) * copy.deletes + ("--policies",) * copy.has_policies
        flags += ("--no-votes",) * (not self.model.may_all("lock", "") or not self.model.may_all("read", ""))
        addresses = self.store.address, self._standby.store.address
        variables = {"KVSTORE_TO_TOKEN": self._standby.store.token or ""}
        return self.command("copy", *addresses, "--prefix", copy.prefix, *flags, "-o", "json", **variables, **options)

    def _is_refused(self, copy: Copy, *flags: str) -> bool:
        check = copy.check_permissions if "--check" in flags else copy.check_losses
        if isinstance(refused := self.predict(check), Refused):
            self._run(copy, *flags, code=refused)
        return refused is not None

    def _check_standby(self) -> None:
        with self.visiting(self._standby):
            self.check(self.model.policies, self.client.policies)

    def _drop_standby(self) -> None:
        self._standby.store.close()
        self._standby = None

    @step(weight=3)
    def copy(self) -> None:
        copy = self._draw_copy()
        if self._is_refused(copy):
            self._check_standby()
        else:
            self._copy(copy)

    def _copy(self, copy: Copy) -> None:
        self.seen["copy into a target with keys"] += bool(copy.target.live_keys(copy.prefix))
        counts = copy.run()
        report = self._run(copy, code=9 if counts["refused"] else 0).json
        require(counts == {name: report[name] for name in counts}, "the report of a copy differs", (counts, report))
        self._check_standby()
        if counts["refused"]:  # The next copy would resume this one, which the model does not describe.
            self._drop_standby()

    @step(weight=1.5)
    def compare_with_standby(self) -> None:
        copy = self._draw_copy(deletes=False)
        if self._is_refused(copy, "--check"):
            return
        if self.dice.chance(0.5) and not self._is_refused(copy):
            self._copy(copy)
            copy = self._draw_copy(deletes=False, has_policies=False)
            if self._is_refused(copy, "--check"):
                return
        different = copy.reported(copy.different_keys() + copy.surplus_keys())
        report = self._run(copy, "--check", code=0 if copy.has_same_policies() and not different else 9).json
        self.compare("the differences", different, report["different"])

    @step(when=lambda self: self.environment.is_virtual)
    def follow(self) -> None:
        """A copy that follows transfers each later change, and the last ones when it is stopped."""
        copy = self._draw_copy(deletes=True)
        if self._is_refused(copy, "--follow") or any(each.value_bytes_max for each in self._policies()):
            return

        def catch_up() -> None:
            copy.target.advance(self.model.now)
            copy.run()

        def change_the_source() -> None:
            catch_up()
            self.settle(COPY_S)
            self._check_standby()
            for _ in range(self.dice.randint(1, 4)):
                self.run_within_step(self.dice.one_of("put", "delete", "atomic_operation", "transaction"))
            self.settle(quiet_s=2 * COPY_S)
            catch_up()

        self._run(copy, "--follow", meanwhile=change_the_source)
        self._compare_values(copy)

    @step(when=lambda self: self.environment.is_virtual and self.store.has_history, weight=0.5, has_caller=False)
    def copy_touches(self) -> None:
        """A touch adds as little to a quota in the standby as in the source."""
        source, target = (self.new_subject(self.dice.one_of(File, Node)(self.environment)) for _ in range(2))
        keys, clients = self.dice.some(KEYS, 1, 3), [each.store.connect() for each in (source, target)]
        command = ("copy", source.store.address, target.store.address, "--policies", "-o", "json")
        tokens = {"KVSTORE_TOKEN": source.store.token or "", "KVSTORE_TO_TOKEN": target.store.token or ""}
        self.succeed(clients[0].set_policy, "", keep_versions=10, bytes_max=100_000)
        self.command(*command, **tokens)
        self.succeed(clients[0].put_many, dict.fromkeys(keys, b"value"))
        self.command(*command, **tokens)
        for number, ttl in enumerate((200, 100, self.dice.one_of(300, None))):
            for key in keys:
                self.succeed(clients[0].touch, key, ttl)
            self.succeed(clients[0].put, "other", b"%d" % number)
            self.command(*command, **tokens)
            for key in keys:
                left_s = self.succeed(clients[1].get, key).expires_in
                require(abs((left_s or 0) - (ttl or 0)) < SAME_EXPIRY_S, "a copy missed a touch", (ttl, left_s))
        self.settle(COPY_S)
        used = [self.succeed(client.policies)[0].bytes_used for client in clients]
        self.compare("the usage of a quota in the standby", *used)
        source.store.close()
        target.store.close()

    def _policies(self) -> list[Any]:
        return [*self.model.state.policies.values(), *self._standby.model.state.policies.values()]

    def _compare_values(self, copy: Copy) -> None:
        """Compare the standby without versions, because it may have had any of the intermediate values, and drop it."""
        self.settle()
        found = self.succeed(self._standby.store.connect().list, values=True)
        copy.target.advance(self.model.now)
        names = ("key", "value", "content_type", "expires_in")
        expected = [{name: each[name] for name in names} for each in copy.target.listing()]
        compare("the standby", expected, found, copy.target, SAME_EXPIRY_S)
        self._drop_standby()

    @step(weight=0.5)
    def copy_to_promoted_standby(self) -> None:
        copy, store = self._draw_copy(), self._standby.store
        if self.predict(copy.check_permissions) is None:
            self.command("promote", store.address, "-o", "json", KVSTORE_TOKEN=store.token or "")
            self._run(copy, code=4)
            self._check_standby()
            self.command("demote", store.address, "-o", "json", KVSTORE_TOKEN=store.token or "")

    @step(when=lambda self: self.environment.is_virtual, weight=0.2, has_caller=False)
    def copy_from_emptied_source(self) -> None:
        """The copy stops before it deletes what may be the last copy of the data."""
        source, target = self.new_subject(Node(self.environment)), self.new_subject(File(self.environment))
        command = ("copy", source.store.address, target.store.address, "--delete", "-o", "json")
        with self.visiting(source):
            self.run_alone(Operation("put", self.key(), b"1"))
            target.model.advance(self.model.now)
            Copy(source.model, target.model, "", deletes=True, has_policies=False).run()
            self.command(*command)
        source.store.restart(loses_data=True)
        self.command(*command, code=4, KVSTORE_TOKEN=source.store.token)
        source.store.close()
        with self.visiting(target):
            self.check(self.model.listing, self.client.list, values=True)
