"""Clients that submit commands, to check replays, sessions, batches, prefix deletes and `writes_need`.

Each step uses new keys, and notes the values that they may have in the end. Those are checked after the faults.
Two cases are left out, for which tests/integration/cluster/commands/test_weak_changes.py has expected failures.
"""

import asyncio
from contextlib import suppress
from functools import partial
from math import inf
from typing import NamedTuple

from kvstore.cluster.commands import prefix_deletes
from kvstore.cluster.commands.command import ChangeId, Command, Kind, Refused, RetryKey
from kvstore.cluster.commands.retries.recorded_responses import Replay
from kvstore.cluster.commands.retries.refusals import RetryRefused
from kvstore.cluster.commands.sessions import record_read
from kvstore.cluster.history.policies import NotInForce
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.intents import visible_record
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.operations import AddAction, AtomicOperation, OperationResult, SetAction
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.requests import ListOk, ListRequest, ReadOk, ReadRequest, WriteOk
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.cluster.transactions.outcomes import TxnCompleted
from kvstore.storage.request_log import RequestId
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation
from tests.simulation.loop import WALL_START_MS
from tests.support import commands

ACKNOWLEDGED = (WriteOk, OperationResult, TxnCompleted)
INCREMENT = AddAction("1")
DELETE = SetAction(None)
ATTEMPTS = 4
STEPS_MAX = 4
"""A recorded batch, a prefix delete or a policy change may take this many timeouts longer than a single command."""


class Expectation(NamedTuple):
    key: bytes
    values: tuple
    description: str
    is_weak: bool
    """True if the value depends on a write that only one node may have stored."""


class ListingSubmitter(prefix_deletes.PrefixSubmitter, frozen=True):
    node: object
    prefix: bytes

    async def page(self, after, last, limit, copies, timeout_s):
        needed = copies or self.node.pipeline.node.majority
        request = ListRequest(self.prefix, after or None, limit, False, Level.STRONG, needed, timeout_s)
        if not isinstance(page := await self.node.listings.page(request), ListOk):
            raise Refused(page)
        return page

    def page_keys_max(self):
        return 2


def value_after(actions):
    value = None
    for action in actions:
        value = action.value if isinstance(action, SetAction) else b"%d" % (int(value or 0) + int(action.by))
    return value


