"""The `health` command, which reports readiness through its exit code, for example as a container health check.

The command may run every few seconds on every node. So it does not load the client, and starts in a third of the time
that `status` takes.
"""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlencode, urlsplit

import click

from kvstore.api.parsers.addresses import HostPort, without_user
from kvstore.api.paths import CLUSTER_HEALTH
from kvstore.cli.common.connect import without_creating_file
from kvstore.cli.common.errors import TOKEN_ADVICE, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import connection_options, output_option
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.error_output import report_error, wants_json_errors
from kvstore.cli.common.terminal.output import escape_unprintable, note
from kvstore.errors import NotAllowed
from kvstore.tools.local.readiness import PROBE_TIMEOUT_S, LocalNodeAccess, http_get, parse_readiness

DEFAULT_PORTS = {"http": 80, "https": 443}
AUTH_DELAY_S = 1.0
"""Extra time for a request with an access token, because a node delays its response if the token is invalid."""
CLUSTER_TIMEOUT_S = 5.0
"""The timeout of a check of the cluster. A node waits up to two seconds for a hung member."""
_AUTH_FAILURE_STATUSES = frozenset({401, 403, 429})


class _Answer(NamedTuple):
    code: ExitCode
    text: str
    is_final: bool = False
    """False if another endpoint may know better."""


@click.command("health")
@click.option("--cluster", is_flag=True, help="Check that every key has enough healthy replicas instead.")
@click.option("--without", multiple=True, metavar="NAME", help="With --cluster, leave out this member. Repeatable.")
@click.option(
    "--without-zone", multiple=True, metavar="ZONE", help="With --cluster, leave out this zone's members. Repeatable."
)
@click.option(
    "--without-site", multiple=True, metavar="SITE", help="With --cluster, leave out this site's members. Repeatable."
)
@click.option(
    "--ignore-policies", is_flag=True, help="With --cluster, pass even if a prefix's policy needs more than a majority."
)
@connection_options
@output_option("With json, print a failed check as a JSON error.")
@click.pass_obj
def health_command(options: CliOptions, /, cluster: bool, ignore_policies: bool, **without: Sequence[str]) -> ExitCode:
    """Check that every endpoint is ready to serve requests.

    The exit code is 0 if all endpoints are ready, 5 if one is not, and 7 if a token is missing or was rejected. The
    reasons are printed on stderr. A member of an engine such as etcd is ready if it serves a strong read.

    With --cluster, the exit code is 0 if the cluster serves all keys, and 5 if it does not or no node responds. Add
    --without, --without-zone or --without-site to ask whether members may stop. A member that is sick, recovering,
    starting or stopping then counts as missing too. These options need a token if the cluster has tokens. One endpoint
    that reaches most members is enough.

    A key needs a majority of its replicas, or more if the r, w or writes_need of its policy demands that. So no member
    may stop while a prefix needs all replicas, unless you accept its outage with --ignore-policies.

    If a local node's settings are in the environment or in the KVSTORE_CONFIG file, as in the node's container, the
    check uses that node's certificate and root token.
    """
    if cluster:
        return _check_cluster(
            options, {name.replace("_", "-"): names for name, names in without.items()}, ignore_policies
        )
    if any(without.values()) or ignore_policies:
        raise click.UsageError("--without, --without-zone, --without-site and --ignore-policies need --cluster.")
    if not options.targets_cluster:
        return _check_store(options)
    code, reasons = ExitCode.DONE, []
    for endpoint in map(without_user, options.endpoints):
        status, body = _fetch(endpoint, "/readyz", PROBE_TIMEOUT_S, options)
        if (reason := parse_readiness(status, body)) is None:
            continue
        if status in _AUTH_FAILURE_STATUSES:
            reasons.append(f"{endpoint} denied the readiness check: {reason.rstrip('.')}; {TOKEN_ADVICE}")
            code = ExitCode.NOT_ALLOWED
        else:
            reasons.append(f"{endpoint} is not ready: {reason}")
            code = max(code, ExitCode.NOT_APPLIED)
    return _report(reasons, code)


def _report(lines: Sequence[str], code: ExitCode) -> ExitCode:
    """Print the result of a check on stderr, and return its exit code. With `-o json`, a failure is one JSON error."""
    if code is not ExitCode.DONE and wants_json_errors():
        report_error("\n".join(lines), code)
    elif lines:
        note("\n".join(lines))
    return code


