"""The `token` commands, which create, list and revoke access tokens.

A token is shown only once, when it is created. The cluster stores only the token's hash.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO
from urllib.parse import quote

import click

from kvstore.api.durations import duration_text, parse_seconds
from kvstore.api.paths import TOKENS, WHOAMI
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import CommandFailed, ExitCode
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
from kvstore.cli.common.signals import track_change
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields, show_rows, wants_json
from kvstore.errors import OutcomeUnknown
from kvstore.server.auth.permissions import PermissionGrant
from kvstore.server.auth.rates import parse_rate, rate_text
from kvstore.tools.errors import describe_error

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes

TIMEOUT_S = 10.0
"""The timeout of requests that manage access tokens.

It is longer than the node's own timeout, so that the node's more precise error arrives.
"""
NAME_CHARACTERS_MAX = 63
"""The length limit of an access token's name.

The secret token itself is longer, which helps to recognise a secret that was given as a name by mistake.
"""
_LIMIT_FORMATS: dict[str, Callable[..., Any]] = {"expires": duration_text, "offline": duration_text, "rate": rate_text}

Token = Mapping[str, Any]


def _parse_lifetime(text: str) -> float | None:
    try:
        return None if text == "never" else parse_seconds(text)
    except ValueError:
        raise ValueError(
            f"{text!r} is not a valid duration; use a value such as 30m (minutes), 12h, 90d or never"
        ) from None


def _parse_name(text: str) -> str:
    """Validate the name of an access token, and reject a secret token that was given instead of its name.

    The name goes into a URL, which proxies may log.
    """
    if "kvs_" in text and len(text) > NAME_CHARACTERS_MAX:
        raise ValueError("this is a token, not its name; to find the name, run `kvstore token whoami` with this token")
    return str(KEY.convert(text, None, None))


@click.group("token")
@common_options
def token_command() -> None:
    """Create, list and revoke access tokens.

    Managing tokens requires a token with the admin permission. To create the first token, use the root token: pass the
    nodes' --root-token-file to --token-file.
    """


@token_command.command("create")
@click.argument("name", type=ParsedType("name", _parse_name))
@option(
    "--allow",
    type=ParsedType("permission", PermissionGrant.parse),
    multiple=True,
    metavar="PERMISSION:PREFIX",
    help="Grant read, write, lock or admin permission for a key prefix, such as read:app/. Repeat the option for each "
    "grant. No permission includes another.",
)
@option(
    "--expires",
    type=ParsedType("duration", _parse_lifetime),
    help="Lifetime of the token, such as 12h or 90d. [default: never]",
)
@option(
    "--offline",
    type=ParsedType("duration", parse_seconds),
    help="Let a node that cannot reach a majority accept the token for weak and eventual requests for this long, such "
    "as 24h. A revocation can take as long to reach that node.",
)
@option(
    "--rate",
    type=ParsedType("rate", parse_rate),
    help="Limit the token's requests per second at each node, such as 500/s. Each operation of a batch counts as a "
    "request. [default: no limit]",
)
@option(
    "--out",
    type=NewPath(path_type=Path),
    metavar="FILE",
    help="Write the token to this new file, which only you can read.",
)
@connection_options
@output_option("With json, print all fields of the token. Otherwise only the token is printed, even to a pipe.")
@click.pass_obj
def create_command(
    options: CliOptions, /, name: str, allow: tuple[PermissionGrant, ...], out: Path | None, **limits: float | None
) -> None:
    """Create a token called NAME and print it.

    The token is shown only once, and cannot be retrieved later.
    """
    request_body: dict[str, object] = {"name": name, "allow": list(map(str, allow))}
    request_body |= {field: _LIMIT_FORMATS[field](limit) for field, limit in limits.items() if limit is not None}
    out = None if str(out) == "-" else out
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
    location = "Save it now, because it is not shown again" if out is None else f"Its only copy is in {out}"
    if created.get("offline"):
        validity += f", with an offline time of {created['offline']}"
    if created.get("rate"):
        validity += f", with a rate limit of {created['rate']} at each node"
    permissions = ", ".join(created["allow"]) or "none (see --allow)"
    note(f"The token {created['name']} is valid {validity}. Permissions: {permissions}. {location}.")


def _create_token(options: CliOptions, request_body: Token) -> dict[str, Any]:
    try:
        return _send_change(options, "creating the token", "POST", TOKENS, json.dumps(request_body).encode())
    except OutcomeUnknown as error:
        shown = escape_unprintable(request_body["name"])
        advice = f"If `kvstore token list` shows {shown}, its secret is lost: revoke the token and create it again."
        raise CommandFailed(f"{describe_error(error)} {advice}", ExitCode.UNKNOWN) from error


@contextmanager
def _new_file(path: Path) -> Iterator[TextIO]:
    """Create a private file for a new access token, and remove the file again if the `with` block fails.

    The file is created before the token, because the token would be lost if creating the file failed afterwards.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        message = f"Cannot create {path} ({error.strerror}). No token was created. Pass a new file to --out."
        raise CommandFailed(message, ExitCode.USAGE) from None
    try:
        with open(descriptor, "w") as file:
            yield file
    except BaseException as error:
        path.unlink(missing_ok=True)
        if isinstance(error, OSError):
            message = (
                f"Cannot write {path} ({error.strerror}). The token was created, but its secret is lost. "
                "Revoke the token and create it again."
            )
            raise CommandFailed(message) from None
        raise


