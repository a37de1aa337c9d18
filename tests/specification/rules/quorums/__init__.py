"""The rule that tries every call that takes `r` or `w`, with every level and every count, while members are down.

Random steps would need many examples to reach each combination. An example here has one step instead, which works
through its share of the calls, so any QUORUM_EXAMPLES examples in a row cover all of them.
"""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import count, islice, product
from typing import Any

from tests.specification.comparison import require
from tests.specification.machine import Caller, step
from tests.specification.model.http import PROBLEMS
from tests.specification.model.keys import Operation
from tests.specification.model.quorums import Quorum, quorum_of, require_replicas
from tests.specification.model.state import Refused
from tests.specification.quick_runs import QUORUM_EXAMPLES
from tests.specification.rules.http.base import json_request
from tests.specification.rules.operations import for_client
from tests.specification.rules.outages import DETECTION_S
from tests.specification.rules.quorums.calls import CALLS, RANGE_METHODS, Attempt, Call
from tests.specification.rules.quorums.local import LocalQuorumChecks
from tests.specification.rules.quorums.overlap import OverlapChecks
from tests.specification.rules.quorums.repeats import REPEATS, RepeatChecks
from tests.specification.rules.quorums.senders import Result, Senders
from tests.specification.stores.targets import Target

LEVELS = (None, "strong", "weak", "eventual")
COUNTS = (None, 1, 2, 3, 4, "one", "local", "quorum", "all")
POLICIES = {"history": {"keep_versions": 5}, "a quota": {"keys_max": 10_000}}
EXIT_CODES = {400: 2, 503: 5}
BATCH_OPERATIONS_MAX = 1_000


