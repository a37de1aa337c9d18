"""The rules for locks, semaphores, elections, fencing tokens and votes."""

import asyncio
from copy import deepcopy
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

import kvstore
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.locks import Holder
from tests.specification.model.state import Refused
from tests.specification.rules.operations import CLASSES, arguments, for_client
from tests.specification.rules.writes import WriteRules

NAMES = ("a/lock", "a/lock/2", "a0", "lock")
IDLE_NAMES = ("a/idle", "idle")
"""No step leaves these locks held."""
OWNERS = ("ada", "ada", "bob", "é")
"""Holders may have the same name."""
TTLS_S = (9.0, 12.0)
SHORT_TTL_S = 2.0
"""The shortest lease that every backend supports."""
HAND_OVER_S = 0.5
"""A waiter gets a lock within this time after its release."""


class Held(NamedTuple):
    name: str
    fence: int
    holder: Any


def holds_any(machine: LockRules) -> bool:
    return bool(machine.held)


class LockRules(WriteRules):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.held: list[Held] = []

    def disconnect(self) -> None:
        while self.held:
            self._release(self.held[-1])
        super().disconnect()

    def audit(self) -> None:
        super().audit()
        for held in self.held:
            require(held.holder.is_held, "a renewed lease was lost", held)

    def _name(self) -> str:
        return self.dice.choice(NAMES[:1] * 3 + NAMES)

    def _granted(self, name: str, lock: Any, holder: Holder, permits: int = 1) -> Held:
        fence = lock.fenced.fence
        require(self.model.grant(name, holder, permits, fence), "a fencing token did not increase", fence)
        return Held(name, fence, lock)

    def _lock(self, name: str, client: Any = None, **options: Any) -> tuple[Any, Holder]:
        holder = Holder(self.dice.choice(OWNERS), options.pop("ttl", self.dice.choice(TTLS_S)))
        options = {"wait": 0, "owner": holder.owner, "ttl": holder.ttl} | options
        return self.succeed((client or self.client).lock, name, **options), holder

    @step("Client.lock", "Lock.acquire", "Lock.renew", "Lock.check", weight=4)
    def acquire(self) -> None:
        name = self._name()
        usual = self.model.locks[name].permits if self.model.locks[name].holders else self.dice.one_of(1, 1, 2, 3)
        permits = usual if self.dice.chance(0.85) else usual % 2 + 1
        lock, holder = self._lock(name, permits=permits)
        if self.check(lambda: self.model.check_acquire(name, permits), lock.acquire) is None:
            self.held.append(self._granted(name, lock, holder, permits))
            self.check(lambda: None, self.dice.one_of(lock.renew, lock.check))
            self.check(lambda: self.model.lock_info(name), self.client.lock_info, name)

    @step("Client.election", "Election.campaign", "Election.leader", "Election.renew", "Election.check", weight=2)
    def campaign(self) -> None:
        name, holder = self._name(), Holder(self.dice.choice(OWNERS), self.dice.choice(TTLS_S))
        election = self.succeed(self.client.election, name, ttl=holder.ttl, wait=0, candidate=holder.owner)
        if self.check(lambda: self.model.check_acquire(name, 1), election.campaign) is None:
            self.held.append(self._granted(name, election, holder))
            self.compare("the election", {"term": self.held[-1].fence, "is_leader": True}, election)
            self.check(lambda: None, self.dice.one_of(election.renew, election.check))
            self.check(lambda: self.model.lock_info(name), self.client.lock_info, name)
        if self.model.locks[name].permits == 1:
            self.check(lambda: self.model.leader(name), election.leader)

    @step("Election.observe", "Observer.next", "Observer.close", weight=1.5)
    def observe(self) -> None:
        """An observer gets the current leader and every change. It is no waiter, and a semaphore has no leader."""
        name = self._name()
        observer = self.call(self.succeed(self.client.election, name).observe)
        first = observer if isinstance(observer, Exception) else self.call(observer.next)
        if not self.model.may("lock", name):
            self.compare("observe", Refused("NotAllowed"), first)
            return
        leaders = self.model.locks[name].leaders
        self.compare("the first leader of an observer", leaders[-1], first)
        self.check(lambda: self.model.lock_info(name), self.client.lock_info, name)
        seen = len(leaders)
        for _ in range(self.dice.randint(2, 3)):
            for held in [held for held in self.held if held.name == name]:
                self._release(held)
            if self.model.locks[name].holders:
                break
            lock, holder = self._lock(name, permits=(permits := self.dice.one_of(1, 1, 1, 2)))
            self.succeed(lock.acquire)
            self.held.append(self._granted(name, lock, holder, permits))
            self.succeed(lock.renew)
        for expected in leaders[seen:]:
            actual = self._next_leader(observer, self._patience_s)
            require(actual != "no change", "an observer has missed a change", expected)
            self.compare("the next leader", expected, actual)
        self.compare("an idle observer", "no change", self._next_leader(observer, 0))
        self.succeed(observer.close)

    def _next_leader(self, observer: Any, timeout_s: float) -> Any:
        try:
            return self.call(observer.next, timeout_s)
        except TimeoutError:
            return "no change"

    @step("Client.lock")
    def hold_for_a_block(self) -> None:
        name = self._name()
        if self.model.locks[name].holders or not self.model.may("lock", name):
            return
        lock, holder = self._lock(name)
        self.succeed(lock.__enter__ if self.caller.is_sync else lock.__aenter__)
        self.held.append(held := self._granted(name, lock, holder))
        self.check(lambda: self.model.lock_info(name), self.client.lock_info, name)
        self.succeed(lock.__exit__ if self.caller.is_sync else lock.__aexit__, None, None, None)
        self.held.remove(held)
        self.model.release(name, held.fence)
        self.check(lambda: None, self.client.lock_info, name)

    @step("Client.put", when=holds_any, weight=2)
    def work_under_lock(self) -> None:
        held, operation = self.dice.choice(self.held), self.plain_operation("put", "get", "incr", "delete")
        if not self.model.may_be_fenced(operation.key, held.name, held.fence):
            fenced, method = replace(operation, fence=(held.name, held.fence)), getattr(self.client, operation.kind)
            self.check(lambda: self.model.transact([fenced])[0], method, **arguments(operation), fence=held.holder)

    def _two_grants(self) -> tuple[str, int, int]:
        """Acquire and release a lock twice, and return its name and both fencing tokens."""
        name, fences = self.dice.choice(IDLE_NAMES), []
        with self.as_root():
            for _ in range(2):
                lock, holder = self._lock(name)
                self.succeed(lock.acquire)
                self.held.append(held := self._granted(name, lock, holder))
                self._release(held)
                fences.append(held.fence)
        self.settle()
        return name, *fences

    @step("Client.put", weight=3)
    def return_as_stale_holder(self) -> None:
        """A key remembers a fencing token whatever happens to its value, and rejects the earlier holders."""
        key, (name, earlier, number) = self.key(), self._two_grants()
        if not self.model.may_be_fenced(key, name, number):
            with self.as_root():
                self._run_somehow(replace(self.plain_operation("get", "put", "delete", key=key), fence=(name, number)))
                for _ in range(self.dice.randint(0, 2)):
                    self.settle()
                    self._run_somehow(self.plain_operation("put", "put", "delete", "getset", "append", key=key))
            self.settle()
        if not self.model.may_be_fenced(key, name, earlier):
            self._fail_in_a_compound_call(key, (name, earlier))
            self._run_somehow(replace(self.plain_operation(*CLASSES, key=key), fence=(name, earlier)))

    @step("Client.update", when=lambda self: self.environment.is_virtual)
    def overtake_an_update(self) -> None:
        """A later holder reads the key while an update computes its value, so the update's write must fail."""
        if not self.caller.is_sync:  # The function of an asynchronous update cannot wait for another call.
            return
        key, (name, earlier, number) = self.key(), self._two_grants()
        read = Operation("get", key, fence=(name, earlier))
        if not self.model.may("write", key) or isinstance(self.predict(lambda: self.model.transact([read])), Refused):
            return

        def overtake(_: Any) -> bytes:
            with self.as_root() as client:
                self.run_alone(replace(read, fence=(name, number)), client)
            return b"1"

        result = self.call(self.client.update, key, overtake, fence=kvstore.Fence(name, earlier))
        self.compare("an update that was overtaken", Refused("Fenced"), result)

    def _run_somehow(self, operation: Operation) -> None:
        form = self.dice.one_of("alone", "alone", "alone", "txn", "batch", "session")
        if form == "txn":
            self.run_transaction([operation])
        elif form == "batch" and operation.kind not in ("touch", "getset"):
            self.check(lambda: self.model.batch([operation]), self.client.batch, [for_client(operation)])
        else:
            self.run_alone(operation, self.succeed(self.client.session) if form == "session" else None)

    def _fail_in_a_compound_call(self, key: str, fence: tuple[str, int]) -> None:
        """The methods that are built from other calls pass the fencing token on."""
        expected = self.predict(lambda: deepcopy(self.model).transact([Operation("get", key, fence=fence)]))
        if not (isinstance(expected, Refused) and expected.args == ("Fenced",) and self.model.may("write", key)):
            return
        client, current = self.dice.one_of(self.client, self.succeed(self.client.session)), self.model.current(key)
        method, *given = self.dice.one_of(
            (client.compare_and_set, current and current.value, b"1"),
            (client.update, lambda _: b"1"),
            (client.get_and_touch, 100.0),
            (client.get_json,),
            (client.put_json, 1),
        )
        try:
            result = self.call(method, key, *given, fence=kvstore.Fence(*fence))
        except ValueError as error:  # get_json() was not fenced, and found a value that is not JSON.
            result = error
        self.compare(method.__name__, Refused("Fenced"), result)

    @step("Lock.release", "Election.resign", when=holds_any, weight=3, has_caller=False)
    def release(self) -> None:
        """The holder's own client and token release it."""
        self._release(self.dice.choice(self.held))

    def _release(self, held: Held) -> None:
        self.held.remove(held)
        self.check(lambda: self.model.release(held.name, held.fence), _release_method(held.holder))
        self.compare("check", Refused("LockLost"), self.call(held.holder.check))

    @step(when=lambda self: self.can_lose_responses, weight=1.5, has_caller=False)
    def lose_response_to_a_lock_request(self) -> None:
        self.run_with_lost_response("acquire", "campaign", "release", "vote")

    @step(when=holds_any)
    def break_lock(self) -> None:
        held = self.dice.choice(self.held)
        command = ("lock", "break", self.store.namespace + held.name, "-o", "json", "--fence")
        if not self.model.may("admin", held.name):
            self.command(*command, held.fence, code=Refused("NotAllowed"))
            return
        if self.caller.token and not self.model.may("lock", held.name):
            return
        if self.dice.chance(0.25):
            self.command(*command, max(self.model.locks[held.name].holders) + 1, code=4)
            return
        self.held.remove(held)
        raised = self.command(*command, held.fence).json["fence"]
        require(self.model.break_lock(held.name, held.fence, raised), "a fencing token did not increase", raised)
        self.compare(
            "renew", Refused("LockLost"), self.call(self.dice.one_of(held.holder.renew, _release_method(held.holder)))
        )
        require(not held.holder.is_held, "a holder has not noticed that its lock was broken", held)
        if not self.model.may_be_fenced(key := self.key(), held.name, raised):
            self.run_alone(Operation("get", key, fence=(held.name, raised)))

    @step("Lock.acquire", when=holds_any)
    def wait_in_vain(self) -> None:
        name = self.dice.choice(self.held).name
        permits, started = self.model.locks[name].permits, self.environment.now()
        if self.model.may("lock", name) and len(self.model.locks[name].holders) == permits:
            lock, _ = self._lock(name, wait=0.5, permits=permits)
            self.check(lambda: self.model.check_acquire(name, permits), lock.acquire)
            require(self.environment.now() - started >= 0.45, "a wait for a lock ended early")

    @step("Client.lock_info", when=holds_any)
    def queue_for_lock(self) -> None:
        """Waiters get a lock in the order of their requests, and one that gives up is skipped."""
        held = self.dice.choice(self.held)
        name, permits = held.name, self.model.locks[held.name].permits
        if not self.model.may("lock", name) or len(self.model.locks[name].holders) < permits:
            return
        waiters = []
        for node in range(self.dice.randint(2, 3)):
            lock, holder = self._lock(name, self.new_client(is_sync=False, node=node), wait=60, permits=permits)
            waiters.append((lock, holder, self.environment.loop.create_task(lock.acquire())))
            self._wait_for_waiters(name, len(waiters))
        if self.dice.chance(0.4):
            waiters.pop(0)[2].cancel()
            self._wait_for_waiters(name, len(waiters))
        for lock, holder, acquiring in list(waiters):
            self.check(lambda: self.model.lock_info(name, len(waiters)), self.client.lock_info, name)
            require(not any(task.done() for *_, task in waiters), "a waiter did not wait for its turn")
            self._release(held)
            self.environment.run(asyncio.wait([acquiring], timeout=self._patience_s))
            require(acquiring.done() and not acquiring.exception(), "the first waiter did not get the lock")
            self.settle()
            self.held.append(held := self._granted(name, lock, holder, permits))
            waiters.pop(0)
        self._release(held)

    @property
    def _patience_s(self) -> float:
        return HAND_OVER_S if self.environment.is_virtual else 60 * HAND_OVER_S

    def _wait_for_waiters(self, name: str, count: int) -> None:
        end_s = self.environment.now() + self._patience_s
        while (shown := getattr(self.succeed(self.client.lock_info, name), "waiters", None)) != count:
            require(self.environment.now() < end_s, "a lock has a wrong number of waiters", (shown, count))
            self.settle(0.03)

    @step("Lock.acquire", when=lambda self: self.dice.has_short_ttls, weight=0.7)
    def outlive_crashed_holder(self) -> None:
        """The lock of a closed client stays held until its last lease expires, and then goes to a waiter."""
        name = self._name()
        if self.model.locks[name].holders or not self.model.may("lock", name):
            return
        crashing = self.new_client()
        lock, holder = self._lock(name, crashing, ttl=SHORT_TTL_S)
        self.succeed(lock.acquire)
        first = self._granted(name, lock, holder)
        self.settle(self.dice.one_of(0, 1.3 * SHORT_TTL_S) * self.environment.is_virtual)
        renewed = self.environment.now()
        self.succeed(lock.renew)
        self.succeed(crashing.close)
        successor, holder = self._lock(name, wait=30)
        self.succeed(successor.acquire)
        waited_s = self.environment.now() - renewed
        require(waited_s >= SHORT_TTL_S - 0.01, "a lease was cut short", waited_s)
        require(waited_s <= SHORT_TTL_S + 1 or not self.environment.is_virtual, "a lease lasted too long", waited_s)
        self.model.release(name, first.fence)
        self.held.append(self._granted(name, successor, holder))

    @step(when=lambda self: not self.environment.is_virtual, weight=2)
    def run_command_under_lock(self) -> None:
        """`kvstore lock run` passes on the fencing token and the exit code, and then releases the lock."""
        name, code, path = self._name(), self.dice.one_of(0, 0, 42), self.environment.new_path()
        script = f'echo "$KVSTORE_LOCK=$KVSTORE_FENCE" > "$0"; exit {code}'
        refused = self.predict(lambda: self.model.check_acquire(name, 1))
        expected = code if refused is None else 7 if "NotAllowed" in refused.args else 4
        self.command("lock", "run", self.store.namespace + name, "--", "sh", "-c", script, path, code=expected)
        require(path.exists() == (refused is None), "a command ran without its lock, or not at all")
        if refused is None:
            shown, fence = path.read_text().split("=")
            is_granted = shown == self.store.namespace + name and self.model.grant(name, Holder("", 0), 1, int(fence))
            require(is_granted, "a command got a wrong fencing token", (shown, fence))
            self.model.release(name, int(fence))
            self.check(lambda: None, self.client.lock_info, name)

    @step("Client.lock_info", "Client.locks", weight=2)
    def show_locks(self) -> None:
        name, prefix = self._name(), self.dice.one_of("", "", "a", "a/", "a/lock/", "l")
        self.check(lambda: self.model.lock_info(name), self.client.lock_info, name)
        for token in [None, *sorted(self.model.tokens)]:
            self.become(self.caller._replace(token=token))
            self.check(lambda: self.model.held_locks(prefix), self.client.locks, prefix)

    @step("Client.vote", "Client.vote_result")
    def vote(self) -> None:
        name, candidate, value = self.dice.choice(NAMES), self.dice.choice("xy"), self.dice.one_of(None, 0, {"é": [1]})
        self.check(lambda: self.model.vote_result(name), self.client.vote_result, name)
        ttl = self.dice.ttl()
        expected = partial(self.model.vote, name, candidate, value, ttl)
        decision = self.check(expected, self.client.vote, name, candidate, value, ttl=ttl)
        if isinstance(decision, kvstore.Decision):
            expires_at = decision.expires_at and datetime.fromisoformat(decision.expires_at)
            self.compare("the expiry of a vote", self.model.vote_expiries[name], expires_at)

    @step("Client.vote", when=lambda self: self.dice.has_short_ttls, weight=0.5)
    def outlive_vote(self) -> None:
        name = self.dice.choice(IDLE_NAMES)
        for candidate, ttl, wait_s in ("x", SHORT_TTL_S, 0), ("y", 100.0, SHORT_TTL_S), ("z", SHORT_TTL_S, 0):
            self.check(partial(self.model.vote, name, candidate, None, ttl), self.client.vote, name, candidate, ttl=ttl)
            self.settle(wait_s)
            if self.dice.chance(0.5):
                self.check(lambda: self.model.vote_result(name), self.client.vote_result, name)


def _release_method(holder: Any) -> Any:
    return holder.resign if hasattr(holder, "resign") else holder.release
