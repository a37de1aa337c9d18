"""The `consul` command, which serves Consul's key-value, session and transaction API."""

import asyncio
import logging
import os
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from kvstore.api.parsers.addresses import HostPort, parse_address, parse_host
from kvstore.api.parsers.text_files import read_token, redact_path
from kvstore.cli.common.connect import create_tool_client
from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, ParsedType, connection_options, file_option, option
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import note
from kvstore.process.platforms import IS_POSIX
from kvstore.process.redaction import redact_record
from kvstore.tools.consul.settings import Settings

CLOCK_ALLOWANCE_S = 5.0
"""The default of a node's --clock-offset-max-s."""
STATE_PREFIX_BYTES_MAX = 256


def _parse_state_prefix(text: str) -> str:
    if not (text.isprintable() and text.endswith("/") and 1 < len(text.encode()) <= STATE_PREFIX_BYTES_MAX):
        raise ValueError(f"the prefix must have 2 to {STATE_PREFIX_BYTES_MAX} bytes and end with /, such as _consul/")
    return text


def _parse_hosts(text: str) -> frozenset[str]:
    return frozenset(parse_host(host.strip()) for host in text.split(",") if host.strip())


def _read_caller_token(file: str) -> str:
    try:
        return read_token(Path(file))
    except OSError as error:
        raise ValueError(f"cannot read the file {redact_path(file)}: {error.strerror}") from None


def _gateway_option[Decorated: Callable[..., Any]](
    flag: str, *names: str, **settings: Any
) -> Callable[[Decorated], Decorated]:
    """Return an option whose variable starts with KVSTORE_CONSUL_, so that it does not affect a node on this host."""
    return option(flag, *names, variable_prefix="KVSTORE_CONSUL_", show_envvar=True, **settings)


@click.command("consul")
@_gateway_option(
    "--listen",
    type=ParsedType("HOST:PORT", lambda text: parse_address(text, port_min=0)),
    default="127.0.0.1:8500",
    help="Address to serve on. Any address other than loopback requires --caller-token-file and --tls-cert.",
)
@_gateway_option(
    "--caller-token-file",
    "caller_token",
    type=ParsedType("file", _read_caller_token),
    help="File with the token that callers must send as their Consul token. "
    "Required if the gateway has a token, a password or a client certificate, "
    "and for other accounts to use a local file.",
)
@_gateway_option(
    "--allowed-hosts",
    type=ParsedType("list", _parse_hosts),
    default="",
    help="Comma-separated host names that callers may use besides IP addresses and localhost.",
)
@_gateway_option("--tls-cert", metavar="FILE", help="PEM certificate with which to serve HTTPS.")
@_gateway_option("--tls-key", metavar="FILE", help="Private key of --tls-cert.")
@_gateway_option("--allow-insecure", is_flag=True, help="Allow an address other than loopback without --tls-cert.")
@_gateway_option(
    "--state-prefix",
    type=ParsedType("prefix", _parse_state_prefix),
    default="_consul/",
    help="Prefix of the keys that store sessions. All gateways that serve the same keys need the same prefix.",
)
@_gateway_option("--datacenter", default="dc1", help="Name of the only datacenter that callers may ask for.")
@_gateway_option("--node-name", help="Node name that sessions report. [default: the host name]")
@_gateway_option("--session-ttl-min", type=DURATION, default="10s", help="Shortest TTL that a session may have.")
@_gateway_option(
    "--clock-allowance",
    type=DURATION,
    help="Time that is added to the life of a session, to cover clock skew between the nodes. "
    "A session's lock-delay counts towards it. Set it to the nodes' --clock-offset-max-s. "
    "[default: 5s, and 0 on a local file]",
)
@_gateway_option("--waiters-max", type=click.IntRange(min=1), default=5_000, help="Most open blocking queries.")
@_gateway_option(
    "--timeout",
    type=DURATION,
    default="5s",
    help="Time limit of each request to kvstore, including failover. "
    "During an outage, callers get status 500 after this time.",
)
@file_option
@connection_options
@click.pass_obj
def consul_command(
    options: CliOptions,
    /,
    *,
    listen: HostPort,
    caller_token: str | None,
    tls_cert: str | None,
    tls_key: str | None,
    allow_insecure: bool,
    node_name: str | None,
    session_ttl_min: float,
    clock_allowance: float | None,
    waiters_max: int,
    timeout: float,
    **other_settings: Any,
) -> None:
    """Serve Consul's key-value, session and transaction API.

    Programs that keep their state and locks in Consul, such as Patroni, OpenTofu and Vault, can then use kvstore
    unchanged. Run one gateway on each host that has such a program, in place of the Consul agent.

    \b
      kvstore consul                          # for the nodes of `kvstore dev`
      kvstore consul --endpoints file:app.db  # without a cluster

    Callers act with the gateway's access token, which needs `read` and `write` for their keys and for --state-prefix.
    The gateway has no service discovery, health checks or ACLs. See docs/guides/consul.md for all differences.
    """
    if not listen.is_loopback and caller_token is None:
        raise click.UsageError(
            f"--listen {listen} is not a loopback address, so other hosts could use the gateway's access to kvstore. "
            "Add --caller-token-file to require a token from callers."
        )
    if not listen.is_loopback and tls_cert is None and not allow_insecure:
        raise click.UsageError(
            f"--listen {listen} is not a loopback address, so tokens and values would cross the network in plain text. "
            "Add --tls-cert, or --allow-insecure if the network is trusted."
        )
    if caller_token is None and _has_credentials(options):
        raise click.UsageError(
            "The gateway has a token, a password or a client certificate, which every process on this host could use "
            "through it. Add --caller-token-file, and give that token to the callers, for example in CONSUL_HTTP_TOKEN."
        )
    is_store_local = options.chosen_file() is not None
    if caller_token is None and is_store_local and sys.platform != "linux":
        raise click.UsageError(
            "On this system, the gateway cannot tell which account a caller has, so every account could use the file "
            "through it. Add --caller-token-file, and give that token to the callers, for example in CONSUL_HTTP_TOKEN."
        )
    if session_ttl_min < 0.1:
        raise click.UsageError("--session-ttl-min must be at least 100ms")
    if not 0.1 <= timeout <= 60:
        raise click.UsageError("--timeout must be from 100ms to 60s")
    if clock_allowance is None:
        clock_allowance = 0 if is_store_local else CLOCK_ALLOWANCE_S
    settings = Settings(
        host=listen.host,
        port=listen.port,
        tls=_tls_context(tls_cert, tls_key),
        caller_token=caller_token,
        node_name=node_name or socket.gethostname(),
        session_ttl_min_s=session_ttl_min,
        clock_allowance_s=clock_allowance,
        waiters_max=_waiters_within_file_limit(waiters_max),
        is_store_local=is_store_local,
        **other_settings,
    )
    handler = logging.StreamHandler()
    handler.addFilter(redact_record)
    logging.basicConfig(format="%(asctime)s kvstore: %(message)s", handlers=[handler])
    run(_serve(options, settings, timeout))


