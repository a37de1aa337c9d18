"""The `token` commands, which create, list, renew and revoke access tokens.

A secret is shown only once, when its token is created or rotated. The cluster stores only the secret's hash.
"""

import json
import shlex
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import quote

import click

from kvstore.api.parsers.durations import duration_text, parse_seconds
from kvstore.api.paths import TOKENS, WHOAMI
from kvstore.cli.common.admin.token_expiry import expiry_warnings, shortening_warnings
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import (
    DURATION,
    KEY,
    NewPath,
    ParsedType,
    common_options,
    connection_options,
    option,
    output_option,
)
from kvstore.cli.common.signals import track_change
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields, show_rows, sync_stdout, wants_json
from kvstore.errors import KvstoreError, OutcomeUnknown
from kvstore.output_files import NotSynced, sync_content, sync_file
from kvstore.server.auth.permissions import PermissionGrant
from kvstore.server.auth.rates import parse_rate, rate_text
from kvstore.server.problems.tokens import in_whole_seconds
from kvstore.storage.new_files import create_private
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


def _parse_new_lifetime(text: str) -> float:
    """Return infinity for `never`, because None means that the option was left out."""
    seconds = _parse_lifetime(text)
    return inf if seconds is None else seconds


def _durations(**seconds: float | None) -> Token:
    given = {name: value for name, value in seconds.items() if value is not None}
    return {name: "never" if value == inf else duration_text(value) for name, value in given.items()}


def _parse_name(text: str) -> str:
    """Validate the name of an access token, and reject a secret token that was given instead of its name.

    The name goes into a URL, which proxies may log.
    """
    if "kvs_" in text and len(text) > NAME_CHARACTERS_MAX:
        raise ValueError("this is a token, not its name; to find the name, run `kvstore token whoami` with this token")
    return str(KEY.convert(text, None, None))


