"""The rules for `kvstore export` and `kvstore import`."""

import gzip
import json
from base64 import b64decode
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import BYTES, Change, Refused, require_allowed
from tests.specification.rules.writes import WriteRules
from tests.specification.world import KEYS

COMMAND_S = 0.5
"""A command that moves a few keys ends within this time."""


class Export(NamedTuple):
    path: Path
    prefix: str
    values: dict[str, Change]


class TransferRules(WriteRules):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.export: Export | None = None

    @step()
    def export_keys(self) -> None:
        self._export(self.dice.one_of("", "", "a/", "a/b/"), self.dice.one_of(".jsonl", ".jsonl.gz", ""))

    @step(weight=0.4, has_caller=False)
    def round_trip_through_directory(self) -> None:
        """The extension of a key's file does not replace its content type, not even the default one."""
        self.run_alone(Operation("put", KEYS[-1], b"1", self.dice.content_type()))
        self._export("", "")
        self.import_keys()

    def _exported(self, prefix: str) -> dict[str, Change]:
        require_allowed(self.model.may_all("read", prefix))
        return self.model.readable(prefix)

    def _export(self, prefix: str, suffix: str) -> None:
        self.settle(quiet_s=COMMAND_S)
        path, values = self.environment.new_path(suffix), self.predict(lambda: self._exported(prefix))
        command = (
            "export",
            path,
            "--prefix",
            self.store.namespace + prefix,
            "-o",
            "json",
            *["--snapshot"] * self.dice.chance(0.4),
        )
        self.command(*command, code=values if isinstance(values, Refused) else 0)
        if isinstance(values, Refused):
            return
        if suffix:
            lines = (gzip.decompress(path.read_bytes()) if suffix.endswith(".gz") else path.read_bytes()).splitlines()
            self._check_records(values, {prefix + record["key"]: record for record in map(json.loads, lines)})
        self.export = Export(path, prefix, values)

    def _check_records(self, values: dict[str, Change], records: dict[str, dict[str, Any]]) -> None:
        require([*records] == [*values], "an export has wrong keys", records)
        for key, record in records.items():
            value = record["value"].encode() if "value" in record else b64decode(record["value_base64"])
            expires_at = record.get("expires_at") and datetime.fromisoformat(record["expires_at"])
            change = values[key]
            expected = [change.value, change.content_type, change.expires_at]
            self.compare("an exported key", expected, [value, record.get("content_type", BYTES), expires_at])

    @step()
    def import_keys(self) -> None:
        """An import overwrites keys like any other write, and leaves out the values that have expired since."""
        if not (self.export and self.export.values):
            self.run_within_step("export_keys")
            self.run_within_step("put_many")
        if not (self.export and self.export.values):
            return
        self.settle(quiet_s=COMMAND_S)
        path, prefix, values = self.export
        live = [change for change in values.values() if change.is_live(self.model.now)]
        command = ("import", path, "--prefix", self.store.namespace + prefix, "-o", "json")
        if any(len(change.value) > self.model.state.size_limit(change.version.key) for change in live):
            return
        if not all(self.model.may(permission, each.version.key) for each in live for permission in ("read", "write")):
            if live and not any(self.model.may("write", key) for key in values) and path.is_file():
                self.command(*command, code=Refused("NotAllowed"))
            return
        if path.is_dir() and self.caller.token:
            return
        if path.is_dir():  # Its keys are first deleted, because the command skips those with the right contents.
            self.check(lambda: self.model.delete_prefix(prefix), self.client.delete_prefix, prefix, all=not prefix)
            self.settle()
            live = [change for change in live if change.is_live(self.model.now)]
        self.model.batch([*map(self.model.rewriting, live)])
        self.command(*command)
        self.export = None
        self.settle()
        self.audit()
        with self.as_root():  # Each export and import rounds the expiry times, and the errors would add up.
            for key in (change.version.key for change in live if change.expires_at):
                self.run_alone(Operation("touch", key, ttl=100.0))
