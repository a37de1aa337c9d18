"""Tests that a command has the same outcome whether or not it may skip the stages of the pipeline."""

from functools import partial
from random import Random
from unittest.mock import patch

import pytest
from msgspec import Struct
from msgspec.structs import asdict

from kvstore.cluster.commands.command import ChangeId, Command, Kind, Refused, RetryKey
from kvstore.cluster.commands.retries.refusals import RetryRefused
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AtomicOperation, SetAction
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.requests import ALWAYS, IF_ABSENT, ReplicasUnavailable
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.storage.request_log import RequestId
from tests.support.commands import Fingerprinted
from tests.support.in_process_cluster import form_cluster, until
from tests.support.tiers import quick_first

POLICIES = {
    b"size/": Policy(value_bytes_max=2),
    b"quota/": Policy(keys_max=1),
    b"history/": Policy(keep_versions=3),
    b"need/": Policy(writes_need="strong"),
}
KEYS = [b"free/a"] * 6 + [b"size/a", b"quota/a", b"quota/b", b"history/a", b"need/a"]
ROUNDS = 40
COMMANDS_PER_ROUND = 6
TIMEOUT_S = 0.5
IGNORED_FIELDS = {"version", "ballot", "replicas", "acks", "queue_ticket"}
"""These fields depend on the time, or on which replicas reply first."""


def comparable(outcome):
    if isinstance(outcome, Struct):
        fields = {name: comparable(value) for name, value in asdict(outcome).items() if name not in IGNORED_FIELDS}
        return type(outcome).__name__, fields
    if isinstance(outcome, Exception):
        return outcome.reason if isinstance(outcome, RetryRefused) else comparable(outcome.outcome)
    return [*map(comparable, outcome)] if isinstance(outcome, list) else outcome


def draw_command(seed, session, now_ms):
    """Return a command. The same seed gives its retry."""
    random = Random(seed)
    key, level = random.choice(KEYS), random.choice((Level.STRONG, Level.WEAK))
    action = random.choice((SetAction(b"1"), SetAction(b"100"), SetAction(None), AddAction(), AddAction()))
    kind = Kind.WRITE if isinstance(action, SetAction) else Kind.OPERATION
    command = Command(kind, [(key, AtomicOperation(action))], level, 3, TIMEOUT_S, submitter=Fingerprinted(b"hash"))
    match random.randrange(10):
        case 0:
            command.session = session
        case 1 | 2 | 4 | 5 | 6 if command.is_weak_change:
            command.change_id = ChangeId(str(seed))
        case 1:
            command.retry_key = RetryKey(str(seed))
        case 2 | 3:
            command.retry_key = RetryKey(str(seed), "auto", now_ms, is_request_id=True)
            command.change_operation(request_id=RequestId(seed, 0, now_ms, 0))
        case 4 if level is Level.STRONG:
            command.change_operation(condition=IF_ABSENT)
        case 5 | 6 if level is Level.STRONG and kind is Kind.WRITE:
            command.condition_for = lambda version: IF_ABSENT if version else ALWAYS
    return command


async def run_workload(seed, send):
    """Return the outcomes followed by the final values, and whether each command was plain."""
    random, cluster = Random(seed), await form_cluster()
    node, other = cluster.nodes[:2]
    results, plain = [], []
    for prefix, policy in POLICIES.items():
        await node.policies.change(prefix, policy, 5.0)
    assert await node.policies.announce(5.0) == ()

    async def submit(command):
        plain.append(node.pipeline.is_plain(command))
        try:
            outcome = await send(node.pipeline, command)
        except (Refused, RetryRefused) as refusal:
            outcome = refusal
        key, session = command.operations[0][0], command.session
        results.append((key, comparable(outcome), session and session.tracks(key)))

    for _ in range(ROUNDS):
        now_ms, seeds = node.ballots.now_ms(), []
        with patch.object(node.outbox.delivery, "_busy", set(range(cluster.topology.partitions))):  # Changes wait.
            for _ in range(COMMANDS_PER_ROUND):
                seeds.append(seeds[-1] if seeds and random.random() < 0.25 else random.getrandbits(60))
                await submit(draw_command(seeds[-1], SessionVersions(), now_ms))
        await until(lambda: not node.outbox.store.requests)

    # In each of these states, the node must not follow its own copy of the policies, which lacks a size limit.
    for key, level, state in (
        (b"no-lease", Level.STRONG, patch.object(node.pipeline, "_has_lease", lambda: False)),
        (b"restarted", Level.STRONG, patch.object(node.policies, "is_current", False)),
        (b"new-directory", Level.WEAK, patch.object(node.policies, "_saved", None)),
        (
            b"no-member",
            Level.WEAK,
            patch.object(node.pipeline.node, "refusal", lambda w: ReplicasUnavailable(w, 0, ())),
        ),
    ):
        await other.policies.change(key, Policy(value_bytes_max=1), 5.0)
        with state:
            await submit(Command(Kind.WRITE, [(key, AtomicOperation(SetAction(b"100")))], level, 3, TIMEOUT_S))
        assert await node.policies.announce(5.0) == ()

    for key in sorted({key for key, *_ in results}):
        record = (await cluster.get(0, key)).record
        results.append((key, record and record.value))
    for node_id in range(len(cluster.nodes)):
        await cluster.kill(node_id)
    return results, plain


@pytest.mark.parametrize("seed", quick_first(1, range(5)))
async def test_shortcut_changes_no_outcome(seed):
    short, plain = await run_workload(seed, lambda pipeline, command: await_callback(partial(pipeline.begin, command)))
    staged, _ = await run_workload(seed, lambda pipeline, command: pipeline.run(command))

    assert set(plain) == {True, False}
    assert short == staged