def _check_cluster(options: CliOptions, left_out: dict[str, Sequence[str]], ignore_policies: bool) -> ExitCode:
    """Ask the endpoints in turn until one can speak for the cluster, print its answer, and return the exit code."""
    if not options.targets_cluster:
        raise click.UsageError("--cluster needs the nodes of a cluster. For a file or an engine, leave it out.")
    query = urlencode({name: ",".join(values) for name, values in left_out.items() if values})
    answers = []
    for endpoint in map(without_user, options.endpoints):
        status, body = _fetch(endpoint, f"{CLUSTER_HEALTH}?{query}", CLUSTER_TIMEOUT_S, options)
        answer = _parse_answer(endpoint, status, body, ignore_policies)
        if answer.is_final:
            answers = [answer]
            break
        answers.append(answer)
    codes = {answer.code for answer in answers}
    code = ExitCode.NOT_ALLOWED if ExitCode.NOT_ALLOWED in codes else min(codes)
    return _report([escape_unprintable(answer.text) for answer in answers], code)


def _parse_answer(endpoint: str, status: int, body: bytes, ignore_policies: bool) -> _Answer:
    fields = None
    with suppress(ValueError):
        fields = json.loads(body)
    match status, fields:
        case 200, {"serves_all_keys": True, "summary": str(summary)}:
            return _Answer(ExitCode.DONE, summary, is_final=True)
        case 503, {"fails_only_for_policies": True, "summary": str(summary), "is_conclusive": bool(is_conclusive)}:
            if ignore_policies:
                return _Answer(ExitCode.DONE, summary, is_final=True)
            advice = (
                "To accept that, add --ignore-policies. To avoid it, lower the setting with `kvstore policy update`"
            )
            return _Answer(ExitCode.NOT_APPLIED, f"{summary} {advice}.", is_final=is_conclusive)
        case 503, {"serves_all_keys": False, "summary": str(summary), "is_conclusive": bool(is_conclusive)}:
            return _Answer(ExitCode.NOT_APPLIED, summary, is_final=is_conclusive)
        case 400, {"code": "bad-parameter", "detail": str(detail)}:
            return _Answer(ExitCode.USAGE, detail, is_final=True)
        case 404, _:
            advice = "Let a proxy pass /v1/cluster/health, or run `kvstore health` with every node as an endpoint"
            return _Answer(ExitCode.UNREACHABLE, f"{endpoint} has no health check for the cluster. {advice}.")
        case _, {"detail": str(detail)}:
            reason = detail.rstrip(".")
        case _:
            reason = f"unexpected response with status {status}" if status else body.decode()
    if status in _AUTH_FAILURE_STATUSES:
        return _Answer(ExitCode.NOT_ALLOWED, f"{endpoint} denied the health check: {reason}; {TOKEN_ADVICE}")
    return _Answer(ExitCode.NOT_APPLIED, f"{endpoint} cannot check the cluster: {reason}")


def _check_store(options: CliOptions) -> ExitCode:
    """Check a store file or each member of an engine, print the failures, and return the exit code."""
    from kvstore.cli.common.store_probe import probe_members  # noqa: PLC0415 - this loads the client, which is slow

    with without_creating_file(options) as effective_options:
        file = effective_options.chosen_file()
        members = effective_options.members if file is None else [f"file:{os.path.abspath(file)}"]
        errors = run(probe_members(members, effective_options.credentials))
    code, reasons = ExitCode.DONE, []
    for member, error in errors.items():
        is_denied = isinstance(error, NotAllowed)
        failure = "denied the readiness check" if is_denied else "is not ready"
        reasons.append(f"{without_user(member)} {failure}: {error}")
        code = max(code, ExitCode.NOT_ALLOWED if is_denied else ExitCode.NOT_APPLIED)
    return _report(reasons, code)


def _fetch(endpoint: str, path: str, timeout_s: float, options: CliOptions) -> tuple[int, bytes]:
    """Request a path from one endpoint, and return the status and the body.

    If the endpoint is the node on this machine, the node's own certificate and root token replace missing credentials.
    Raises UsageError if those files are unusable.
    """
    url = urlsplit(endpoint)
    local_node = LocalNodeAccess(os.environ)
    credentials = options.credentials
    address = HostPort(url.hostname or "", url.port or DEFAULT_PORTS[url.scheme])
    may_be_local_node = address.is_loopback and not url.path
    try:
        tls = credentials.context() if url.scheme == "https" else None
        headers = credentials.headers()
        if may_be_local_node and local_node.setting("http").rpartition(":")[2] in {"", str(address.port)}:
            if not (tls and credentials.ca):
                tls = local_node.tls() or tls
            needs_token = path.startswith(CLUSTER_HEALTH) or local_node.setting("health_access").lower() == "closed"
            if needs_token and not headers:
                headers = local_node.headers()
    except ValueError as error:
        raise click.UsageError(f"Cannot use the local node's certificate or token files: {error}") from None
    timeout_s += AUTH_DELAY_S if headers else 0
    return http_get(address.host, address.port, f"{url.path}{path}", timeout_s, tls, headers)
