"""Parses the store arguments of `kvstore copy`, `promote` and `demote`, and selects the credentials for each."""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import click
from click.core import ParameterSource

from kvstore.api.parsers.addresses import (
    as_address_list,
    backend_kind,
    is_behind_proxy,
    parse_endpoints,
    parse_file_address,
    without_user,
)
from kvstore.backends.cluster.bulk_nodes import BulkNodes
from kvstore.backends.credentials import NO_CREDENTIALS, VARIABLES, Credentials
from kvstore.backends.file.read_only import ReadOnlyFileStore
from kvstore.backends.file.store import FileStore
from kvstore.backends.store import Store
from kvstore.cli.common.backups.encryption_keys import load_encryption_key
from kvstore.client.stores import member_addresses, store_for_address
from kvstore.errors import KvstoreError
from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import is_backup
from kvstore.tools.copy.endpoint import StoreEndpoint

BACKUP_SUFFIXES = (".kvbackup", ".backup", ".kvb")
"""The file extensions that mark a path as a backup without the `backup:` prefix."""
SAME_STORE_MESSAGE = "FROM and TO are the same store. Nothing was copied. Choose a different target."
ADDRESS_TIMEOUT_S = 3.0
"""How long the test of one address may take. A slower node must not delay a copy or a failover."""
_SERVER_ADDRESS = re.compile(r"[\s\"']*([a-z][a-z0-9+.-]*://|[^/]*:\d+/?([],;\s\"']|$))", re.IGNORECASE)
"""Matches text that starts with a URL scheme or with HOST:PORT, and is therefore not a path."""


@dataclass(frozen=True)
class CopyLocation:
    """The parsed source or target of a copy, before it is opened."""

    role: str
    """The name of the argument, such as "FROM" or "TO", for messages and for choosing credentials."""
    kind: Literal["file", "backup", "cluster", "engine"]
    address: str
    """The absolute path of a file or backup, or the address of a cluster or engine."""
    credentials: Credentials = NO_CREDENTIALS
    encryption_key: EncryptionKey | None = None
    """The key with which a backup is decrypted or encrypted."""

    @property
    def is_local(self) -> bool:
        """Return whether this source or target of a copy is a path on this machine."""
        return self.kind in ("file", "backup")

    @property
    def identifiers(self) -> list[str]:
        """Return the strings that identify a copy's source or target.

        These are its path, or its sorted hosts without passwords. A proxy's host is followed by its path.
        """
        if self.is_local:
            return [self.address]
        if self.kind == "cluster" and is_behind_proxy(endpoints := parse_endpoints(self.address)):
            return sorted(without_user(endpoint).partition("://")[2] for endpoint in endpoints)
        return sorted(re.findall(r"[^,\s\"'/]+", re.sub(r"[^,\s]*(@|://)", "", self.address.lower())))

    def overlaps(self, other: CopyLocation) -> bool:
        """Return whether two locations are the same file or have a host in common."""
        if self.is_local and other.is_local:
            return os.path.exists(other.address) and os.path.samefile(self.address, other.address)
        return self.kind == other.kind and not set(self.identifiers).isdisjoint(other.identifiers)

    def create_store(self, *, only_reads: bool = False) -> Store:
        """Return an unopened Store for a copy's source or target, which must not be a backup.

        Raises ValueError for an invalid address.
        """
        if self.is_local:
            return (ReadOnlyFileStore if only_reads else FileStore)(self.address)
        return store_for_address(self.address, self.credentials, routing=False, idempotent=False, is_bulk=True)

    def nodes(self) -> BulkNodes:
        """Return an unopened HTTP client for a cluster."""
        return BulkNodes(parse_endpoints(self.address, self.credentials.default_scheme), self.credentials)


def parse_location(role: str, text: str, credential_files: Mapping[str, str], *, must_exist: bool) -> CopyLocation:
    """Parse the FROM or TO argument of a copy.

    Args:
        role: The name of the argument, such as "FROM" or "TO".
        text: The argument as the user typed it.
        credential_files: The credential files from the command line, by option name, such as "ca" or "from_ca".
        must_exist: Whether a local file is only read, and therefore has to exist.

    Raises:
        UsageError: The argument is invalid.
        OSError: A local file cannot be inspected.
    """
    try:
        if backend_kind(text) == "file":
            return _local_location(role, parse_file_address(text), "file", must_exist)
        if re.match(r"backup:(?!\d+(,|$))", text):  # `backup:7001` is a host and a port.
            return _local_location(role, parse_file_address(text.replace("backup", "file", 1)), "backup", must_exist)
        if not _is_server_address(text):
            return _local_location(role, os.path.expanduser(text), None, must_exist)
        location = CopyLocation(role, backend_kind(text), text, _credentials_for(role, credential_files))
        location.create_store()  # This validates the address.
    except ValueError as error:
        raise click.UsageError(f"Invalid {role}: {error}") from None
    return location