class QuorumRules(Senders, OverlapChecks, LocalQuorumChecks, RepeatChecks):
    steps_per_example = 1

    def __init__(self, target: type[Target], seed: int) -> None:
        super().__init__(target, seed)
        self._calls = CALLS[seed % QUORUM_EXAMPLES :: QUORUM_EXAMPLES]
        self._repeats = REPEATS[seed % QUORUM_EXAMPLES :: QUORUM_EXAMPLES]
        self._numbers = count()
        self._has_sites = seed % QUORUM_EXAMPLES == 0

    def begin(self) -> None:
        super().begin()
        self.rules = {"try_every_quorum": self.rules["try_every_quorum"]}

    @step(has_caller=False)
    def try_every_quorum(self) -> None:
        """The members of a second store stop one after another. If it has more members than replicas, only one stops.

        A second could leave the key with a majority, but not the records that the call needs in other partitions.
        """
        home = self.subject
        if self._has_sites:
            self.check_local_quorums()
        with closing(type(self.store)(self.environment)) as store:
            self.subject = self.new_subject(store)
            self.check_overlapping_reads()
            self._prepare()
            self.check_repeats_reach_a_lagging_member(self._repeats)
            self.become(Caller())
            stopped = self.dice.sample(range(store.size), 1 if store.size > store.replicas else store.replicas - 1)
            outages = [(index, [*self._attempts(stopped[:down])]) for down, index in enumerate(stopped, 1)]
            self._create_keys([attempt for _, attempts in outages for attempt in attempts])
            repeats = self.prepare_repeats(self._repeats, stopped[0], "stopped")
            for down, (index, attempts) in enumerate(outages, 1):
                self.disconnect()
                store.stop_member(index)
                self.settle(DETECTION_S)
                if down == 1:
                    self.check_repeats_fail_without_a_replica(repeats)
                for attempt in attempts:
                    self._try(attempt, stopped[:down])
                self._check_writes(attempts)
            self.disconnect()
        self.subject = home
        self.seen.update(f"quorums of {call}" for call in self._calls)

    def _prepare(self) -> None:
        self.settle()
        for feature, policy in POLICIES.items():
            self.succeed(self.client.set_policy, _folder(feature), **policy)
        grant = self.check_request(None, json_request("POST", "/v1/locks/lock", {"owner": "one", "ttl": "1h"}), 201)
        self._fence = "lock", grant.json.fence

    def _attempts(self, stopped: list[int]) -> Iterator[Attempt]:
        for call in self._calls:
            for level, replicas in product(_levels_to_try(call), COUNTS):
                prefix = f"{_folder(call.feature)}{next(self._numbers)}/"
                up = self.store.replicas_up(f"{prefix}0", stopped)
                keys = (key for number in count() if self.store.replicas_up(key := f"{prefix}{number}", stopped) == up)
                operations = [self._operation(call, key) for key in islice(keys, call.keys)]
                yield Attempt(call, level, replicas, prefix, operations)

    def _operation(self, call: Call, key: str) -> Operation:
        guards = {
            "a condition": {"condition": "exists"},
            "a fence": {"fence": self._fence},
            "keep_ttl": {"keep_ttl": True},
        }
        return replace(call.operation, key=key, **guards.get(call.feature, {}))

    def _create_keys(self, attempts: list[Attempt]) -> None:
        puts = [
            Operation("put", each.key, b"{}" if each.kind == "patch" else b"1")
            for attempt in attempts
            for each in attempt.operations
        ]
        for start in range(0, len(puts), BATCH_OPERATIONS_MAX):
            self.settle()
            batch = puts[start : start + BATCH_OPERATIONS_MAX]
            self.compare(
                "batch", self.model.batch(batch), self.call(self.client.batch, [*map(for_client, batch)], w="all")
            )

    def _try(self, attempt: Attempt, stopped: list[int]) -> None:
        call, n = attempt.call, self.store.replicas
        # A range has keys in every partition, so it needs its quorum also where all stopped members are replicas.
        reads_range = call.method in RANGE_METHODS
        up = n - len(stopped) if reads_range else self.store.replicas_up(attempt.operations[0].key, stopped)

        def predict() -> Quorum:
            count = "all" if attempt.count == "local" and _is_raised_by_client(call) else attempt.count
            quorum = quorum_of(call.levels, attempt.level, count, n, call.takes_local)
            require_replicas(quorum, up, n)
            return quorum

        self.become(Caller(node=self.dice.randrange(len(self.store.endpoints))))
        self.settle()
        expected, result = self.predict(predict), self.make_attempt(attempt)
        detail = f"with {attempt.options} and {up} of {n} replicas up, expected {expected!r}, got {result}"
        if isinstance(expected, Refused):
            _check_refusal(call, expected, result, detail, has_majority=up > n // 2)
            return
        require(result.error is None, f"{call} failed although enough replicas were up", detail)
        if result.receipt is not None:
            stated = {name: result.receipt.get(name) for name in ("consistency", "n", "needed")}
            require(
                [*stated.values()] == [expected.level, n, expected.needed], f"the receipt of {call} differs", detail
            )
            acks = result.receipt.get("acks")
            most = len(self.store.endpoints) if reads_range else up
            require(acks is None or expected.needed <= acks <= most, f"the acks of {call} differ", detail)
        self.model.batch([replace(each, fence=None) for each in attempt.operations])

    def _check_writes(self, attempts: list[Attempt]) -> None:
        """Check that the writes that succeeded are applied, and the refused ones are not."""
        self.become(Caller())
        self.wait_for_delivery()
        for key in (each.key for attempt in attempts for each in attempt.operations if each.writes):
            self.model.advance(self.environment.now())
            (stored,) = self.model.transact([Operation("get", key)])
            expected = stored and {name: stored[name] for name in ("value", "expires_in")}
            self.compare("a key after its write", expected, self.call(self.client.get, key, consistency="weak"))


def _folder(feature: str) -> str:
    return f"{feature.removeprefix('a ')}/" if feature in POLICIES else "plain/"


def _levels_to_try(call: Call) -> tuple[str | None, ...]:
    if call.method in ("touch", "getset", "txn") and call.interface != "HTTP":  # They have no such argument.
        return (None,)
    return LEVELS[2:] if _is_raised_by_client(call) else LEVELS


def _is_raised_by_client(call: Call) -> bool:
    return call.feature == "a full session" and call.interface != "HTTP"


def _check_refusal(call: Call, expected: Refused, result: Result, detail: str, *, has_majority: bool) -> None:
    problems = [PROBLEMS[error] for error in expected.args]
    if call.interface == "command":
        allowed: list[Any] = [EXIT_CODES[status] for status, _ in problems]
    else:
        is_head = call.interface == "HTTP" and call.route.startswith("HEAD")
        allowed = [status if is_head else code for status, code in problems]
    if call.feature == "an idempotency key" and not has_majority and "Unavailable" not in expected.args:
        allowed.append("outcome-unknown")  # The node cannot check whether the invalid request is a retry.
    require(result.error in allowed, f"{call} gave {result.error or 'a result'} instead of {allowed}", detail)
    needed = expected.attributes.get("needed")
    require(None in (needed, result.needed) or needed == result.needed, f"the error of {call} differs", detail)
