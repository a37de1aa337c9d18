"""The rows for the commands that write many keys."""

import asyncio
import json
import re
from datetime import UTC, datetime

import pytest

from kvstore.cli.common import signals
from kvstore.cli.common.errors import ExitCode
from kvstore.cluster.model.intents import visible_record
from tests.refusals.columns import REFUSAL_S
from tests.refusals.deployment import POLL_S
from tests.specification.stores import sizes
from tests.specification.stores.targets import File

VALUES = {f"app/{number:02}": b"value %d" % number for number in range(24)}
DELAY_S = 0.9
BATCH_SIZES = {
    "tools.copy.pairs": ("CHUNK_BYTES", 1),
    "cli.commands.rollback.writer": ("KEYS_PER_BATCH", 4),
    "tools.transfer.loader": ("OPERATIONS_MAX", 4),
    "tools.backup.chain": ("ENTRIES_MAX", 1),
}
"""With batches this small, a few keys take several rounds of requests."""


@pytest.fixture
def file(deployment):
    store = File(deployment.environment)
    deployment.run(store.connect().put_many(VALUES))
    return store


def contents(store):
    return {key: each.value for key, each in store.stored(VALUES, ()).items()}


def run_command(deployment, *arguments, **options):
    variables = {"KVSTORE_ENDPOINTS": deployment.store.address, "KVSTORE_TOKEN_FILE": str(deployment.token_file)}
    return deployment.environment.command(*arguments, "-o", "json", **variables, **options)


def check_command(deployment, refusal, *arguments):
    """Refuse a command after its first write. It must finish, or fail truthfully and finish when it is run again."""
    environment, store = deployment.environment, deployment.store
    for module, (name, size) in BATCH_SIZES.items():
        sizes.set_constant(environment.replace, module, name, size)
    deployment.delay_responses(DELAY_S)

    def written():
        states = filter(None, (store._nodes[0]._cluster.replica.peek(key.encode()) for key in VALUES))
        return sum(bool((record := visible_record(state.record)) and record.value) for state in states)

    async def refuse():
        async with asyncio.timeout(60):
            while not written():  # noqa: ASYNC110 - a replica has no event for this
                await asyncio.sleep(POLL_S)
        async with refusal.cause(deployment):
            count = written()
            await asyncio.sleep(REFUSAL_S)
        assert count < len(VALUES), "The refusal began too late."

    refusing = environment.loop.create_task(refuse())
    result = run_command(deployment, *arguments)
    deployment.run(refusing)
    if result.code:
        assert not refusal.is_outage, f"The command must wait for a short outage to end: {result.errors}"
        summary = result.errors.splitlines()[-1]
        assert not re.search("nothing was (written|done|changed)", summary, re.IGNORECASE), summary
        assert "erase their history" not in result.errors, "The history may have the only copy of a value."
        result = run_command(deployment, *arguments)
    assert result.code == 0, result.errors
    assert contents(store) == VALUES


def test_import_of_file(deployment, refusal):
    path = deployment.environment.new_path(".json")
    path.write_text(json.dumps({key: value.decode() for key, value in VALUES.items()}))
    check_command(deployment, refusal, "import", path, "--concurrency=1")


def test_import_of_directory(deployment, refusal):
    directory = deployment.environment.new_path()
    (directory / "app").mkdir(parents=True)
    for key, value in VALUES.items():
        (directory / key).write_bytes(value)
    check_command(deployment, refusal, "import", directory, "--concurrency=4")


def test_rollback(deployment, refusal):
    deployment.run(deployment.operator.set_policy("app/", keep_versions=10))
    deployment.run(deployment.operator.put_many(VALUES))
    deployment.sleep(1)
    moment = datetime.now(UTC).isoformat()
    deployment.sleep(1)
    deployment.run(deployment.operator.delete_prefix("app/"))
    check_command(deployment, refusal, "rollback", "--prefix=app/", "--to", moment, "--yes")


def test_restore(deployment, refusal, file):
    backup = deployment.environment.new_path(".kvbackup")
    assert run_command(deployment, "copy", file.address, backup).code == 0
    check_command(deployment, refusal, "restore", backup)


def test_copy(deployment, refusal, file):
    check_command(deployment, refusal, "copy", file.address, deployment.store.address)


@pytest.mark.parametrize("refusing_side", ["source", "target"])
def test_standby_catches_up(deployment, refusal, refusing_side):
    source, target = deployment.store, File(deployment.environment)
    if refusing_side == "target":
        source, target = target, source
    writer, first = source.connect(), dict([*VALUES.items()][:2])
    arguments = ("copy", source.address, target.address, "--delete")
    deployment.run(writer.put_many(first))

    def meanwhile():
        deployment.wait_until(lambda: contents(target) == first)
        deployment.sleep(2)
        with refusal.at(deployment):
            if refusing_side == "target":
                deployment.run(writer.put_many(VALUES))
            deployment.sleep(REFUSAL_S)
        assert contents(target).items() >= first.items()
        if refusing_side == "source":
            deployment.run(writer.put_many(VALUES))
        deployment.wait_until(lambda: signals.state.task is None or contents(target) == VALUES)

    result = run_command(deployment, *arguments, "--follow", meanwhile=meanwhile)
    if refusal.denies_access and result.code == ExitCode.NOT_ALLOWED:
        result = run_command(deployment, *arguments)
    assert result.code == 0, result.errors
    assert contents(target) == VALUES