class CommandClient(SimulatedClient):
    """A client whose name, one of COMMAND_WORKLOADS, is also the name of the method that it repeats."""

    async def run(self):
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(self.random.expovariate(1 / self.options.think_s))
            await getattr(self, self.name)(f"{self.name}/{self._new_value()}/".encode())

    async def check_final_values(self, timeout_s):
        for key, values, description, is_weak in self.world.expectations:
            found = await self._read(self.world.members[0].host, key, timeout_s)
            if not isinstance(found, ReadOk):
                raise Violation(f"Cannot read {key} after the cluster has converged: {found}")
            if (value := found.record and found.record.value) not in values and not (is_weak and self._has_lost_data()):
                raise Violation(f"Wrong value: {key} is {value} and not in {values} after {description}")

    def _expect(self, key, values, description, *, is_weak=False):
        self.world.expectations.append(Expectation(key, values, description, is_weak))

    def _has_lost_data(self):
        return bool(self.world.state_losses or self.world.epochs.given_up_since(0.0))

    def _command(self, keys, action, level, needed=0, request_id=None, **fields):
        kind = Kind.TRANSACTION if len(keys) > 1 else Kind.WRITE if isinstance(action, SetAction) else Kind.OPERATION
        operations = [(key, AtomicOperation(action, request_id=request_id)) for key in keys]
        return Command(kind, operations, level, needed or self._needed(level), self.options.timeout_s, **fields)

    def _needed(self, level):
        return majority(self.n) if level is Level.STRONG else 1

    def _draw_action(self):
        return self.random.choice((DELETE, INCREMENT, *[SetAction(b"%d0" % self.random.randrange(1, 1 << 20))] * 2))

    def _draw_actions(self, count):
        return [self._draw_action() for _ in range(count)]

    async def _send(self, host, work, steps=0):
        """Run `work` on a node. Return its result, the refusal that it raises, or the failure of the connection."""

        async def run(node):
            try:
                return await work(node)
            except (Refused, RetryRefused) as refusal:
                return refusal

        return await self.call(host, run, self.options.timeout_s, extra_wait_s=steps * self.options.timeout_s)

    async def _submit(self, host, command):
        return await self._send(host, partial(commands.submit, request=command))

    async def _read(self, host, key, timeout_s):
        request = ReadRequest(key, Level.STRONG, majority(self.n), timeout_s)
        return await self.call(host, lambda node: node.router.read(request), timeout_s)

    async def _repeat(self, attempt):
        """Run attempts at random times, so that some overlap, and return their results other than None."""

        async def run(delay_s):
            await asyncio.sleep(delay_s)
            return await attempt()

        delays_s = [self.random.random() * self.random.choice((0.01, 0.3, 2.0)) for _ in range(ATTEMPTS)]
        return [result for result in await asyncio.gather(*map(run, delays_s)) if result is not None]

    # -- replays ---------------------------------------------------------------------------------------------------

    async def replays(self, prefix):
        await self.random.choice((self._retry_keyed, self._retry_keyed, self._retry_batch, self._retry_change))(prefix)

    async def _retry_keyed(self, prefix):
        keys = [prefix + b"a", prefix + b"b"][: self.random.randint(1, 2)]
        retry_key, request_id = RetryKey(prefix.decode(), is_generated=self.random.random() < 0.5), None
        if len(keys) == 1 and self.random.random() < 0.3:
            request_id = RequestId(self.random.getrandbits(60), 0, WALL_START_MS + int(1000 * self.loop.time()), 0)
            retry_key = RetryKey(prefix.decode(), "auto", request_id.created_ms, is_request_id=True)

        async def attempt():
            needed = self.random.choice((majority(self.n), self.n))
            fields = {"retry_key": retry_key, "submitter": commands.Fingerprinted(prefix)}
            command = self._command(keys, INCREMENT, Level.STRONG, needed, request_id, **fields)
            if not isinstance(outcome := await self._submit(self.node(), command), TxnCompleted):
                return None
            for key in keys:
                self._check_copies(key, needed)
            return tuple((result.version, result.returned_value.value) for result in outcome.result.results)

        if len(set(results := await self._repeat(attempt))) > 1:
            raise Violation(f"Different results: the attempts of {prefix} have returned {results}")
        for key in keys:
            self._expect(key, (b"1",) if results else (None, b"1"), "an increment with an idempotency key")

    def _check_copies(self, key, needed):
        if needed > majority(self.n) and not (self.options.operators or self.options.has_state_loss):
            stored = [visible_record(self.world.stored_record(each, key)) for each in self.world.preference_list(key)]
            if (copies := sum(bool(record and record.value) for record in stored)) < needed:
                raise Violation(f"Too few copies: {key} was acknowledged with w={needed}, but is on {copies} disks")

    async def _retry_batch(self, key):
        runs = []

        async def work(node):
            runs.append(node.node_id)
            options = Level.STRONG, majority(self.n), self.options.timeout_s
            outcomes = await commands.run_batch(node, [(key, AtomicOperation(INCREMENT))] * 2, *options)
            return Replay(200, "", repr(outcomes).encode(), 0), True

        async def send(node):
            command = Command(Kind.BULK, (), Level.STRONG, majority(self.n), self.options.timeout_s)
            command.retry_key, command.submitter = RetryKey(key.decode(), mode), commands.Fingerprinted(key)
            return await node.pipeline.retries.responses.run_once(command, partial(work, node), is_batch=True)

        async def attempt():
            return getattr(await self._send(self.node(), send, STEPS_MAX), "body", None)

        mode = self.random.choice(("", "auto"))
        bodies = await self._repeat(attempt)
        if len(runs) > 1:
            raise Violation(f"Repeated batch: {key} has run on the nodes {runs}")
        if len(set(bodies)) > 1:
            raise Violation(f"Different results: the attempts of the batch {key} have returned {bodies}")

    async def _retry_change(self, key):
        first_host, began_s = self.node(), self.loop.time()

        async def send(node, change_id):
            return await commands.submit(node, self._command([key], INCREMENT, Level.WEAK, change_id=change_id))

        async def retry():
            host = self.random.choice((first_host, first_host, self.node()))
            return await self._send(
                host, lambda node: send(node, ChangeId("id", self.loop.time() - began_s, host == first_host))
            )

        first, retries = await asyncio.gather(
            self._send(first_host, partial(send, change_id=ChangeId("id"))), self._repeat(retry)
        )
        is_acknowledged = any(isinstance(outcome, OperationResult) for outcome in (first, *retries))
        self._expect(key, (None, b"1"), "a weak increment with a change id")
        if is_acknowledged:
            self._expect(key, (b"1",), "an acknowledged weak increment", is_weak=True)

    # -- sessions and batches ----------------------------------------------------------------------------------------

    async def sessions(self, key):
        """Write a key at random nodes. The session may first read the value of another client."""
        session, actions = SessionVersions(), []
        if self.random.random() < 0.4:
            actions.append(SetAction(b"7"))
            await self._submit(self.node(), self._command([key], actions[0], Level.STRONG))
            found = await self._read(self.node(), key, self.options.timeout_s)
            if not (isinstance(found, ReadOk) and found.record and found.record.value):
                return
            record_read(session, key, found)
        for action in self._draw_actions(self.random.randint(1, 3)):
            actions.append(action)
            command = self._command([key], action, Level.WEAK, session=session)
            if not isinstance(await self._submit(self.node(), command), ACKNOWLEDGED):
                return
        if not self.options.far_jumps:  # A node ignores a version that is further ahead than the allowed clock offset.
            self._expect(key, (value_after(actions),), f"the session's writes {actions}", is_weak=True)

    async def batches(self, prefix):
        level = self.random.choice((Level.STRONG, Level.STRONG, Level.WEAK))
        by_key = {prefix + name: self._draw_actions(3) for name in (b"a", b"b")}
        operations = [(key, AtomicOperation(actions[turn])) for turn in range(3) for key, actions in by_key.items()]
        # Outside a session, a weak put may overtake a weak increment.
        session = SessionVersions() if level is Level.WEAK or self.random.random() < 0.3 else None
        options = level, self._needed(level), self.options.timeout_s
        outcomes = await self._send(
            self.node(), lambda node: commands.run_batch(node, operations, *options, session=session)
        )
        for index, (key, actions) in enumerate(by_key.items()):
            if isinstance(outcomes, list) and all(isinstance(each, ACKNOWLEDGED) for each in outcomes[index::2]):
                self._expect(key, (value_after(actions),), f"the {level} batch {actions}", is_weak=level is Level.WEAK)

    # -- prefix deletes ----------------------------------------------------------------------------------------------

    async def prefix_deletes(self, prefix):
        """Write keys and delete them page by page. After a failure, continue at another node."""
        keys = [prefix + b"%d" % number for number in range(self.random.randint(1, 5))]
        puts = (self._submit(self.node(), self._command([key], SetAction(b"1"), Level.STRONG)) for key in keys)
        written = [key for key, each in zip(keys, await asyncio.gather(*puts), strict=True) if type(each) is WriteOk]

        async def delete(node, after):
            command = prefix_deletes.PrefixDelete(Kind.BULK, (), Level.STRONG, majority(self.n), self.options.timeout_s)
            command.submitter, command.prefix, command.after = ListingSubmitter(node, prefix), prefix, after
            command.allow(command.timeout_s)
            with suppress(Refused):
                await prefix_deletes.delete_prefix(node.pipeline, command)
            return command

        after = b""
        for _ in range(ATTEMPTS):
            after = getattr(await self._send(self.node(), partial(delete, after=after), STEPS_MAX), "after", after)
            if after is None:
                for key in written:
                    self._expect(key, (None,), "a complete prefix delete")
                return

    # -- writes_need -------------------------------------------------------------------------------------------------

    async def writes_need(self, prefix):
        """Set `writes_need` beside writes that are too weak for it, and remove it again."""
        need = "strong" if self.options.operators else self.random.choice(("strong", "quorum", "all"))
        level, in_force_s = Level.STRONG if need == "all" else Level.WEAK, inf

        async def change(node, policy):
            nonlocal in_force_s
            with suppress(RegisterError, NotInForce):
                await node.policies.change(prefix, policy, self.options.timeout_s)
                if policy and not await node.policies.announce(self.options.timeout_s):  # Every member must confirm.
                    in_force_s = self.loop.time()

        async def write(node):
            began_s, action = self.loop.time(), self._draw_action()
            if self.random.random() < 0.3:
                options = level, self._needed(level), self.options.timeout_s
                (outcome,) = await commands.run_batch(node, [(prefix, AtomicOperation(action))], *options)
            else:
                outcome = await commands.submit(node, self._command([prefix], action, level))
            is_late = self.loop.time() > in_force_s
            if isinstance(outcome, ACKNOWLEDGED) and is_late and not self._has_lost_data():
                return Violation(
                    f"Write too weak: n{node.node_id} has acknowledged the {level} {action} of {prefix} that began at "
                    f"{began_s:.4f}, although writes_need={need} has been in force since {in_force_s:.4f}"
                )
            return None

        async def send_writes():
            for result in await self._repeat(lambda: self._send(self.node(), write)):
                if isinstance(result, Violation):
                    raise result

        async def tighten():
            await self._send(self.node(), partial(change, policy=Policy(writes_need=need)), STEPS_MAX)
            await send_writes()

        await asyncio.gather(tighten(), send_writes())
        in_force_s = inf  # A paused node may still run a write after the removal.
        await self._send(self.node(), partial(change, policy=None), STEPS_MAX)
