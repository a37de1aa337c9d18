"""The `health` command, which reports readiness through its exit code, for example as a container health check.

The command may run every few seconds on every node. So it does not load the client, and starts in a third of the time
that `status` takes.
"""

from __future__ import annotations

import os
from urllib.parse import urlsplit

import click

from kvstore.api.parsers.addresses import HostPort, without_user
from kvstore.cli.common.connect import without_creating_file
from kvstore.cli.common.errors import TOKEN_ADVICE, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import connection_options
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import note
from kvstore.errors import NotAllowed
from kvstore.tools.local.readiness import PROBE_TIMEOUT_S, LocalNodeAccess, http_get, parse_readiness

DEFAULT_PORTS = {"http": 80, "https": 443}
AUTH_DELAY_S = 1.0
"""Extra time for a request with an access token, because a node delays its response if the token is invalid."""
_AUTH_FAILURE_STATUSES = frozenset({401, 403, 429})


@click.command("health")
@connection_options
@click.pass_obj
def health_command(options: CliOptions) -> ExitCode:
    """Check that every endpoint is ready to serve requests.

    The exit code is 0 if all endpoints are ready, 5 if one is not, and 7 if a token is missing or was rejected. The
    reasons are printed on stderr. A member of an engine such as etcd is ready if it serves a strong read.

    If a local node's settings are in the environment or in the KVSTORE_CONFIG file, as in the node's container, the
    check uses that node's certificate and root token.
    """
    if not options.targets_cluster:
        return _check_store(options)
    code = ExitCode.DONE
    for endpoint in map(without_user, options.endpoints):
        try:
            status, body = _fetch_readiness(endpoint, options)
        except ValueError as error:
            raise click.UsageError(f"Cannot use the local node's certificate or token files: {error}") from None
        if (reason := parse_readiness(status, body)) is None:
            continue
        if status in _AUTH_FAILURE_STATUSES:
            note(f"{endpoint} denied the readiness check: {reason.rstrip('.')}; {TOKEN_ADVICE}")
            code = ExitCode.NOT_ALLOWED
        else:
            note(f"{endpoint} is not ready: {reason}")
            code = max(code, ExitCode.NOT_APPLIED)
    return code


def _check_store(options: CliOptions) -> ExitCode:
    """Check a store file or each member of an engine, print the failures, and return the exit code."""
    from kvstore.cli.common.store_probe import probe_members  # noqa: PLC0415 - this loads the client, which is slow

    with without_creating_file(options) as effective_options:
        file = effective_options.chosen_file()
        members = effective_options.members if file is None else [f"file:{os.path.abspath(file)}"]
        errors = run(probe_members(members, effective_options.credentials))
    code = ExitCode.DONE
    for member, error in errors.items():
        is_denied = isinstance(error, NotAllowed)
        note(f"{without_user(member)} {'denied the readiness check' if is_denied else 'is not ready'}: {error}")
        code = max(code, ExitCode.NOT_ALLOWED if is_denied else ExitCode.NOT_APPLIED)
    return code


def _fetch_readiness(endpoint: str, options: CliOptions) -> tuple[int, bytes]:
    """Request `/readyz` from one endpoint, and return the status and the body.

    If the endpoint is the node on this machine, the node's own certificate and root token replace missing credentials.
    Raises ValueError if those files are unusable.
    """
    url = urlsplit(endpoint)
    local_node = LocalNodeAccess(os.environ)
    credentials = options.credentials
    address = HostPort(url.hostname or "", url.port or DEFAULT_PORTS[url.scheme])
    tls = credentials.context() if url.scheme == "https" else None
    headers = credentials.headers()
    may_be_local_node = address.is_loopback and not url.path
    if may_be_local_node and local_node.setting("http").rpartition(":")[2] in {"", str(address.port)}:
        if not (tls and credentials.ca):
            tls = local_node.tls() or tls
        if not headers and local_node.setting("health_access").lower() == "closed":
            headers = local_node.headers()
    timeout_s = PROBE_TIMEOUT_S + (AUTH_DELAY_S if headers else 0)
    return http_get(address.host, address.port, f"{url.path}/readyz", timeout_s, tls, headers)
