"""The core of the state machine: it runs one step on the store and on the model, and then compares their contents.

A step is the name of a rule and a seed. The rule draws its arguments from that seed and from the model's state, so it
can aim at a case that matters. Every step also draws its caller: an access token, a kind of client and a first node.
"""

import inspect
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from typing import Any, NamedTuple

import kvstore
from tests.specification import comparison
from tests.specification.comparison import require, shortened
from tests.specification.model.state import Moment, Refused
from tests.specification.model.store import Model
from tests.specification.stores import sizes
from tests.specification.stores.environments import CommandResult
from tests.specification.stores.targets import Target
from tests.specification.world import KEYS, Dice

TOKEN_SHARE = 0.35
SYNC_SHARE = 0.5
WAITS_WITH_RENEWALS_MAX = 20
"""The renewals of a key with history can leave no quiet period that is long enough, so settle() then stops them."""
WAITING_METHODS = ("next", "acquire")
UNRECORDED_ERRORS = {"BadFence", "NotAllowed", "TooLarge", "QuotaExceeded", "LockHeld", "BadRequest"}
"""As the response to a retry, these say nothing about the first attempt."""
EXIT_CODES = {"NotAllowed": 7, "NotFound": 3, "BadRequest": 2, "ConditionFailed": 4}
"""The exit code of a command for each class of error."""


class Step(NamedTuple):
    rule: str
    seed: int


@dataclass(frozen=True)
class Rule:
    body: Callable[[Any], None]
    methods: tuple[str, ...]
    """The public methods that it calls. A rule without any runs commands, or acts on the store from outside."""
    when: Callable[[Any], object]
    weight: float
    has_caller: bool


def step(
    *methods: str, when: Callable[[Any], object] = lambda _: True, weight: float = 1.0, has_caller: bool = True
) -> Callable[[Any], Any]:
    """Declare a rule that calls these public methods, and that applies only `when` its condition holds."""

    def decorate(body: Any) -> Any:
        body.rule = Rule(body, methods, when, weight, has_caller)
        return body

    return decorate


def rules_of(machine: type) -> dict[str, Rule]:
    return {name: member.rule for name, member in inspect.getmembers(machine) if hasattr(member, "rule")}


class Caller(NamedTuple):
    token: str | None = None
    """The name of a restricted access token, or None for the root token or a store without tokens."""
    is_sync: bool = False
    node: int = 0


@dataclass
class Subject:
    """A store, its model, and the clients that are connected to it."""

    store: Target
    model: Model
    moments: list[Moment] = field(default_factory=list)
    """The times between the steps that changed something."""
    secrets: dict[str, str] = field(default_factory=dict)
    clients: dict[Caller, Any] = field(default_factory=dict)


