"""The rules for the commands that move data between stores, and for a restart."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from hypothesis import strategies as st

from tests.specification.comparison import require
from tests.specification.machine import Machine, prefixes, step
from tests.specification.model.history import Moment
from tests.specification.model.locks import Model
from tests.specification.model.state import Change
from tests.specification.stores.targets import File, Target, VirtualCluster


class ToolRules(Machine):
    def __init__(self) -> None:
        super().__init__()
        self.export: tuple[Path, str, dict[str, Change]] | None = None
        self.backup: tuple[Path, Model, list[Moment]] | None = None

    @step("Client.close")
    def restart(self) -> None:
        self.disconnect()
        self.succeed(self.client.close)
        self.store.restart()
        self.use(self.store)

    @step(prefix=prefixes, with_policies=st.booleans())
    def copy(self, prefix: str, with_policies: bool) -> None:
        """A copy has the values, content types and expiry times, the policies only on request, and no history."""
        target, expected = File(self.environment), Model(self.model.now)
        expected.batch([self.model.rewriting(change) for change in self.model.exported(prefix).values()])
        options = ["--prefix", prefix]
        if with_policies and self.store.has_history and not prefix and not self._has_oversized_value():
            options = ["--policies"]
            expected = Model(self.model.now)
            for name, policy in self.model.state.policies.items():
                expected.set_policy(name, policy)
            expected.batch([self.model.rewriting(change) for change in self.model.exported("").values()])
        self.command("copy", self.store.address, target.address, *options, address=False)
        with self._visiting(target, expected, []):
            self.check(self.model.policies, self.client.policies)

    def _has_oversized_value(self) -> bool:
        return any(len(each.value) > self.model.state.size_limit(key) for key, each in self.model.exported("").items())

    @step(prefix=prefixes, is_snapshot=st.booleans())
    def export_keys(self, prefix: str, is_snapshot: bool) -> None:
        path, exported = self.environment.new_path(".jsonl"), self.model.exported(prefix)
        self.command("export", path, "--prefix", prefix, *["--snapshot"] * is_snapshot)
        records = {prefix + record["key"]: record for record in map(json.loads, path.read_bytes().splitlines())}
        require(records.keys() == exported.keys(), "an export has wrong keys", records)
        for key, change in exported.items():
            if change.expires_at:  # An export rounds expiry times, and the errors of several would add up.
                expires_at = datetime.fromisoformat(records[key]["expires_at"])
                self.compare("export.expires_at", change.expires_at, expires_at)
                exported[key] = replace(change, expires_at=expires_at.timestamp())
        self.export = path, prefix, exported

    @step(when=lambda self: self.export)
    def import_keys(self) -> None:
        """An import overwrites keys like any other write, and leaves out the values that have expired since."""
        path, prefix, exported = self.export
        live = [change for change in exported.values() if change.is_live(self.model.now)]
        if all(len(change.value) <= self.model.state.size_limit(change.version.key) for change in live):
            self.model.batch([*map(self.model.rewriting, live)])
            self.command("import", path, "--prefix", prefix)

    @step(when=lambda self: self.store.has_history and self.model.state.values)
    def back_up(self) -> None:
        self.settle()
        self.backup = self.environment.new_path(".kvbackup"), deepcopy(self.model), list(self.moments)
        if self.store.is_cluster:
            self.command("backup", self.backup[0])
        else:
            self.command("copy", self.store.address, self.backup[0], address=False)

    @step(when=lambda self: self.backup)
    def restore(self) -> None:
        """The steps continue on a restored cluster. The backup of a file is restored only to compare it."""
        (path, model, moments), self.backup = self.backup, None
        self.disconnect()
        if self.store.is_cluster:
            self.store.close()
            self.use(type(self.store)(self.environment))
            self._restore(path, model, moments)
        else:
            with self._visiting(VirtualCluster(self.environment, size=1), model, moments):
                self._restore(path, model, moments)

    def _restore(self, path: Path, model: Model, moments: list[Moment]) -> None:
        self.model, self.moments, model.caller = model, moments, self.root
        self.command("restore", path)
        model.restore(self.environment.now())
        self.compare("the restored policies", model.policies(), self.call(self.client.policies))

    @contextmanager
    def _visiting(self, store: Target, model: Model, moments: list[Moment]) -> Iterator[None]:
        """Use another store for the duration of the block, compare its contents, and close it."""
        home = self.store, self.client, self.root, self.model, self.moments
        store.tolerance_s = max(store.tolerance_s, self.store.tolerance_s)
        self.use(store)
        self.model, self.moments = model, moments
        yield
        self.settle()
        self.audit()
        store.close()
        self.store, self.client, self.root, self.model, self.moments = home