def _secret_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of a command that prints a new secret."""
    out = option(
        "--out",
        type=NewPath(path_type=Path),
        metavar="FILE",
        help="Write the token to this new file, which only you can read.",
    )
    output = output_option(
        "With json, print all fields of the token. Otherwise only the token is printed, even to a pipe."
    )
    return out(connection_options(output(command)))


_new_lifetime_option = option(
    "--expires",
    type=ParsedType("duration", _parse_new_lifetime),
    help="Lifetime of the token from now on, such as 90d or never. [default: keep its expiry time]",
)


@click.group("token")
@common_options
def token_command() -> None:
    """Create, list, extend, rotate and revoke access tokens.

    Managing tokens requires a token with the admin permission. To create the first token, use the root token: pass the
    nodes' --root-token-file to --token-file.
    """


@token_command.command("create")
@click.argument("name", type=ParsedType("name", _parse_name))
@option(
    "--allow",
    multiple=True,
    metavar="PERMISSION:PREFIX",
    help="Grant read, write, lock or admin permission for a key prefix, such as read:app/. Repeat the option for each "
    "grant. No permission includes another.",
)
@click.option("--literal", is_flag=True, help="Take each prefix of --allow as written, with any *, spaces and commas.")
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
@_secret_options
@click.pass_obj
def create_command(
    options: CliOptions, /, name: str, allow: tuple[str, ...], literal: bool, out: Path | None, **limits: float | None
) -> None:
    """Create a token called NAME and print it.

    The token is shown only once, and cannot be retrieved later.
    """
    try:
        grants = [str(PermissionGrant.parse(text, literal=literal)) for text in allow]
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=["--allow"]) from None
    request_body: dict[str, object] = {"name": name, "allow": grants, **({"literal": True} if literal else {})}
    request_body |= {field: _LIMIT_FORMATS[field](limit) for field, limit in limits.items() if limit is not None}
    shown = escape_unprintable(name)
    if_lost = f"If `kvstore token list` shows {shown}, its secret is lost: revoke the token and create it again."
    _issue_secret(options, "creating the token", TOKENS, request_body, out, if_lost)


@token_command.command("extend")
@click.argument("name", type=ParsedType("name", _parse_name))
@_new_lifetime_option
@option(
    "--grace",
    type=DURATION,
    help="Let the old secrets that a rotation left keep working for this long from now on. 0 ends them.",
)
@common_options
@click.pass_obj
def extend_command(options: CliOptions, /, name: str, expires: float | None, grace: float | None) -> None:
    """Change when the token called NAME expires.

    The token keeps its secret, so applications need no change. A token that has expired works again.
    """
    if expires is None and grace is None:
        raise click.UsageError("Missing option: pass --expires, such as --expires 90d, or --grace.")
    before = _find_token(options, name)
    extended = _send_change(
        options, "extending the token", "PATCH", _path_of(name), _durations(expires=expires, grace=grace)
    )
    show_fields(_format_token(extended, options), options.output)
    _warn_if_shortened(before, extended)


@token_command.command("rotate")
@click.argument("name", type=ParsedType("name", _parse_name))
@option(
    "--grace",
    type=DURATION,
    default="1d",
    show_default=True,
    help="Let the replaced secret keep working for this long. 0 ends it and all earlier secrets, as after a leak.",
)
@_new_lifetime_option
@_secret_options
@click.pass_obj
def rotate_command(options: CliOptions, /, name: str, out: Path | None, expires: float | None, grace: float) -> None:
    """Give the token called NAME a new secret and print it.

    The token keeps its name, permissions and limits. Give the new secret to the applications within the grace period.
    If the new secret is lost, rotate again: that does not shorten the grace period of an earlier secret.
    """
    if_lost = "The grace period of the old secret may have begun, and the new secret is lost: rotate the token again."
    before = None if expires is None else _find_token(options, name)
    durations = _durations(expires=expires, grace=grace)
    _warn_if_shortened(before, _issue_secret(options, "rotating the token", _path_of(name), durations, out, if_lost))


def _fetch_tokens(options: CliOptions) -> list[Token]:
    return list(with_nodes(options, lambda nodes: nodes.get_json(TOKENS, timeout_s=TIMEOUT_S))["tokens"])


def _find_token(options: CliOptions, name: str) -> Token | None:
    """Return None also if the tokens cannot be read. The change that follows reports the more useful error."""
    with suppress(KvstoreError):
        return next((token for token in _fetch_tokens(options) if token["name"] == name), None)
    return None


def _warn_if_shortened(before: Token | None, after: Token) -> None:
    for warning in shortening_warnings(before or after, after):
        note(warning)


def _issue_secret(
    options: CliOptions, description: str, path: str, request_body: Token, out: Path | None, if_lost: str
) -> Token:
    """Send a request whose response has a new secret, and print or save it. `if_lost` is the advice if that fails."""

    def send() -> dict[str, Any]:
        try:
            return _send_change(options, description, "POST", path, request_body)
        except OutcomeUnknown as error:
            raise CommandFailed(f"{describe_error(error)} {if_lost}", ExitCode.UNKNOWN) from error

    out = None if str(out) == "-" else out
    if out is None:
        token = send()
    else:
        with _new_file(out, if_lost) as file:
            token = send()
            file.write(f"{token.pop('token')}\n".encode())
    if options.output == "json":
        show_fields(token, options.output)
    elif out is None:
        print(token["token"])
    sync_stdout()
    validity = f"until {token['expires_at']}" if token["expires_at"] else "until it is revoked"
    location = "Save it now, because it is not shown again" if out is None else f"Its only copy is in {out}"
    if token.get("offline"):
        validity += f", with an offline time of {token['offline']}"
    if token.get("rate"):
        validity += f", with a rate limit of {token['rate']} at each node"
    permissions = ", ".join(token["allow"]) or "none (see --allow)"
    note(f"The token {token['name']} is valid {validity}. Permissions: {permissions}. {location}.")
    if ends := token.get("old_secrets_expire_at"):
        note(f"Replace the old secret in every application before {in_whole_seconds(min(ends))}.")
    for warning in expiry_warnings([token]):
        note(warning)
    return token


@contextmanager
def _new_file(path: Path, if_lost: str) -> Iterator[IO[bytes]]:
    """Create a private file for a new secret, and sync it after the `with` block. Remove it unless it got the secret.

    The file is first created and synced while it is empty, so that a bad path or disk is found before a secret exists.
    """
    file = None
    is_usable = has_secret = False
    try:
        file = create_private(path)
        sync_content(file)
        is_usable = True
        yield file
        file.flush()
        has_secret = True
        sync_file(file, path)
    except NotSynced as error:
        raise CommandFailed(
            f"Cannot sync {path} to disk ({error.strerror}). The new secret is valid, and its only copy is in that "
            "file, so copy it to another disk now. If the file is unreadable, rotate the token."
        ) from None
    except OSError as error:
        if is_usable:
            raise CommandFailed(f"Cannot write {path} ({error.strerror}). {if_lost}") from None
        message = f"Cannot create {path} ({error.strerror}). No token was created or changed. Pass a new file to --out."
        raise CommandFailed(message, ExitCode.USAGE) from None
    finally:
        if file is not None:
            with suppress(OSError):  # Closing repeats a failed write.
                file.close()
            if not has_secret:
                path.unlink(missing_ok=True)


@token_command.command("list")
@common_options
@click.pass_obj
def list_command(options: CliOptions) -> None:
    """List the tokens with their permissions, expiry times, offline times and rate limits."""
    tokens = _fetch_tokens(options)
    columns = ("name", "allow", "expires_at", "expired", "created_by", "offline", "rate")
    rare_columns = ["grace_until"] if any(token.get("old_secrets_expire_at") for token in tokens) else []
    for warning in expiry_warnings(tokens):
        note(warning)
    show_rows("tokens", [_format_token(token, options) for token in tokens], (*columns, *rare_columns), options.output)


@token_command.command("revoke")
@click.argument("name", type=ParsedType("name", _parse_name))
@common_options
@click.pass_obj
def revoke_command(options: CliOptions, *, name: str) -> None:
    """Revoke the token called NAME, with all its secrets.

    Every node rejects the token within 5 seconds, but a node that is cut off can accept an offline token until its
    offline time is over. The exit code is 3 if there is no such token.
    """
    revoked = _send_change(options, "revoking the token", "DELETE", _path_of(name))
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


def _path_of(name: str) -> str:
    return f"{TOKENS}/{quote(name, safe='')}"


def _send_change(
    options: CliOptions, description: str, method: str, path: str, fields: Token | None = None
) -> dict[str, Any]:
    """Send a request that changes the access tokens, and return the JSON response.

    `description` names the action for the message that is printed if the command is interrupted.
    """
    from kvstore.backends.cluster.encoding.responses import decode_response  # noqa: PLC0415 - `--help` must not load the client
    from kvstore.backends.cluster.encoding.unsupported import NOT_YET_SUPPORTED  # noqa: PLC0415
    from kvstore.backends.cluster.nodes import Request  # noqa: PLC0415

    async def work(nodes: Nodes) -> dict[str, Any]:
        headers = {"Content-Type": "application/json"} if fields else {}
        body = json.dumps(fields).encode() if fields else b""
        request = Request(method, path, {}, headers, body, is_timed=False, lasting_code=NOT_YET_SUPPORTED)
        response = await track_change(description, nodes.send(request, TIMEOUT_S))
        return decode_response(response, lambda received: dict(received.json()), is_read=False)

    return with_nodes(options, work)


def _format_token(token: Token, options: CliOptions) -> Token:
    """Return an access token's fields for printing: unchanged for JSON, and shortened for a table."""
    if wants_json(options.output):
        return token
    grants = (shlex.quote(grant) if " " in grant else grant for grant in token["allow"])
    shown = {**token, "allow": " ".join(grants) or "-"}
    shown["expires_at"] = in_whole_seconds(token["expires_at"] or "never")
    shown |= {field: token.get(field) or "-" for field in ("offline", "rate")}
    if (ends := shown.pop("old_secrets_expire_at", None)) is not None:
        shown["grace_until"] = " ".join(map(in_whole_seconds, ends)) or "-"
    return shown