def _is_server_address(text: str) -> bool:
    """Return whether text names a server. HOST:PORT/PATH names a file only if a directory HOST:PORT exists."""
    address = as_address_list(text)[0]
    if _SERVER_ADDRESS.match(address):
        return not os.path.isfile(text)
    first = address.partition("/")[0]
    return _SERVER_ADDRESS.match(first) is not None and not os.path.isdir(first)


async def addresses_where(
    is_true: Callable[[StoreEndpoint], Awaitable[bool]], location: CopyLocation, prefix: str
) -> list[str]:
    """Test each address of a cluster or an engine by itself, and return those that respond and pass the test."""

    async def test(node: CopyLocation) -> bool:
        store = node.create_store()
        await store.open()
        try:
            async with asyncio.timeout(ADDRESS_TIMEOUT_S):
                return await is_true(StoreEndpoint(store, prefix, ADDRESS_TIMEOUT_S, lambda _: None))
        except KvstoreError, TimeoutError:
            return False
        finally:
            await store.close()

    nodes = [replace(location, address=address) for address in member_addresses(location.address, location.credentials)]
    results = await asyncio.gather(*map(test, nodes))
    return [node.identifiers[0] for node, result in zip(nodes, results, strict=True) if result]


def add_encryption_keys(
    locations: Sequence[CopyLocation], key_files: Mapping[str, str | None], credential_files: Mapping[str, str]
) -> list[CopyLocation]:
    """Return FROM and TO with the encryption key of each that is a backup.

    `key_files` has the values of the three encryption options, by parameter name. The option for one side overrides
    the option for both sides. Raises CommandFailed if a key file is unusable. Raises UsageError if an option on the
    command line applies to no backup, because the user would then wrongly believe that the copy is encrypted.
    """
    shared = "encryption_key_file"
    own_options = {side.role: f"{side.role.lower()}_{shared}" for side in locations if side.kind == "backup"}
    options = {role: shared if key_files[own] is None else own for role, own in own_options.items()}
    for name in (shared, f"from_{shared}", f"to_{shared}"):
        is_given = click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE
        if is_given and name not in options.values():
            raise click.UsageError(
                f"--{name.replace('_', '-')} applies to no backup in this copy, and only backups can be encrypted. "
                "Nothing was copied. To write a backup, give backup:PATH or NAME.kvbackup as TO."
            )
    # Each file is read only once, because it may be a pipe.
    keys = {name: load_encryption_key(key_files[name], credential_files) for name in set(options.values())}
    return [replace(side, encryption_key=keys.get(options.get(side.role, ""))) for side in locations]


def _local_location(
    role: str, name: str, explicit_kind: Literal["file", "backup"] | None, must_exist: bool
) -> CopyLocation:
    """Return the location for a path, and determine whether it is a store or a backup. Raises ValueError if invalid."""
    if name in ("", "-", ":memory:") or (not explicit_kind and re.match(r"(etcds?|https?)(:|//)", name)):
        raise ValueError(f"{name!r} is not an address; give a path, backup:PATH, http://HOST:PORT or etcd://HOST")
    path = Path(name).resolve()
    kind = explicit_kind or ("backup" if Path(name).suffix.lower() in BACKUP_SUFFIXES else "file")
    if must_exist:
        if not path.exists():
            raise ValueError(f"the file {name} does not exist; if you meant a cluster, give HOST:PORT")
        if path.is_file() and not path.stat().st_size:
            raise ValueError(f"the file {name} is empty, so it is neither an embedded store nor a backup")
        return CopyLocation(role, "backup" if path.is_dir() or is_backup(path) else kind, str(path))
    if path.is_dir() or name.endswith("/"):
        raise ValueError(f"{name} is a directory; give the path of a file")
    if not path.parent.is_dir():
        raise ValueError(f"the directory {path.parent} does not exist; create it first")
    if kind == "file" and is_backup(path):
        raise ValueError(f"{name} is an existing backup and was not changed; to overwrite it, give backup:{name}")
    return CopyLocation(role, kind, str(path))


def _credentials_for(role: str, credential_files: Mapping[str, str]) -> Credentials:
    """Return the credentials for FROM or TO. A setting for that side overrides a setting for both sides."""
    own = {name: file for name in VARIABLES if (file := credential_files.get(f"{role.lower()}_{name}"))}
    if "token_file" not in own and (token := os.environ.get(f"KVSTORE_{role}_TOKEN")) is not None:
        own |= {"token": token, "token_file": ""}
    if "cert" in own:
        own.setdefault("key", "")
    return Credentials.resolve(os.environ, **{name: own.get(name, credential_files.get(name)) for name in VARIABLES})
