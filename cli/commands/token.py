"""`kvstore token`: who may do what. A token is shown once, when it is made; the cluster keeps only its hash."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO
from urllib.parse import quote

import click

from kvstore.api.durations import duration_text, parse_duration
from kvstore.api.paths import TOKENS, WHOAMI
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import CommandFailed, ExitCode, describe_error
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import (
    KEY,
    NewPath,
    ParsedType,
    common_options,
    connection_options,
    option,
    output_option,
)
from kvstore.cli.common.output import escape_unprintable, note, show_fields, show_rows, wants_json
from kvstore.cli.common.signals import track_change
from kvstore.errors import OutcomeUnknown
from kvstore.server.auth.rights import Grant

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes

TIMEOUT_S = 10.0
"""Longer than a node tries: its own answer says more than silence."""
NAME_CHARACTERS_MAX = 63

Token = Mapping[str, Any]


def _parse_lifetime(text: str) -> float | None:
    try:
        return None if text == "never" else parse_duration(text)
    except ValueError:
        raise ValueError(f"{text!r} is no duration; write 30m (minutes), 12h, 90d or never") from None


def _parse_name(text: str) -> str:
    """A token in its place is not sent: paths stand in the logs of proxies."""
    if "kvs_" in text and len(text) > NAME_CHARACTERS_MAX:
        raise ValueError("that is a token, not its name; `kvstore token whoami` with that token in use tells the name")
    return str(KEY.convert(text, None, None))


@click.group("token")
@common_options
def token_command() -> None:
    """Make, list and revoke the tokens that nodes ask for.

    That takes a token with the right admin. The first is the root token: give the file that the nodes have as
    --root-token-file with --token-file.
    """


@token_command.command("create")
@click.argument("name", type=ParsedType("name", _parse_name))
@option(
    "--allow",
    type=ParsedType("right", Grant.parse),
    multiple=True,
    metavar="RIGHT:PREFIX",
    help="read, write, lock or admin, for a prefix: read:app/. Once for each; none implies another.",
)
@option("--expires", type=ParsedType("duration", _parse_lifetime), help="After this time: 12h, 90d. Never if not said.")
@option(
    "--out", type=NewPath(path_type=Path), metavar="FILE", help="Write it to this new file, which only you may read."
)
@connection_options
@output_option("json for all that is known of it; else the token alone, in a pipe too.")
@click.pass_obj
def create_command(
    options: CliOptions, *, name: str, allow: tuple[Grant, ...], expires: float | None, out: Path | None
) -> None:
    """Make the token NAME and print it, this once."""
    request_body = {"name": name, "allow": list(map(str, allow))}
    out = None if str(out) == "-" else out
    if expires is not None:
        request_body["expires"] = duration_text(expires)
    if out is None:
        created = _create_token(options, request_body)
    else:
        with _new_file(out) as file:
            created = _create_token(options, request_body)
            print(created.pop("token"), file=file)
    if options.output == "json":
        show_fields(created, options.output)
    elif out is None:
        print(created["token"])
    sys.stdout.flush()
    validity = f"until {created['expires_at']}" if created["expires_at"] else "until it is revoked"
    location = "Keep it: it is not shown again" if out is None else f"It stands in {out}, and nowhere else"
    note(
        f"The token {created['name']} has {' '.join(created['allow']) or 'no rights to keys (see --allow)'} {validity}. {location}."
    )


def _create_token(options: CliOptions, request_body: Token) -> dict[str, Any]:
    try:
        return _send_change(options, "making the token", "POST", TOKENS, json.dumps(request_body).encode())
    except OutcomeUnknown as error:
        shown = escape_unprintable(request_body["name"])
        advice = f"If `kvstore token list` shows {shown}, nobody has it: revoke it, and make it anew"
        raise CommandFailed(f"{describe_error(error)} {advice}", ExitCode.UNKNOWN) from error


@contextmanager
def _new_file(path: Path) -> Iterator[TextIO]:
    """Made before the token is, which would be lost if it could not be; gone again where the body fails."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        message = f"--out: {path} can't be made ({error.strerror}), so no token was: name a new file"
        raise CommandFailed(message, ExitCode.USAGE) from None
    try:
        with open(descriptor, "w") as file:
            yield file
    except BaseException as error:
        path.unlink(missing_ok=True)
        if isinstance(error, OSError):
            message = f"the token was made, but {path} can't be written ({error.strerror}): revoke it, and make it anew"
            raise CommandFailed(message) from None
        raise


@token_command.command("list")
@common_options
@click.pass_obj
def list_command(options: CliOptions) -> None:
    """Show the names of the tokens, their rights, and when they expire."""
    tokens = with_nodes(options, lambda nodes: nodes.look(TOKENS, timeout_s=TIMEOUT_S))["tokens"]
    columns = ("name", "allow", "expires_at", "expired", "created_by")
    show_rows("tokens", [_format_token(token, options) for token in tokens], columns, options.output)


@token_command.command("revoke")
@click.argument("name", type=ParsedType("name", _parse_name))
@common_options
@click.pass_obj
def revoke_command(options: CliOptions, *, name: str) -> None:
    """Have every node refuse the token NAME within 5 seconds. Exit code 3 when there is none."""
    revoked = _send_change(options, "revoking the token", "DELETE", f"{TOKENS}/{quote(name, safe='')}")
    show_fields({"name": revoked["name"], "revoked": True}, options.output)


@token_command.command("whoami")
@common_options
@click.pass_obj
def whoami_command(options: CliOptions) -> None:
    """Show the name and the rights of the token in use."""
    token = with_nodes(options, lambda nodes: nodes.look(WHOAMI))
    if token["name"] is None:
        note("this node asks for no token, so anybody may do anything; --root-token-file closes it")
    show_fields(_format_token(token, options), options.output)


def _send_change(options: CliOptions, description: str, method: str, path: str, body: bytes = b"") -> dict[str, Any]:
    from kvstore.backends.cluster.nodes import Request  # noqa: PLC0415
    from kvstore.backends.cluster.responses import read  # noqa: PLC0415 - see cli/opening.py

    async def work(nodes: Nodes) -> dict[str, Any]:
        headers = {"Content-Type": "application/json"} if body else {}
        response = await track_change(
            description, nodes.ask(Request(method, path, {}, headers, body, is_timed=False), TIMEOUT_S)
        )
        return read(response, lambda said: dict(said.json()), is_read=False)

    return with_nodes(options, work)


def _format_token(token: Token, options: CliOptions) -> Token:
    if wants_json(options.output):
        return token
    expires_at = re.sub(r"\.\d+", "", token["expires_at"] or "never")
    return {**token, "allow": " ".join(token["allow"]) or "-", "expires_at": expires_at}
