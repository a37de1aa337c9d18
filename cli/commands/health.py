"""`health`: an exit code for what runs nodes, such as a container's health check.

It is run every few seconds on every node, so it starts without the client, in a third of the time of `status`.
"""

from __future__ import annotations

import os
from urllib.parse import urlsplit

import click

from kvstore.api.addresses import HostPort, without_user
from kvstore.cli.common.connect import without_creating_file
from kvstore.cli.common.errors import TOKEN_ADVICE, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import connection_options
from kvstore.cli.common.output import note
from kvstore.cli.common.signals import run
from kvstore.errors import NotAllowed
from kvstore.tools.local.readiness import PROBE_TIMEOUT_S, OwnNode, page_of, reason_in

DEFAULT_PORTS = {"http": 80, "https": 443}
AUTH_DELAY_S = 1.0
"""A node takes its time over a wrong token."""
_AUTH_FAILURE_STATUSES = frozenset({401, 403, 429})


@click.command("health")
@connection_options
@click.pass_obj
def health_command(options: CliOptions) -> ExitCode:
    """Exit with 0 when every endpoint is ready for requests. Else with 5, and stderr says which is not, and why.

    7 where a token is missing or refused. Beside a node that has its settings in the environment or in KVSTORE_CONFIG,
    as in its container, it uses that node's certificate and root token. A member of an engine is ready when it answers
    a strong read.
    """
    if not options.targets_cluster:
        return _check_store(options)
    code = ExitCode.DONE
    for endpoint in map(without_user, options.endpoints):
        try:
            status, body = _fetch_readiness(endpoint, options)
        except ValueError as error:
            raise click.UsageError(f"the files of this machine's node: {error}") from None
        if (reason := reason_in(status, body)) is None:
            continue
        if status in _AUTH_FAILURE_STATUSES:
            note(f"{endpoint} does not say whether it is ready: {reason.rstrip('.')}; {TOKEN_ADVICE}")
            code = ExitCode.NOT_ALLOWED
        else:
            note(f"{endpoint} is not ready: {reason}")
            code = max(code, ExitCode.NOT_APPLIED)
    return code


def _check_store(options: CliOptions) -> ExitCode:
    from kvstore.cli.common.engines import probe_members  # noqa: PLC0415 - brings the client

    with without_creating_file(options) as effective_options:
        file = effective_options.chosen_file()
        members = effective_options.members if file is None else [f"file:{os.path.abspath(file)}"]
        errors = run(probe_members(members, effective_options.credentials))
    code = ExitCode.DONE
    for member, error in errors.items():
        is_denied = isinstance(error, NotAllowed)
        note(f"{without_user(member)} {'does not say whether it is' if is_denied else 'is not'} ready: {error}")
        code = max(code, ExitCode.NOT_ALLOWED if is_denied else ExitCode.NOT_APPLIED)
    return code


def _fetch_readiness(endpoint: str, options: CliOptions) -> tuple[int, bytes]:
    url = urlsplit(endpoint)
    local_node = OwnNode(os.environ)
    credentials = options.credentials
    address = HostPort(url.hostname or "", url.port or DEFAULT_PORTS[url.scheme])
    tls = credentials.context() if url.scheme == "https" else None
    headers = credentials.headers()
    if address.is_loopback and local_node.setting("http").rpartition(":")[2] in {"", str(address.port)}:
        if not (tls and credentials.ca):
            tls = local_node.tls() or tls
        if not headers and local_node.setting("health_access").lower() == "closed":
            headers = local_node.headers()
    timeout_s = PROBE_TIMEOUT_S + (AUTH_DELAY_S if headers else 0)
    return page_of(address.host, address.port, "/readyz", timeout_s, tls, headers)
