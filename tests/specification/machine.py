"""The core of the state machine: it runs one step on the store and on the model, and then compares their contents."""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from functools import wraps
from typing import Any, ClassVar

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

import kvstore
from tests.specification import comparison
from tests.specification.comparison import Mismatch, require
from tests.specification.model.history import Moment
from tests.specification.model.locks import Model
from tests.specification.model.state import Change, Policy, Refused
from tests.specification.stores.targets import Target

KEYS = ("a/1", "a/b/2", "ç é")
PREFIXES = ("", "a/", "a/b/")
"""There are few keys, and the prefixes are nested, so that features collide."""

keys = st.sampled_from(KEYS)
prefixes = st.sampled_from(PREFIXES)
picks = st.integers(0, 11)
"""Selects one of the things that exist when a step runs. With such plain arguments, steps can be replayed."""
policies = st.tuples(st.sampled_from([20, 2, 3, 1, None]), st.sampled_from([None, 4.0]), st.sampled_from([None, 2]))
first_policies = st.lists(st.tuples(prefixes, policies), max_size=2)

REPEATS_MAX = 3
"""Further repetitions of a step are skipped. The first example of Hypothesis consists of nothing else."""

Step = tuple[str, dict[str, Any]]


def pick(items: Any, number: int) -> Any:
    """Select an item, counting from the newest."""
    items = list(items)
    return items[-1 - number % len(items)]


def step(*methods: str, when: Callable[[Any], object] = lambda _: True, **strategies: Any) -> Callable[..., Any]:
    """Declare a rule that calls these public methods, and that applies only `when` its condition holds."""

    def decorate(body: Callable[..., None]) -> Any:
        @wraps(body)
        def run(machine: Machine, **arguments: Any) -> None:
            if when(machine):
                machine.run_step(body, arguments)

        run.methods, run.strategies = methods, strategies
        return precondition(lambda machine: machine.failure or bool(when(machine)))(rule(**strategies)(run))

    return decorate


