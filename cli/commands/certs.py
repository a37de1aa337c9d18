"""`certs`: an authority, and certificates for nodes and applications, for those who have none."""

from __future__ import annotations

import ipaddress
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from kvstore.api.addresses import parse_address, parse_host, parse_members, parse_name
from kvstore.api.text_values import split_list
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import NewPath, ParsedType, option, output_option
from kvstore.cli.common.output import note, show_rows

if TYPE_CHECKING:
    from kvstore.tls.authority import Authority, Issued


def _parse_name(text: str) -> str:
    if text == "ca" or text.endswith("-key"):
        raise ValueError(f"{text}.pem is how the authority or a key is called; choose another name")
    try:
        return parse_name(text)
    except ValueError as error:
        raise ValueError(f"{text!r} is no name; write {error}") from None


def _parse_host(text: str) -> str:
    """A port behind it is no part of a certificate."""
    with suppress(ValueError):
        return str(ipaddress.ip_address(text))
    with suppress(ValueError):
        if text.startswith("*."):
            return "*." + parse_host(text[2:])
        return parse_address(text).host if ":" in text.rpartition("]")[2] else parse_host(text)
    raise ValueError(f"{text!r} is no host; write n1=10.0.0.1,db1.example.org, and a blank before the next node")


def _parse_node(text: str) -> tuple[str, list[str]]:
    name, equals, hosts = text.partition("=")
    return _parse_name(name), list(map(_parse_host, split_list(hosts))) if equals else []


def _parse_members(text: str) -> list[tuple[str, list[str]]]:
    return [(_parse_name(member.name), [member.host]) for member in parse_members(",".join(split_list(text)))]


@click.command("certs")
@click.argument("nodes", metavar="[NAME[=HOST,...]]...", nargs=-1, type=ParsedType("node", _parse_node))
@option(
    "--members", metavar="LIST", type=ParsedType("members", _parse_members), help="The nodes, as `serve` takes them."
)
@option(
    "--client", "clients", metavar="NAME", multiple=True, type=ParsedType("name", _parse_name), help="An application."
)
@option("--out", metavar="DIR", type=NewPath(file_okay=False), default="certs", help="The folder for all files.")
@option("--days", metavar="N", type=click.IntRange(1, 3650), help="How long they are valid. [default: 730]")
@output_option("How to show what was made.")
@click.pass_obj
def certs_command(
    options: CliOptions,
    nodes: Sequence[tuple[str, list[str]]],
    members: Sequence[tuple[str, list[str]]] | None,
    clients: Sequence[str],
    out: str,
    days: int | None,
) -> None:
    """Make an authority, and certificates for nodes and applications.

    NAME is a node's --name; each HOST is a name or an address at which applications reach it. Run again, it keeps the
    authority, and adds or renews those that are named.

    \b
      kvstore certs n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3 --client billing
    """
    from kvstore.tls.authority import DAYS, Authority  # noqa: PLC0415 - `kvstore --help` needs no cryptography

    hosts: dict[str, list[str]] = {}
    for name, node_hosts in (*(members or ()), *nodes):
        hosts.setdefault(name, []).extend(node_hosts)
    if not hosts and not clients:
        raise click.UsageError("name the nodes, as in: kvstore certs n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3")
    _reject_name_conflicts([name for name in clients if name in hosts])
    try:
        authority = Authority(Path(out))
        _reject_name_conflicts(
            [
                *filter(authority.hosts_of, clients),
                *(certificate for certificate in hosts if authority.hosts_of(certificate) == []),
            ]
        )
        issued = [authority.node(name, hosts[name], days or DAYS) for name in hosts]
        issued += [authority.client(name, days or DAYS) for name in dict.fromkeys(clients)]
    except ValueError as fault:
        raise CommandFailed(f"no certificate was made: {fault}", ExitCode.USAGE) from None
    except OSError as error:
        raise CommandFailed(f"{out} can't be written ({error.strerror}): mend that, and run this again") from None
    columns = ["name", "kind", "expires", "hosts"]
    show_rows("certificates", list(map(_row, issued)), columns, options.output, ca=str(authority.cert))
    _print_usage_examples(authority, issued)


def _reject_name_conflicts(conflicts: Sequence[str]) -> None:
    if conflicts:
        raise click.UsageError(f"{conflicts[0]}.pem can't be both a node's and an application's; choose another name")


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
    note(
        f"\nThe authority {'is new' if authority.is_new else 'was kept'}. No node needs {authority.key}: lock it away."
    )
    for certificate in issued:
        cert = shlex.quote(str(certificate.cert))
        key = shlex.quote(str(certificate.key))
        if certificate.hosts:
            note(f"  kvstore serve --name {certificate.name} --tls-cert {cert} --tls-key {key} --peer-tls-ca {ca} ...")
        else:
            note(f"  kvstore --ca {ca} --cert {cert} --key {key} ...    where nodes have --tls-client-ca {ca}")
    note(f"  kvstore --endpoints https://HOST:PORT --ca {ca} status")
