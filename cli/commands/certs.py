"""The `certs` command, which creates a CA and TLS certificates for users who do not have their own CA."""

import ipaddress
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from kvstore.api.parsers.addresses import parse_address, parse_host, parse_members, parse_name
from kvstore.api.parsers.text_values import split_list
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import NewPath, ParsedType, option, output_option
from kvstore.cli.common.terminal.output import note, show_rows

if TYPE_CHECKING:
    from kvstore.tls.authority import Authority, Issued


def _parse_name(text: str) -> str:
    if text == "ca" or text.endswith("-key"):
        raise ValueError(f"the file name {text}.pem is reserved for the CA or a private key; choose another name")
    try:
        return parse_name(text)
    except ValueError as error:
        raise ValueError(f"{text!r} is not a valid name; {error}") from None


def _parse_host(text: str) -> str:
    """Return the host name, wildcard name or IP address for a certificate. A port after the host is dropped."""
    with suppress(ValueError):
        return str(ipaddress.ip_address(text))
    with suppress(ValueError):
        if text.startswith("*."):
            return "*." + parse_host(text[2:])
        return parse_address(text).host if ":" in text.rpartition("]")[2] else parse_host(text)
    raise ValueError(
        f"{text!r} is not a valid host; use the form n1=10.0.0.1,db1.example.org, with a space between nodes"
    )


def _parse_node(text: str) -> tuple[str, list[str]]:
    """Parse a `NAME=HOST,HOST` argument into the node's name and its hosts."""
    name, equals, hosts = text.partition("=")
    return _parse_name(name), list(map(_parse_host, split_list(hosts))) if equals else []


def _parse_members(text: str) -> list[tuple[str, list[str]]]:
    """Parse the value of `--members` into the name and the host of each node."""
    return [(_parse_name(member.name), [member.host]) for member in parse_members(",".join(split_list(text)))]


@click.command("certs")
@click.argument("nodes", metavar="[NAME[=HOST,...]]...", nargs=-1, type=ParsedType("node", _parse_node))
@option(
    "--members",
    metavar="LIST",
    type=ParsedType("members", _parse_members),
    help="Nodes to create certificates for, in the format of `serve --members`.",
)
@option(
    "--client",
    "clients",
    metavar="NAME",
    multiple=True,
    type=ParsedType("name", _parse_name),
    help="Create a client certificate with this name. Can be repeated.",
)
@option(
    "--out",
    metavar="DIR",
    type=NewPath(file_okay=False),
    default="certs",
    help="Directory for the certificates and private keys.",
)
@option(
    "--days",
    metavar="N",
    type=click.IntRange(1, 3650),
    help="Number of days for which the certificates are valid. [default: 730]",
)
@output_option("Output format for the list of created certificates.")
@click.pass_obj
def certs_command(
    options: CliOptions,
    nodes: Sequence[tuple[str, list[str]]],
    members: Sequence[tuple[str, list[str]]] | None,
    clients: Sequence[str],
    out: str,
    days: int | None,
) -> None:
    """Create a CA and TLS certificates for nodes and clients.

    NAME is a node's --name, and each HOST is a host name or IP address at which clients reach that node. If you run the
    command again, it keeps the existing CA and creates or renews the certificates that you name.

    \b
      kvstore certs n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3 --client billing
    """
    from kvstore.tls.authority import DAYS, Authority  # noqa: PLC0415 - `kvstore --help` needs no cryptography

    hosts: dict[str, list[str]] = {}
    for name, node_hosts in (*(members or ()), *nodes):
        hosts.setdefault(name, []).extend(node_hosts)
    if not hosts and not clients:
        raise click.UsageError(
            "No nodes or clients were given. Example: kvstore certs n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3"
        )
    _reject_name_conflicts([name for name in clients if name in hosts])
    try:
        authority = Authority(Path(out))
        existing_nodes = filter(authority.hosts_of, clients)
        existing_clients = (name for name in hosts if authority.hosts_of(name) == [])
        _reject_name_conflicts([*existing_nodes, *existing_clients])
        issued = [authority.node(name, hosts[name], days or DAYS) for name in hosts]
        issued += [authority.client(name, days or DAYS) for name in dict.fromkeys(clients)]
    except ValueError as error:
        raise CommandFailed(f"No certificate was created: {error}", ExitCode.USAGE) from None
    except OSError as error:
        raise CommandFailed(f"Cannot write to {out}: {error.strerror}. Fix that and run the command again.") from None
    columns = ["name", "kind", "expires", "hosts"]
    show_rows("certificates", list(map(_row, issued)), columns, options.output, ca=str(authority.cert))
    _print_usage_examples(authority, issued)


def _reject_name_conflicts(conflicts: Sequence[str]) -> None:
    """Raise UsageError if there is a name in `conflicts`, which lists names used for both a node and a client."""
    if conflicts:
        raise click.UsageError(
            f"{conflicts[0]}.pem cannot be both a node and a client certificate; choose another name"
        )


def _row(certificate: Issued) -> dict[str, str]:
    return {
        "name": certificate.name,
        "kind": "node" if certificate.hosts else "client",
        "expires": f"{certificate.expires:%Y-%m-%d}",
        "hosts": ", ".join(certificate.hosts),
        "cert": str(certificate.cert),
        "key": str(certificate.key),
    }


def _print_usage_examples(authority: Authority, issued: Sequence[Issued]) -> None:
    ca = shlex.quote(str(authority.cert))
    summary = "A new CA was created" if authority.is_new else "The existing CA was kept"
    note(f"\n{summary}. No node needs its private key {authority.key}, so store that file somewhere safe.")
    for certificate in issued:
        cert = shlex.quote(str(certificate.cert))
        key = shlex.quote(str(certificate.key))
        if certificate.hosts:
            note(f"  kvstore serve --name {certificate.name} --tls-cert {cert} --tls-key {key} --peer-tls-ca {ca} ...")
        else:
            note(f"  kvstore --ca {ca} --cert {cert} --key {key} ...    if the nodes run with --tls-client-ca {ca}")
    note(f"  kvstore --endpoints https://HOST:PORT --ca {ca} status")
