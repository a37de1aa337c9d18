"""The rules for full and incremental backups, and for restoring them."""

from copy import deepcopy
from pathlib import Path
from typing import Any, NamedTuple

from tests.specification.machine import Caller, Subject, step
from tests.specification.model.copies import Copy
from tests.specification.model.keys import Operation
from tests.specification.model.state import Moment, Refused
from tests.specification.model.store import Model
from tests.specification.rules.transfers import COMMAND_S
from tests.specification.rules.writes import WriteRules
from tests.specification.stores.targets import File, Node
from tests.specification.world import KEYS


class Backup(NamedTuple):
    path: Path
    options: tuple[str, ...]
    model: Model
    moments: list[Moment]


class BackupRules(WriteRules):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.chain: list[Backup] = []
        """A full backup, and the incremental ones that build on it."""

    @step(when=lambda self: self.store.has_history, weight=4)
    def back_up(self) -> None:
        path = self.environment.new_path(".kvbackup")
        if not self.model.may_all("read", ""):
            self.command("backup", path, "-o", "json", code=Refused("NotAllowed"))
            return
        if self.caller.token and not (self.model.may_all("lock", "") and self.model.may_all("admin", "")):
            return
        if not self.model.votes:
            with self.as_root() as client:
                ttl = self.dice.one_of(None, self.dice.ttl(), 8.0)
                self.check(lambda: self.model.vote("a0", "x", 0, ttl), client.vote, "a0", "x", 0, ttl=ttl)
        is_incremental = self.store.is_cluster and self.chain and self.dice.chance(0.8)
        for _ in range(self.dice.randint(1, 3) if is_incremental else 0):
            self.run_within_step(self.dice.one_of("put", "delete", "delete", "atomic_operation"))
        self.settle(quiet_s=COMMAND_S)
        options = self.chain[-1].options if is_incremental else self._encryption()
        backup = Backup(path, options, deepcopy(self.model), list(self.subject.moments))
        if is_incremental:
            self.command("backup", path, "--since", self.chain[-1].path, *options, "-o", "json")
        elif self.store.is_cluster:
            self.command("backup", path, *options, "-o", "json")
        else:
            self.command("copy", self.store.address, path, *options, "-o", "json")
        self.chain = [*self.chain, backup] if is_incremental else [backup]
        if is_incremental and self.dice.chance(0.5):
            self.copy_from_backup()

    @step(when=lambda self: self.store.is_cluster and self.model.live_keys(), weight=0.5, has_caller=False)
    def rotate_backups(self) -> None:
        """A directory keeps its newest backups, the ones that they build on, and files with other names."""
        (directory := self.environment.new_path()).mkdir()
        self.command("backup", own := directory / "mine.kvbackup", "-o", "json")
        keep, is_incremental, written = self.dice.randint(1, 2), self.dice.chance(0.4), []
        for _ in range(keep + self.dice.randint(1, 2)):
            self.run_alone(Operation("put", "a", b"%d" % len(written)))
            self.settle(1.0, quiet_s=COMMAND_S)
            options = ("--since", directory) * bool(is_incremental and written)
            self.command("backup", "--to", directory, "--keep", keep, *options, "-o", "json")
            written += {*directory.iterdir()} - {own, *written}
        first_kept = len(written) - keep
        first_kept -= first_kept % keep * is_incremental
        self.compare("the kept backups", sorted([own, *written[first_kept:]]), sorted(directory.iterdir()))
        self.chain = [Backup(written[-1], (), deepcopy(self.model), list(self.subject.moments))]
        self.command("backup", "check", directory, "-o", "json")

    @step(when=lambda self: self.environment.is_virtual, weight=0.3, has_caller=False)
    def back_up_only_keys(self) -> None:
        """Without locks, votes and history, a deleted key can be the first or the last entry of a backup."""
        full, incremental = (self.environment.new_path(".kvbackup") for _ in range(2))
        with self.visiting(source := self.new_subject(Node(self.environment))):
            for key in (keys := sorted(self.dice.some(KEYS[:-1], 1, 4))):
                self.run_alone(Operation("put", key, b"1"))
            self.command("backup", full, "-o", "json")
            for key in self.dice.one_of(keys, keys[:1], keys[-1:], keys[-2:]):
                self.run_alone(Operation("delete", key))
            self.command("backup", incremental, "--since", full, "-o", "json")
            self._copy_from(Backup(incremental, (), deepcopy(self.model), []), "a")
        source.store.close()

    def _encryption(self) -> tuple[str, ...]:
        if self.dice.chance(0.7):
            return ()
        (path := self.environment.new_path(".key")).write_text(self.dice.randbytes(32).hex())
        path.chmod(0o600)
        return "--encryption-key-file", str(path)

    def _backup(self) -> Backup:
        backup = self.dice.recent(self.chain)
        self.seen["incremental backup read"] += backup is not self.chain[0]
        return backup._replace(model=deepcopy(backup.model))

    @step(when=lambda self: self.chain, has_caller=False)
    def copy_from_backup(self) -> None:
        backup = self._backup()
        for prefix in (self.dice.one_of("a", "a", "a/", "a/b/"), "ç"):
            self._copy_from(backup, prefix)

    def _copy_from(self, backup: Backup, prefix: str) -> None:
        backup.model.registrations, backup.model.caller = [], None
        self.settle(quiet_s=COMMAND_S)
        backup.model.advance(self.model.now)
        target = self.new_subject(File(self.environment))
        options = ["--policies"] * (has_policies := self.dice.chance(0.5))
        Copy(backup.model, target.model, prefix, deletes=False, has_policies=has_policies).run()
        self.command(
            "copy", backup.path, target.store.address, "--prefix", prefix, *options, *backup.options, "-o", "json"
        )
        with self.visiting(target):
            self.check(self.model.policies, self.client.policies)
            for name, vote in backup.model.votes.items():
                if not backup.model.vote_expiries[name]:
                    copied = self.succeed(self.client.vote_result, name)
                    expected = vote["winner"] if name.startswith(prefix) else None
                    self.compare("the winner of a copied vote", expected, copied and copied.winner)
            self.succeed(self.client.close)

    @step(when=lambda self: self.chain, weight=0.3, has_caller=False)
    def read_corrupt_backup(self) -> None:
        backup = self.chain[-1]
        self.command("backup", "check", backup.path, *backup.options, "-o", "json")
        intact = backup.path.read_bytes()
        position = self.dice.randrange(len(intact) // 2, len(intact))
        flipped = intact[:position] + bytes([intact[position] ^ 1]) + intact[position + 1 :]
        backup.path.write_bytes(self.dice.one_of(flipped, intact[:position]))
        self.command("backup", "check", backup.path, *backup.options, "-o", "json", code=9)
        backup.path.write_bytes(intact)

    @step(when=lambda self: self.chain and self.store.is_cluster and self.model.live_keys(), weight=0.3)
    def restore_over_keys(self) -> None:
        backup = self.chain[-1]
        code = 4 if self.model.may_all("admin", "") else Refused("NotAllowed")
        self.command("restore", backup.path, *backup.options, "-o", "json", code=code)

    @step(when=lambda self: self.chain, weight=0.7, has_caller=False)
    def restore(self) -> None:
        """The steps continue on a restored cluster. The backup of a file is restored only to compare it."""
        backup, home = self._backup(), self.subject
        if self.dice.chance(0.3):  # A copy of a chain is one full backup with the same contents.
            merged = self.environment.new_path(".kvbackup")
            self.command("copy", backup.path, merged, *backup.options, "-o", "json")
            backup = backup._replace(path=merged)
        self.disconnect()
        backup.model.issued_fences |= self.model.issued_fences
        if home.store.is_cluster:
            home.store.close()
            self.subject = Subject(type(home.store)(self.environment), backup.model, backup.moments, home.secrets)
            self.chain = []
            self._restore(backup)
        else:
            restored = self.new_subject(self.dice.one_of(Node, File)(self.environment))
            with self.visiting(restored):
                restored.model, restored.moments = backup.model, backup.moments
                self._restore(backup)
                self.check_everything()
            restored.store.close()

    def _restore(self, backup: Backup) -> None:
        self.become(Caller())
        self.model.registrations, self.model.version_lag_s = [], self.store.version_lag_s
        self.settle(quiet_s=2 * COMMAND_S)
        if self.store.is_cluster:
            self.command("restore", backup.path, "--keep-tokens", *backup.options, "-o", "json")
        else:
            self.command("copy", backup.path, self.store.address, *backup.options, "-o", "json")
        self.model.restore(self.environment.now())
        self.compare("the restored policies", self.model.policies(), self.call(self.client.policies))
        for name in self.model.vote_expiries:
            self.check(lambda: self.model.vote_result(name), self.client.vote_result, name)  # noqa: B023
