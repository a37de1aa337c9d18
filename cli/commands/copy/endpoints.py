"""What FROM and TO mean, and who we are to each."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import click

from kvstore.api.addresses import backend_kind, parse_file_address
from kvstore.backends.credentials import NO_CREDENTIALS, VARIABLES, Credentials
from kvstore.backends.file.store import FileStore
from kvstore.backends.store import Store
from kvstore.client.stores import store_for_address
from kvstore.tools.backup.file import is_backup

BACKUP_SUFFIXES = (".kvbackup", ".backup", ".kvb")
THE_SAME = "FROM and TO are the same, and nothing was copied; name another target"
_SERVERS = re.compile(r"[\s\"']*([a-z][a-z0-9+.-]*://|[^/]*:\d+/?([,\s\"']|$))", re.IGNORECASE)


@dataclass(frozen=True)
class Place:
    """One side, of which nothing is touched yet."""

    role: str
    """FROM or TO."""
    kind: Literal["file", "backup", "cluster", "engine"]
    address: str
    """Of files and backups the whole path."""
    credentials: Credentials = NO_CREDENTIALS

    @property
    def is_local(self) -> bool:
        """Whether its address is a path."""
        return self.kind in ("file", "backup")

    @property
    def names(self) -> list[str]:
        """Its path, or its hosts without passwords."""
        if self.is_local:
            return [self.address]
        return sorted(re.findall(r"[^,\s\"'/]+", re.sub(r"[^,\s]*(@|://)", "", self.address.lower())))

    def overlaps(self, other: Place) -> bool:
        """Whether their names show that they are one."""
        if self.is_local and other.is_local:
            return os.path.exists(other.address) and os.path.samefile(self.address, other.address)
        return self.kind == other.kind and not set(self.names).isdisjoint(other.names)

    def store(self) -> Store:
        """Of all but a backup. Raises ValueError."""
        if self.is_local:
            return FileStore(self.address)
        return store_for_address(self.address, self.credentials, routing=False, idempotent=False)


def place_of(role: str, text: str, files: Mapping[str, str], *, is_read: bool) -> Place:
    """files: the credentials that options name. is_read: it must be there. Raises UsageError, OSError."""
    try:
        if backend_kind(text) == "file":
            return _local(role, parse_file_address(text), "file", is_read)
        if re.match(r"backup:(?!\d+(,|$))", text):
            return _local(role, parse_file_address(text.replace("backup", "file", 1)), "backup", is_read)
        if not _SERVERS.match(text) or os.path.isfile(text):
            return _local(role, os.path.expanduser(text), None, is_read)
        place = Place(role, backend_kind(text), text, _credentials(role, files))
        place.store()
    except ValueError as fault:
        raise click.UsageError(f"{role}: {fault}") from None
    return place


def _local(role: str, name: str, said: Literal["file", "backup"] | None, is_read: bool) -> Place:
    if name in ("", "-", ":memory:") or (not said and re.match(r"(etcds?|https?)(:|//)", name)):
        raise ValueError(f"{name!r} is no address; write a path, backup:PATH, http://HOST:PORT or etcd://HOST")
    path = Path(name).resolve()
    kind = said or ("backup" if Path(name).suffix.lower() in BACKUP_SUFFIXES else "file")
    if is_read:
        if not path.exists():
            raise ValueError(f"there is no file {name}; a cluster is written HOST:PORT")
        if path.is_file() and not path.stat().st_size:
            raise ValueError(f"{name} is empty: neither a file of kvstore nor a backup")
        return Place(role, "backup" if path.is_dir() or is_backup(path) else kind, str(path))
    if path.is_dir() or name.endswith("/"):
        raise ValueError(f"{name} is a folder; name a file in it")
    if not path.parent.is_dir():
        raise ValueError(f"there is no folder {path.parent}; make it first")
    if kind == "file" and is_backup(path):
        raise ValueError(f"{name} is a backup, and was left alone; to replace it write backup:{name}")
    return Place(role, kind, str(path))


def _credentials(role: str, files: Mapping[str, str]) -> Credentials:
    """What is given for this side, else what is given for both."""
    own = {name: file for name in VARIABLES if (file := files.get(f"{role.lower()}_{name}"))}
    if "token_file" not in own and (token := os.environ.get(f"KVSTORE_{role}_TOKEN")) is not None:
        own |= {"token": token, "token_file": ""}
    if "cert" in own:
        own.setdefault("key", "")
    return Credentials.resolve(os.environ, **{name: own.get(name, files.get(name)) for name in VARIABLES})
