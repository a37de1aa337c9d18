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

PORTS = {"http": 80, "https": 443}
REFUSED_AFTER_S = 1.0
"""A node takes its time over a wrong token."""
_REFUSALS = frozenset({401, 403, 429})


@click.command("health")
@connection_options
@click.pass_obj
def health_command(choices: CliOptions) -> ExitCode:
    """Exit with 0 when every endpoint is ready for requests. Else with 5, and stderr says which is not, and why.

    7 where a token is missing or refused. Beside a node that has its settings in the environment or in KVSTORE_CONFIG,
    as in its container, it uses that node's certificate and root token. A member of an engine is ready when it answers
    a strong read.
    """
    if not choices.targets_cluster:
        return _health_of_store(choices)
    code = ExitCode.DONE
    for endpoint in map(without_user, choices.endpoints):
        try:
            status, body = _ask(endpoint, choices)
        except ValueError as fault:
            raise click.UsageError(f"the files of this machine's node: {fault}") from None
        if (reason := reason_in(status, body)) is None:
            continue
        if status in _REFUSALS:
            note(f"{endpoint} does not say whether it is ready: {reason.rstrip('.')}; {TOKEN_ADVICE}")
            code = ExitCode.NOT_ALLOWED
        else:
            note(f"{endpoint} is not ready: {reason}")
            code = max(code, ExitCode.NOT_APPLIED)
    return code


def _health_of_store(choices: CliOptions) -> ExitCode:
    from kvstore.cli.common.engines import probe_members  # noqa: PLC0415 - brings the client

    with without_creating_file(choices) as chosen:
        file = chosen.chosen_file()
        members = chosen.members if file is None else [f"file:{os.path.abspath(file)}"]
        troubles = run(probe_members(members, chosen.credentials))
    code = ExitCode.DONE
    for member, error in troubles.items():
        is_refused = isinstance(error, NotAllowed)
        note(f"{without_user(member)} {'does not say whether it is' if is_refused else 'is not'} ready: {error}")
        code = max(code, ExitCode.NOT_ALLOWED if is_refused else ExitCode.NOT_APPLIED)
    return code


def _ask(endpoint: str, choices: CliOptions) -> tuple[int, bytes]:
    url = urlsplit(endpoint)
    own = OwnNode(os.environ)
    given = choices.credentials
    address = HostPort(url.hostname or "", url.port or PORTS[url.scheme])
    tls = given.context() if url.scheme == "https" else None
    headers = given.headers()
    if address.is_loopback and own.setting("http").rpartition(":")[2] in {"", str(address.port)}:
        if not (tls and given.ca):
            tls = own.tls() or tls
        if not headers and own.setting("health_access").lower() == "closed":
            headers = own.headers()
    timeout_s = PROBE_TIMEOUT_S + (REFUSED_AFTER_S if headers else 0)
    return page_of(address.host, address.port, "/readyz", timeout_s, tls, headers)