class Machine:
    area = ""
    steps_per_example = 80

    def __init__(self, target: type[Target], seed: int) -> None:
        self.seen: Counter[str] = Counter()
        """How often each rule, method and kind of result has occurred."""
        self.rules = rules_of(type(self))
        self.dice = Dice(seed)
        self.caller = Caller()
        self.next_keys: list[str] = []
        """The keys that the next choices give, so that a rule can aim the following steps at a key."""
        self._trace: list[tuple] = []
        self._target = target
        self._had_slow_call = False
        self._may_retry = False
        self._has_short_ttls = True
        self.environment = target.environment_class()

    def begin(self) -> None:
        """Start the store. A rule class extends this to prepare the example."""
        if page_entries := self.dice.one_of(2, 2, 3, None):
            sizes.shrink(self.environment.replace, page_entries)
        self._has_short_ttls = self.environment.is_virtual or self.dice.chance(0.25)
        self.favourite_keys = self.dice.sample(KEYS, 3)
        store = self._target(self.environment)
        store.plant_decoys(self.area)
        self.subject = self.new_subject(store)
        self.become(Caller())
        self._trace.append((f"pages of {page_entries or 'the default size'}",))

    def end(self) -> None:
        self.become(Caller())
        self.settle()
        self.check_everything()
        require(not (changed := self.store.changed_decoys()), "a call has reached outside the namespace", changed)

    def check_everything(self) -> None:
        """Read the whole store through a client. A rule class extends this."""
        self.check(self.model.listing, self.client.list, values=True)

    def disconnect(self) -> None:
        """End everything that clients do in the background. A rule class extends this."""
        for client in self.subject.clients.values():
            self.succeed(client.close)
        self.subject.clients.clear()

    def note_outage(self) -> None:
        """Allow for connections that have broken. A rule class extends this."""

    # -- stores and callers ----------------------------------------------------------------------------------------

    def new_subject(self, store: Target) -> Subject:
        model = Model(self.environment.now())
        model.version_lag_s = store.version_lag_s
        return Subject(store, model)

    @property
    def store(self) -> Target:
        return self.subject.store

    @property
    def model(self) -> Model:
        return self.subject.model

    @contextmanager
    def visiting(self, subject: Subject) -> Iterator[None]:
        """Use another store for the duration of the block, and then compare its contents."""
        home, caller = self.subject, self.caller
        self.subject = subject
        self.become(Caller())
        self.settle()
        yield
        self.settle()
        self.audit()
        self.subject = home
        self.become(caller)
        self.settle()

    def become(self, caller: Caller) -> None:
        self.caller = caller
        self.model.caller = caller.token or ("root" if self.store.is_cluster else None)

    @contextmanager
    def as_root(self) -> Iterator[Any]:
        """Yield an asynchronous client that may do everything."""
        caller = self.caller
        self.become(Caller())
        yield self.client
        self.become(caller)

    def any_caller(self) -> Caller:
        tokens = sorted(self.model.tokens)
        token = self.dice.choice(tokens) if tokens and self.dice.chance(TOKEN_SHARE) else None
        return Caller(token, self.dice.chance(SYNC_SHARE), self.dice.randrange(len(self.store.endpoints)))

    @property
    def secret(self) -> str | None:
        return self.subject.secrets.get(self.caller.token, self.store.token)

    @property
    def client(self) -> Any:
        """The caller's client, which stays open for later steps."""
        clients = self.subject.clients
        if self.caller not in clients:
            clients[self.caller] = self.new_client()
        return clients[self.caller]

    def new_client(self, **options: Any) -> Any:
        return self.store.connect(self.secret, **{"is_sync": self.caller.is_sync, "node": self.caller.node} | options)

    def key(self) -> str:
        """Choose a key. One whose value has expired is likely, because the store may still have that value."""
        expired = self.model.expired_keys()
        if self.next_keys:
            key = self.next_keys.pop()
        elif expired and self.dice.chance(0.25):
            key = self.dice.choice(sorted(expired))
        else:
            key = self.dice.choice(self.favourite_keys if self.dice.chance(0.5) else KEYS)
        self.seen["call that meets an expired value"] += key in expired
        return key

    # -- steps -----------------------------------------------------------------------------------------------------

    def run_step(self, step: Step) -> None:
        """Run a rule if it applies. Raises Mismatch or Undecided."""
        rule = self.rules[step.rule]
        if not rule.when(self):
            return
        self.dice = Dice(step.seed)
        self.dice.has_short_ttls = self._has_short_ttls
        self.become(self.any_caller() if rule.has_caller else Caller())
        self._trace.append((f"{step.rule} as {self.caller}",))
        self.seen.update(["steps", f"rule {step.rule}"])
        self.seen[f"rule {step.rule} with a token"] += self.caller.token is not None
        self.seen[f"rule {step.rule} {'' if self.caller.is_sync else 'a'}synchronously"] += 1
        self.settle()
        rule.body(self)
        self.become(Caller())
        self.settle()
        self.audit()

    @property
    def can_judge(self) -> bool:
        """False if a call in real time was so slow that the model does not know when the store ran it."""
        return self.environment.is_virtual or not self._had_slow_call

    def run_within_step(self, rule: str) -> None:
        """Run another rule as part of the current step, with a caller of its own."""
        dice, caller = self.dice, self.caller
        self.run_step(Step(rule, dice.getrandbits(32)))
        self.dice = dice
        self.become(caller)

    @property
    def can_lose_responses(self) -> bool:
        return self.store.is_cluster and self.environment.is_virtual

    def run_with_lost_response(self, *rules: str) -> None:
        """Run one of these rules. The node does what the first request asks, but the client has to send it again."""
        self.environment.loop.loses_next_response = self._may_retry = True
        self.run_within_step(self.dice.choice(rules))
        self.seen["lost response"] += not self.environment.loop.loses_next_response
        self.environment.loop.loses_next_response = self._may_retry = False

    def is_late(self) -> bool:
        return self.environment.now() - self.model.now > self.store.tolerance_s

    def deadlines(self) -> set[float]:
        return self.model.deadlines()

    def settle(self, wait_s: float = 0.0, *, quiet_s: float = 0.0) -> None:
        """Let time pass until no expiry or renewal is so close that its order with the next call is uncertain.

        If that call takes a while, `quiet_s` says how long.
        """
        margin_s = self.store.tolerance_s + self.store.pause_s
        self.environment.sleep(wait_s + self.store.pause_s)
        for waits in count():
            if quiet_s and waits == WAITS_WITH_RENEWALS_MAX:
                self.stop_renewals()
            self.model.advance(now := self.environment.now())
            if not (close := [time for time in self.deadlines() if -margin_s < time - now < margin_s + quiet_s]):
                break
            self.environment.sleep(max(close) + margin_s - now + 0.001)
        moments = self.subject.moments
        if self.store.has_history and (not moments or moments[-1].index < len(self.model.states) - 1 or wait_s):
            moments.append(Moment(round(now, 3), len(self.model.states) - 1))
            self.environment.sleep(0.002)

    def stop_renewals(self) -> None:
        """End whatever keeps adding deadlines."""

    def audit(self) -> None:
        """Compare all keys. This changes nothing, so the next call still meets expired values and cold caches."""
        found = self.store.stored(KEYS, self.model.expired_keys())
        live = {key: each for key, each in found.items() if (each.expires_at or float("inf")) > self.model.now}
        require(sorted(live) == self.model.live_keys(), "the store has wrong keys", (live, self.model.live_keys()))
        for key, stored in live.items():
            change = self.model.current(key)
            self.compare("the stored", {name: getattr(change, name) for name in stored._fields}, stored)

    # -- calls -----------------------------------------------------------------------------------------------------

    def call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a method of either client, and return its result or its error. An iterator is read to its end."""

        async def read_to_end(items: Any) -> list[Any]:
            return [item async for item in items]

        owner = type(method.__self__).__name__.removeprefix("Async")
        try:
            result = method(*arguments, **options)
            if inspect.iscoroutine(result) or inspect.isasyncgen(result):
                result = self.environment.run(result if inspect.iscoroutine(result) else read_to_end(result))
            elif inspect.isgenerator(result):
                result = list(result)
        except kvstore.KvstoreError as error:
            result = error
        self._had_slow_call |= self.is_late() and method.__name__ not in WAITING_METHODS
        self._trace.append((f"    {owner}.{method.__name__}", arguments, options, result))
        self.seen[f"method {owner}.{method.__name__}"] += 1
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
        if self._may_retry and isinstance(expected, Refused) and UNRECORDED_ERRORS & {*expected.args}:
            expected = Refused(*expected.args, "OutcomeUnknown")
        comparison.compare(what, expected, actual, self.model, self.store.tolerance_s)

    def check(self, question: Callable[[], Any], method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Ask the model, make the same call on the store, compare the results, and return the store's."""
        expected, actual = self.predict(question), self.call(method, *arguments, **options)
        self.compare(method.__name__, expected, actual)
        return actual

    def command(self, *arguments: object, code: int | Refused | None = 0, **options: Any) -> CommandResult:
        """Run a command as the caller, and check its exit code. That may be given as the model's refusal."""
        variables = {"KVSTORE_ENDPOINTS": self.store.address, "KVSTORE_TOKEN": self.secret or ""}
        result = self.environment.command(*arguments, **variables | options)
        self._had_slow_call |= self.is_late()
        self._trace.append(("    kvstore", arguments, {}, result))
        self.seen[f"exit code {result.code}"] += 1
        codes = [_exit_code_of(error) for error in code.args] if isinstance(code, Refused) else [code]
        is_right = code is None or result.code in codes
        require(is_right, f"`kvstore {arguments[0]}` exited with {result.code} instead of {codes[0]}", result)
        return result

    def transcript(self) -> Iterator[str]:
        for title, *call in self._trace:
            if call:
                arguments, options, result = call
                listed = ", ".join([*map(repr, arguments), *(f"{name}={each!r}" for name, each in options.items())])
                yield shortened(f"{title}({listed}) -> {result!r}")[:400]
            else:
                yield title


def _exit_code_of(error: str) -> int:
    return next(
        code for name, code in EXIT_CODES.items() if issubclass(getattr(kvstore, error), getattr(kvstore, name))
    )


def as_datetime(moment: Moment) -> datetime:
    return datetime.fromtimestamp(moment.time, UTC)
