"""The values of the options that commands share, collected from the command line and the environment."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Literal

import click
from click.core import ParameterSource

from kvstore.api.parsers.addresses import DEFAULT_ENDPOINTS, backend_kind, parse_endpoints, parse_file_address
from kvstore.cli.common.errors import TOKEN_ADVICE
from kvstore.cli.common.terminal.output import note

if TYPE_CHECKING:  # Importing the client takes 0.2 s, and `serve` and `--help` do not need it.
    from kvstore.backends.credentials import Credentials
    from kvstore.values import Consistency, Count


@dataclass
class CliOptions:
    """The shared options of one command run: which store to use, how to send requests, and how to print results.

    The option callbacks in `options.py` fill in the fields, and some of them look a field up by the option's name. A
    request option that is None was not given, so the default of the client or the cluster applies.
    """

    address: str | Sequence[str] = DEFAULT_ENDPOINTS
    """The value of `--endpoints` as the user typed it. It names the nodes of a cluster, an engine or a file."""
    output: str | None = None
    """The output format: "table", "json", or None to choose by whether stdout is a terminal."""
    address_source: ParameterSource = ParameterSource.DEFAULT
    """Whether `address` is the default, came from the environment, or came from the command line."""
    file: str | None = None
    """The value of `--file`: the path of an embedded store to use instead of a cluster."""
    file_source: ParameterSource = ParameterSource.DEFAULT
    consistency: Consistency | None = None
    r: Count | None = None
    w: Count | None = None
    timeout: float | None = None
    """The request timeout in seconds."""
    routing: bool = True
    """Whether an import, an export or a rollback sends each request to a node that stores the key."""
    idempotency_key: str | None = None
    receipt: bool = False
    """Whether to print which consistency level and which replicas served each request (the `--receipt` option)."""
    credential_files: dict[str, str] = field(default_factory=dict)
    """The credential files given on the command line, by the name of the `Credentials` field."""

    @cached_property
    def credentials(self) -> Credentials:
        """Return the credentials from the command line, completed from the environment. Raises UsageError."""
        from kvstore.backends.credentials import Credentials  # noqa: PLC0415

        if self.address_source is ParameterSource.COMMANDLINE and "@" in self.address and self.kind != "file":
            if re.search(r"\bkvs_[^,\s]*@", str(self.address)):
                raise click.UsageError(f"--endpoints must not contain a token, {TOKEN_EXPOSURE}; {TOKEN_ADVICE}")
            note("kvstore: other users can see a password in --endpoints; put the address in KVSTORE_ENDPOINTS instead")
        try:
            credentials = Credentials.resolve(os.environ, **self.credential_files)
            if self.kind == "cluster":
                credentials.check(self._endpoints(credentials))
        except ValueError as error:
            raise click.UsageError(str(error)) from None
        return credentials

    @property
    def kind(self) -> Literal["cluster", "file", "engine"]:
        """Return whether `address` names a cluster, a file or an engine."""
        return backend_kind(self.address)

    @property
    def targets_cluster(self) -> bool:
        """Return whether the command works on kvstore nodes, and not on a file or an engine. Raises UsageError."""
        return self.chosen_file() is None and self.kind == "cluster"

    @property
    def members(self) -> tuple[str, ...]:
        """Return one address per node or engine member, or the single address of a file. Raises UsageError."""
        from kvstore.client.stores import member_addresses  # noqa: PLC0415

        with self.address_errors_as_usage():
            return member_addresses(self.address, self.credentials)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Return the URLs of the cluster's nodes. Raises UsageError if the address is invalid or names a file or an
        engine.

        The address is parsed only here, so an invalid one does not affect commands that contact no node.
        """
        if self.chosen_file() is not None:
            raise _cluster_only_error(self._file_origin if self._is_file_preferred else self._address_origin, "file")
        if self.kind != "cluster":
            raise _cluster_only_error(self._address_origin, self.members[0].partition(":")[0])
        return self._endpoints(self.credentials)

    def _endpoints(self, credentials: Credentials) -> tuple[str, ...]:
        with self.address_errors_as_usage():
            return parse_endpoints(self.address, credentials.default_scheme)

    @property
    def _address_origin(self) -> str:
        """Return the name of the option or environment variable that set `address`, for error messages."""
        return "KVSTORE_ENDPOINTS" if self.address_source is _ENVIRONMENT else "--endpoints"

    @property
    def _file_origin(self) -> str:
        return "KVSTORE_FILE" if self.file_source is _ENVIRONMENT else "--file"

    @property
    def _is_file_preferred(self) -> bool:
        """Return whether `file` is set, and `address` does not override it."""
        return self.file is not None and SOURCE_PRECEDENCE[self.file_source] >= SOURCE_PRECEDENCE[self.address_source]

    @contextmanager
    def address_errors_as_usage(self) -> Iterator[None]:
        """Turn a ValueError about the address into a UsageError that names the option or variable at fault."""
        try:
            yield
        except ValueError as error:
            may_hold_a_secret = re.search("[@?#]", str(self.address))
            shown = f" {self.address!r}" if self.kind == "engine" and not may_hold_a_secret else ""
            raise click.UsageError(f"{self._address_origin}{shown}: {error}") from None

    def chosen_file(self) -> str | None:
        """Return the path of the embedded store to use, or None if the command uses a cluster or an engine.

        Raises UsageError if `file` and `address` name different stores, and neither overrides the other.
        """
        if self._is_file_preferred and self.address_source is not self.file_source:
            return self.file
        with self.address_errors_as_usage():
            file = parse_file_address(self.address) if self.kind == "file" else None
        if self._is_file_preferred and (file is None or os.path.abspath(file) != os.path.abspath(str(self.file))):
            raise click.UsageError(
                f"Conflicting options: {self._file_origin} and {self._address_origin} select different stores; "
                "give only one of them"
            )
        return file


_ENVIRONMENT = ParameterSource.ENVIRONMENT
SOURCE_PRECEDENCE = {ParameterSource.DEFAULT: 0, _ENVIRONMENT: 1, ParameterSource.COMMANDLINE: 2}
"""The rank of each source of an option value. The command line overrides the environment, which overrides the default.
"""
TOKEN_EXPOSURE = "because the token would be visible in the process list and the shell history"
"""The part of an error message that explains why an access token is not accepted on the command line."""
_ALTERNATIVES = {
    "status": "Use `kvstore health` to check that the store responds",
    "top": "Use `kvstore health` to check that the store responds",
    "replicas": "Use `kvstore get KEY -o json` to see a key's version",
    "trace": "Use `time kvstore get KEY` to measure a request",
    "repair": "Use `kvstore verify` to test the store's consistency guarantees",
    "backup": "Use `kvstore copy FROM backup:PATH` to back up the store's keys",
    "restore": "Use `kvstore copy backup:PATH TO` to load a backup into the store",
}
"""For each command that works only on kvstore nodes, what to suggest to a user of a file or an engine such as etcd."""


def _cluster_only_error(origin: str, scheme: str) -> click.UsageError:
    """Return the error for running a cluster-only command on a file or an engine, with an alternative."""
    command = str(click.get_current_context().find_root().invoked_subcommand)
    target = "a file" if scheme == "file" else f"{scheme}://"
    advice = "Give the address of a node" if scheme == "file" else "Use that engine's own tools"
    message = f"`kvstore {command}` works only on kvstore nodes, but {origin} names {target}. Nothing was done."
    return click.UsageError(f"{message} {_ALTERNATIVES.get(command, advice)}.")
