"""The rule for command lines that must be refused. The audit then shows that they have changed nothing."""

from tests.specification.machine import step
from tests.specification.rules.commands.base import CommandClient

INVALID = """
    put {key}
    put {key} 1 --file={path}
    put {key} @{missing}
    put {key} 1 --create --if-match=*
    put {key} 1 --ttl=0
    put {key} 1 --ttl=soon
    put {key} 1 --fence=a/lock
    put {key} 1 --consistency=quick
    put {key} 1 --consistency=weak --create
    get {key} --at-least=latest
    incr {key} --by=1.5
    incr {key} --min=2 --max=1
    touch {key}
    delete
    delete {key} --all
    delete {key} --prefix=a
    delete --prefix=
    delete --prefix=a --if-match=*
    delete --prefix=a --fence=a/lock=1
    list --limit=-1
    txn {path}
    watch --exact
    lock acquire a/lock --permits=0
    lock release a/lock
    vote a/lock --value=1
    vote a/lock x --value=text
    import {path} --exclude=a
    import {path} --encoding=unknown
    import {directory} --skip-invalid
    export {directory} --format=jsonl
    copy {address} {missing} --check --delete
    copy {address} {missing} --check --follow
    copy {address} {missing} --into-promoted --follow
    copy {address} {missing}.kvbackup --follow
    copy {address} {address}
    history {key} --prefix=a --erase
    history {key} --erase --all
    history --prefix= --erase
    history --prefix=a --erase --since=1h
    rollback {key}
    rollback --prefix=a
    rollback {key} --prefix=a --to=1s
    policy set a
    policy set a --keep-versions=0
    policy update a
    policy update a --keep-versions=2 --unset=keep-versions
""".strip().splitlines()
INVALID_UNDER_A_LOCK = (
    "delete --prefix=a",
    "rollback --prefix=a --to=1s",
    "put {key} 1 --consistency=weak",
    "get {key} --consistency=weak",
    "exists {key} --consistency=weak",
    "list --values",
    "count",
    "export -",
    "import {path}",
    "copy {address} {missing}",
)
"""These cannot send the fencing token that `kvstore lock run` puts into the environment."""


class MisuseRules(CommandClient):
    @step(weight=2, has_caller=False)
    def misuse_commands(self) -> None:
        (directory := self.environment.new_path()).mkdir()
        names = {"key": self.key(), "address": self.store.address, "directory": directory}
        names |= {"path": self.file_with(b"a=1\n", ".env"), "missing": self.environment.new_path(".db")}
        for line in self.dice.sample([*INVALID, *INVALID_UNDER_A_LOCK], 12):
            variables = {"KVSTORE_LOCK": "a/lock", "KVSTORE_FENCE": "1"} if line in INVALID_UNDER_A_LOCK else {}
            self.command(*(word.format(**names) for word in line.split()), code=2, **variables)
            self.settle()