class Machine(RuleBasedStateMachine):
    target_class: ClassVar[type[Target]]
    seen: ClassVar[Counter[str]]
    """How often each rule, method and kind of result has occurred in all examples."""
    on_failure: ClassVar[Callable[[Mismatch, list[Step]], None] | None] = None
    """If this is set, a mismatch is passed to it and ends only the example."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[Step] = []
        self.failure: Exception | None = None
        self.environment = self.target_class.environment_class()
        try:
            self.use(self.target_class(self.environment))
        except BaseException:
            self.environment.close()
            raise
        self.model = Model(self.environment.now())
        self.model.caller = self.root
        self.moments: list[Moment] = []
        """The times between the steps that changed something, and the times of history entries."""

    def use(self, store: Target) -> None:
        self.store = store
        self.client = store.connect()
        self.root = "root" if store.is_cluster else None

    def disconnect(self) -> None:
        """End everything that the client does in the background, before it is replaced."""

    def teardown(self) -> None:
        self.environment.close()

    @initialize(first_policies=first_policies)
    def begin(self, first_policies: list[tuple[str, tuple]]) -> None:
        def begin(machine: Machine, first_policies: list[tuple[str, tuple]]) -> None:
            for prefix, settings in first_policies if machine.store.has_history else ():
                machine.change_policy(prefix, settings)

        self.run_step(begin, {"first_policies": first_policies})

    def change_policy(self, prefix: str, settings: tuple) -> None:
        policy = Policy(*settings)
        self.check(lambda: self.model.set_policy(prefix, policy), self.client.set_policy, prefix, **vars(policy))

    # -- steps -----------------------------------------------------------------------------------------------------

    def run_step(self, body: Callable[..., None], arguments: dict[str, Any]) -> None:
        is_stuck = self.steps[-REPEATS_MAX:] == [(body.__name__, arguments)] * REPEATS_MAX
        if self.failure or is_stuck:
            return
        self.steps.append((body.__name__, arguments))
        self.seen[f"rule {body.__name__}"] += 1
        try:
            self.settle()
            body(self, **arguments)
            self.settle()
            self.audit()
        except Mismatch as mismatch:
            self.failure = mismatch
            if self.is_late() and not self.environment.is_virtual:
                self.seen["late examples"] += 1
            elif self.on_failure is None:
                raise
            else:
                type(self).on_failure(mismatch, self.steps)

    def is_late(self) -> bool:
        """Return True if the step took so long that the model does not know when the store ran it."""
        return self.environment.now() - self.model.now > self.store.tolerance_s

    def settle(self, wait_s: float = 0.0) -> None:
        """Let time pass until no expiry or renewal is so close that its order with the next call is uncertain."""
        margin_s = self.store.tolerance_s + self.store.pause_s
        self.environment.sleep(wait_s + self.store.pause_s)
        while True:
            self.model.advance(now := self.environment.now())
            if not (close := [time for time in self.model.deadlines() if abs(time - now) < margin_s]):
                break
            self.environment.sleep(max(close) + margin_s - now + self.store.pause_s)
        if not self.moments or self.moments[-1].index < len(self.model.states) - 1 or wait_s:
            self.moments.append(Moment(round(now, 3), len(self.model.states) - 1))
            self.environment.sleep(0.002)

    def audit(self) -> None:
        """Compare all keys and all histories."""
        self.compare("the contents", self.model.listing(), self.call(self.client.list, values=True, counted=False))
        if self.store.has_history and any(state.policies for state in self.model.states):
            for key in self.model.state.values:
                self.check_history(key, counted=False)

    def check_history(self, key: str, client: Any = None, counted: bool = True) -> None:
        found = self.call((client or self.client).history, key, counted=counted)
        entries = self.predict(lambda: self.model.history(key))
        if isinstance(entries, Refused) or isinstance(found, Exception):
            self.compare("history", entries, found)
            return
        self.compare("history", [self.describe_entry(entry) for entry in entries], found)
        times = [entry.time for entry in found]
        require(times == sorted(times, reverse=True), "the times of a history decrease", found)
        for entry, shown in zip(entries, found, strict=True):
            if entry.is_recorded:
                self._check_time(entry, shown.time.timestamp())
            elif self.store.is_cluster:
                self.model.dates[entry.version] = shown.time.timestamp()

    def _check_time(self, entry: Change, time: float) -> None:
        self.compare("history.time", entry.commit.time, time)
        entry.commit.shown_time = entry.commit.shown_time or time
        require(entry.commit.shown_time == time, "the entries of a transaction have different times", entry)

    @staticmethod
    def describe_entry(entry: Change) -> dict[str, Any]:
        names = ("value", "content_type", "expires_at", "version", "token")
        return {"key": entry.version.key} | {name: getattr(entry, name) for name in names}

    # -- calls -----------------------------------------------------------------------------------------------------

    def call(self, method: Callable[..., Any], *arguments: Any, counted: bool = True, **options: Any) -> Any:
        """Call a public method, and return its result or its error. An iterator is read to its end."""

        async def run() -> Any:
            result = method(*arguments, **options)
            if inspect.isasyncgen(result):
                return [item async for item in result]
            return await result if inspect.iscoroutine(result) else result

        try:
            result = self.environment.run(run())
        except kvstore.KvstoreError as error:
            result = error
        if counted:
            self.seen[f"method {type(method.__self__).__name__.removeprefix('Async')}.{method.__name__}"] += 1
            self.seen[f"result {type(result).__name__}"] += 1
        return result

    def succeed(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        result = self.call(method, *arguments, **options)
        require(not isinstance(result, Exception), f"{method.__name__} raised {type(result).__name__}", result)
        return result

    @staticmethod
    def predict(question: Callable[[], Any]) -> Any:
        try:
            return question()
        except Refused as refused:
            return refused

    def compare(self, what: str, expected: Any, actual: Any) -> None:
        comparison.compare(what, expected, actual, self.model, self.store.tolerance_s)

    def check(self, question: Callable[[], Any], method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Ask the model, make the same call on the store, compare the results, and return the store's."""
        expected, actual = self.predict(question), self.call(method, *arguments, **options)
        self.compare(method.__name__, expected, actual)
        return actual

    def command(self, *arguments: object, code: int = 0, address: bool = True) -> Any:
        """Run a command on the store, check its exit code, and return its JSON output."""
        endpoints = ("--endpoints", self.store.address) if address else ()
        result = self.environment.command(*arguments, *endpoints, token=self.store.token)
        require(result.code == code, f"`kvstore {arguments[0]}` exited with {result.code} instead of {code}", result)
        return result.json


def as_datetime(moment: Moment) -> datetime:
    return datetime.fromtimestamp(moment.time, UTC)
