"""Submits writes to a node without HTTP, as the commands that the handlers would build."""

from kvstore.cluster.commands import batches
from kvstore.cluster.commands.command import Command, Kind, Refused, RetryKey, Submitter
from kvstore.cluster.commands.retries.refusals import Reason, RetryRefused
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import SetAction
from kvstore.cluster.model.requests import Unknown
from kvstore.cluster.runtime.tasks import await_callback
from tests.support.write_requests import ChangeRequest, WriteRequest


class Fingerprinted(Submitter, frozen=True):
    """A request that has an idempotency key."""

    hashed: bytes

    def fingerprint(self, command):
        return self.hashed


def command_of(request, author=None):
    """Return the command for a WriteRequest, a ChangeRequest or a TransactionRequest."""
    if isinstance(request, ChangeRequest | WriteRequest):
        kind = Kind.WRITE if isinstance(request, WriteRequest) else Kind.OPERATION
        options = request.level, request.needed, request.timeout_s, author
        return Command(kind, [(request.key, request.operation)], *options, above=request.above)
    command = Command(Kind.TRANSACTION, request.operations, Level.STRONG, request.needed, request.timeout_s, author)
    command.sizes = request.stored_sizes
    if (key := request.idempotency_key) is not None:
        created_ms = key.created_ms or None
        command.retry_key = RetryKey(
            key.name.hex(), "", created_ms, is_generated=key.is_unique, ballot_ms=key.created_ms
        )
        command.submitter = Fingerprinted(key.fingerprint)
    return command


def begin(node, request, on_outcome, author=None):
    node.pipeline.begin(request if isinstance(request, Command) else command_of(request, author), on_outcome)


async def submit(node, request, author=None):
    """Return the outcome of a command or a request. It takes the shortcut if a handler's would."""
    outcome = await await_callback(lambda on_outcome: begin(node, request, on_outcome, author))
    if isinstance(outcome, Refused):
        return outcome.outcome
    if isinstance(outcome, RetryRefused) and outcome.reason in (Reason.NOT_REPLICATED, Reason.ERASURE_UNKNOWN):
        return Unknown(request.needed, 0, (), None)  # The client gets the same error code.
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


async def run_batch(node, operations, level, needed, timeout_s, **fields):
    """Return the outcomes of a batch in order. `operations` has each with its key."""
    batch, results = batches.Batch(Kind.BULK, operations, level, needed, timeout_s, **fields), batches.Results()
    batch.reads_needed = fields.get("reads_needed", node.pipeline.node.majority if level is Level.STRONG else 1)
    await batches.run_batch(node.pipeline, batch, len(operations), map(_use, operations), results)
    return [results.outcomes[index] for index in range(len(operations))]


def _use(item):
    key, action = item[0], item[1].action
    if isinstance(action, SetAction):
        return key, "other" if action.value is None else "put"
    return key, "change" if item[1].writes else "other"


def begin_group(node, requests, timeout_s, on_outcomes, author=None):
    """Start strong writes of different keys, as a batch does."""
    operations = [command_of(request).operations[0] for request in requests]
    group = Command(Kind.GROUP, operations, Level.STRONG, requests[0].needed, timeout_s, author)
    node.pipeline.begin_group(group, on_outcomes)