def _has_credentials(options: CliOptions) -> bool:
    """Return whether the gateway authenticates itself to its store."""
    if options.chosen_file() is not None:
        return False
    credentials = options.credentials
    if options.targets_cluster:
        return bool(credentials.cert or credentials.token or credentials.token_file)
    return bool(credentials.cert or "@" in options.address or os.environ.get("ETCDCTL_USER"))


async def _serve(options: CliOptions, settings: Settings, timeout_s: float) -> None:
    from kvstore.tools.consul.http.server import Gateway  # noqa: PLC0415 - `--help` does not need this slow import

    def announce(port: int) -> None:
        url = f"{'https' if settings.tls else 'http'}://{HostPort(settings.host, port)}"
        note(f"kvstore: serving Consul's key-value API on {url}")

    async with create_tool_client(options, "strong", routing=True, timeout_s=timeout_s) as client:
        try:
            with suppress(asyncio.CancelledError):  # A signal is the normal way to stop a server.
                await Gateway(client, settings).serve(announce)
        except OSError as error:
            address = HostPort(settings.host, settings.port)
            advice = "If a Consul agent or another gateway uses the port, stop it or choose another with --listen"
            raise CommandFailed(f"Cannot listen on {address}: {error.strerror}. {advice}") from error


def _tls_context(certificate: str | None, key: str | None) -> ssl.SSLContext | None:
    if certificate is None:
        if key is not None:
            raise click.UsageError("--tls-key needs --tls-cert")
        return None
    from kvstore.tls import pem  # noqa: PLC0415 - this import is slow

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        chain, private_key = pem.read_pair(Path(certificate), Path(key or certificate))
        with pem.as_file(pem.certificates_pem(*chain) + pem.key_pem(private_key)) as file:
            context.load_cert_chain(file)
    except (OSError, ValueError) as error:
        raise click.UsageError(f"Cannot use --tls-cert and --tls-key: {error}") from error
    return context


def _waiters_within_file_limit(wanted: int) -> int:
    """Raise the limit on open files, and return how many waiters fit. Each may need a connection and a watch."""
    if not IS_POSIX:
        return wanted
    from kvstore.server.http.file_limits import raise_open_file_limit, sockets_max  # noqa: PLC0415 - needs POSIX

    raise_open_file_limit(2 * wanted)
    if (possible := max(1, sockets_max() // 3)) < wanted:
        note(f"kvstore: the limit on open files allows only {possible:,} blocking queries; raise it with `ulimit -n`")
    return min(wanted, possible)
