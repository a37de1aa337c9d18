"""Choices: whom a command asks and how it shows the answer, from the command line and the environment."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Literal

import click
from click.core import ParameterSource

from kvstore.api.addresses import backend_kind, parse_endpoints, parse_file_address
from kvstore.cli.common.errors import TOKEN_ADVICE
from kvstore.cli.common.output import note

if TYPE_CHECKING:  # the client costs a fifth of a second, and `serve` and `--help` need none
    from kvstore.backends.credentials import Credentials
    from kvstore.values import Consistency, Count

DEFAULT_ENDPOINTS = ",".join(f"http://127.0.0.1:{port}" for port in (7001, 7002, 7003))
"""Where `kvstore dev` listens."""


@dataclass
class CliOptions:
    """What stands before or after any command: whom to ask, and how to show the answer."""

    address: str | Sequence[str] = DEFAULT_ENDPOINTS
    """The address, as it was typed: of nodes, an engine or a file."""
    output: str | None = None
    """"table", "json", or None for what suits stdout."""
    address_source: ParameterSource = ParameterSource.DEFAULT
    """Who says so: nobody, the environment, or the command line."""
    file: str | None = None
    """The file that takes the place of nodes, for commands that work on either."""
    file_source: ParameterSource = ParameterSource.DEFAULT
    consistency: Consistency | None = None
    r: Count | None = None
    w: Count | None = None
    timeout: float | None = None
    """Seconds. Like those above None for what the cluster, or the client, does by itself."""
    idempotency_key: str | None = None
    receipt: bool = False
    """Whether to show what stood behind an answer."""
    credential_files: dict[str, str] = field(default_factory=dict)
    """Of the credentials, those that the command line names."""

    @cached_property
    def credentials(self) -> Credentials:
        """Those, and what the environment says. Raises UsageError."""
        from kvstore.backends.credentials import Credentials  # noqa: PLC0415

        if self.address_source is ParameterSource.COMMANDLINE and "@" in self.address and self.kind != "file":
            if re.search(r"\bkvs_[^,\s]*@", str(self.address)):
                raise click.UsageError(f"--endpoints takes no token, {TOKEN_EXPOSURE}: {TOKEN_ADVICE}")
            note("kvstore: others can see a password in --endpoints; give that address in KVSTORE_ENDPOINTS")
        try:
            credentials = Credentials.of(os.environ, **self.credential_files)
            if self.kind == "cluster":
                credentials.check(self._endpoints(credentials.scheme))
        except ValueError as error:
            raise click.UsageError(str(error)) from None
        return credentials

    @property
    def kind(self) -> Literal["cluster", "file", "engine"]:
        """What the address names."""
        return backend_kind(self.address)

    @property
    def targets_cluster(self) -> bool:
        """Whether they are kvstore's own. Raises UsageError."""
        return self.chosen_file() is None and self.kind == "cluster"

    @property
    def members(self) -> tuple[str, ...]:
        """An address for each node, or each member of an engine; a file has one. Raises UsageError."""
        from kvstore.client.stores import member_addresses  # noqa: PLC0415

        with self.address_errors_as_usage():
            return member_addresses(self.address, self.credentials)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The nodes' addresses. Raises UsageError for all else; who asks no node never looks."""
        if self.kind != "cluster":
            raise _cluster_only_error(self._address_origin, self.members[0].partition(":")[0])
        return self._endpoints(self.credentials.scheme)

    def _endpoints(self, scheme: str) -> tuple[str, ...]:
        with self.address_errors_as_usage():
            return parse_endpoints(self.address, scheme)

    @property
    def _address_origin(self) -> str:
        return "KVSTORE_ENDPOINTS" if self.address_source is _ENVIRONMENT else "--endpoints"

    @contextmanager
    def address_errors_as_usage(self) -> Iterator[None]:
        """A ValueError becomes a UsageError that says where the address was given."""
        try:
            yield
        except ValueError as error:
            may_hold_a_secret = re.search("[@?#]", str(self.address))
            shown = f" {self.address!r}" if self.kind == "engine" and not may_hold_a_secret else ""
            raise click.UsageError(f"{self._address_origin}{shown}: {error}") from None

    def chosen_file(self) -> str | None:
        """The file to work on, if it is one. Raises UsageError where a file and an address are said in one place."""
        if self.file is None or SOURCE_PRECEDENCE[self.address_source] > SOURCE_PRECEDENCE[self.file_source]:
            with self.address_errors_as_usage():
                return parse_file_address(self.address) if self.kind == "file" else None
        if self.address_source is not self.file_source:
            return self.file
        file_setting, address_setting = (
            ("KVSTORE_FILE", "KVSTORE_ENDPOINTS") if self.file_source is _ENVIRONMENT else _BOTH_FLAGS
        )
        raise click.UsageError(
            f"{file_setting} is a file on this machine and {address_setting} are nodes: give one of them"
        )


_ENVIRONMENT = ParameterSource.ENVIRONMENT
SOURCE_PRECEDENCE = {ParameterSource.DEFAULT: 0, _ENVIRONMENT: 1, ParameterSource.COMMANDLINE: 2}
"""What is said nearer to the command wins."""
TOKEN_EXPOSURE = "which would stand in the list of processes and the history of the shell"
_BOTH_FLAGS = ("--file", "--endpoints")
_ALTERNATIVES = {
    "status": "`kvstore health` says whether it answers",
    "top": "`kvstore health` says whether it answers",
    "replicas": "`kvstore get KEY -o json` shows a key's version",
    "trace": "`time kvstore get KEY` shows how long a request takes",
    "repair": "`kvstore verify` says whether it keeps its promises",
    "backup": "`kvstore copy FROM backup:PATH` saves its keys",
    "restore": "`kvstore copy backup:PATH TO` brings a backup's keys there",
}


def _cluster_only_error(origin: str, scheme: str) -> click.UsageError:
    """Names the command that runs, and what serves in its place."""
    command = str(click.get_current_context().find_root().invoked_subcommand)
    target = "a file" if scheme == "file" else f"{scheme}://"
    advice = "Give the address of a node" if scheme == "file" else "Use that engine's own tools"
    message = f"`kvstore {command}` works on kvstore's own nodes only, and {origin} names {target}; nothing was done."
    return click.UsageError(f"{message} {_ALTERNATIVES.get(command, advice)}")
