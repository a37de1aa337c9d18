"""The advice in the error messages of a copy, and the commands that it recommends."""

import os
import shlex
from collections.abc import Mapping
from pathlib import Path

from kvstore.api.failures.connection_problems import CERTIFICATE, connection_problem
from kvstore.cli.common.locations import BACKUP_SUFFIXES, CopyLocation
from kvstore.errors import KvstoreError, NotAllowed
from kvstore.tools.copy.source_guard import SourceChanged
from kvstore.tools.errors import is_token_rejected

_CREDENTIALS = ("token_file", "ca", "cert", "key")
_OTHER_SIDE = {"": "", "from_": "to_", "to_": "from_"}


def source_changed(
    error: SourceChanged,
    source: CopyLocation,
    target: CopyLocation,
    prefix: str,
    credential_files: Mapping[str, str],
    *,
    with_policies: bool,
) -> str:
    is_whole = not error.record.is_filling
    words = ["kvstore", "copy", _argument(target), _argument(source)]
    words += [f"--prefix={prefix}"] * bool(prefix) + ["--delete"] * is_whole + ["--policies"] * with_policies
    words += ["--into-promoted"] * error.is_promoted
    for side, other in _OTHER_SIDE.items():
        for name in _CREDENTIALS:
            words += _file_option(other + name, credential_files.get(side + name))
    effect = (
        "That also removes what only FROM has: deleted keys that came back, and any keys that were created since."
        if is_whole
        else "TO had not received all keys yet, so that keeps the keys that only FROM has."
    )
    if source.kind == "cluster" and (source.credentials.token or source.credentials.token_file):
        effect += " The access token for FROM needs the write permission."
    if not os.environ.keys().isdisjoint(("KVSTORE_FROM_TOKEN", "KVSTORE_TO_TOKEN")):
        effect += " Swap the values of KVSTORE_FROM_TOKEN and KVSTORE_TO_TOKEN for that command."
    return (
        f"Source changed: FROM {error}. The copy stopped before it wrote anything from that store, and TO may hold the "
        f"only copy of the lost data. To keep that data, copy it back with `{shlex.join(words)}`. {effect} To "
        f"overwrite TO with FROM as it is now, run the command again with --accept-source={error.record.accept_id}"
    )


def target_promoted(target: CopyLocation, credential_files: Mapping[str, str]) -> str:
    words = ["kvstore", "demote", _argument(target)]
    for name in _CREDENTIALS:
        words += _file_option(name, credential_files.get(f"to_{name}") or credential_files.get(name))
    token = ", with the token for TO in KVSTORE_TOKEN" if "KVSTORE_TO_TOKEN" in os.environ else ""
    return (
        "Target promoted: TO is no longer a standby, so this copy has stopped and has not overwritten its new writes. "
        "Disable the service that runs this copy. To make TO a standby again, first copy its new writes to FROM, and "
        f"then run `{shlex.join(words)}`{token}"
    )


def token_rejected(role: str) -> str:
    cause = (
        f"if the token used to work, the likely cause is that {role} came back empty or in an earlier state, and lost "
        "its access tokens with its keys; otherwise the token was revoked or has expired. "
        "If it was only rotated, start the copy with the new secret. "
    )
    if role == "TO":
        return cause + "Create a new token in TO, and start the copy with it to fill TO again"
    return cause + (
        "TO may hold the only copy of the lost data. Create a new token in FROM, and start the copy with it: "
        "if FROM has lost data, the copy stops before it writes, and says how to copy the data back"
    )


def for_credentials(error: KvstoreError, location: CopyLocation) -> str:
    """Return advice on setting credentials for FROM or TO, or "" if the error is not related to credentials."""
    role = location.role
    flag = f"--{role.lower()}"
    if isinstance(error, NotAllowed):
        how = f"pass a cluster's access token in KVSTORE_{role}_TOKEN or with {flag}-token-file"
        has_token = location.credentials.token or location.credentials.token_file
        return f"{how}; {token_rejected(role)}" if has_token and is_token_rejected(error) else how
    if connection_problem(error) == CERTIFICATE:
        return f"to set certificates only for {role}, use {flag}-ca, {flag}-cert and {flag}-key"
    return ""


def _argument(location: CopyLocation) -> str:
    """Return a store's address for a command line, or its role if the address has a password."""
    if location.is_local:
        return ("file:" if Path(location.address).suffix.lower() in BACKUP_SUFFIXES else "") + location.address
    return location.role if "@" in location.address else location.address


def _file_option(name: str, file: str | None) -> list[str]:
    return [f"--{name.replace('_', '-')}", file] if file else []