@token_command.command("list")
@common_options
@click.pass_obj
def list_command(options: CliOptions) -> None:
    """List the tokens with their permissions, expiry times, offline times and rate limits."""
    tokens = with_nodes(options, lambda nodes: nodes.get_json(TOKENS, timeout_s=TIMEOUT_S))["tokens"]
    columns = ("name", "allow", "expires_at", "expired", "created_by", "offline", "rate")
    show_rows("tokens", [_format_token(token, options) for token in tokens], columns, options.output)


@token_command.command("revoke")
@click.argument("name", type=ParsedType("name", _parse_name))
@common_options
@click.pass_obj
def revoke_command(options: CliOptions, *, name: str) -> None:
    """Revoke the token called NAME.

    Every node rejects the token within 5 seconds, but a node that is cut off can accept an offline token until its
    offline time is over. The exit code is 3 if there is no such token.
    """
    revoked = _send_change(options, "revoking the token", "DELETE", f"{TOKENS}/{quote(name, safe='')}")
    show_fields({"name": revoked["name"], "revoked": True}, options.output)


@token_command.command("whoami")
@common_options
@click.pass_obj
def whoami_command(options: CliOptions) -> None:
    """Show the name and permissions of the token in use."""
    token = with_nodes(options, lambda nodes: nodes.get_json(WHOAMI))
    if token["name"] is None:
        note("This node requires no token, so anybody has full access. Use --root-token-file to require one.")
    show_fields(_format_token(token, options), options.output)


def _send_change(options: CliOptions, description: str, method: str, path: str, body: bytes = b"") -> dict[str, Any]:
    """Send a request that creates or revokes an access token, and return the JSON response.

    `description` names the action for the message that is printed if the command is interrupted.
    """
    from kvstore.backends.cluster.encoding.responses import decode_response  # noqa: PLC0415 - `--help` must not load the client
    from kvstore.backends.cluster.nodes import Request  # noqa: PLC0415

    async def work(nodes: Nodes) -> dict[str, Any]:
        headers = {"Content-Type": "application/json"} if body else {}
        request = Request(method, path, {}, headers, body, is_timed=False)
        response = await track_change(description, nodes.send(request, TIMEOUT_S))
        return decode_response(response, lambda received: dict(received.json()), is_read=False)

    return with_nodes(options, work)


def _format_token(token: Token, options: CliOptions) -> Token:
    """Return an access token's fields for printing: unchanged for JSON, and shortened for a table."""
    if wants_json(options.output):
        return token
    expires_at = re.sub(r"\.\d+", "", token["expires_at"] or "never")
    limits = {field: token.get(field) or "-" for field in ("offline", "rate")}  # Older nodes do not send these fields.
    return {**token, "allow": " ".join(token["allow"]) or "-", "expires_at": expires_at, **limits}
