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


def _name(text: str) -> str:
    if text == "ca" or text.endswith("-key"):
        raise ValueError(f"{text}.pem is how the authority or a key is called; choose another name")
    try:
        return parse_name(text)
    except ValueError as fault:
        raise ValueError(f"{text!r} is no name; write {fault}") from None


def _host(text: str) -> str:
    """A port behind it is no part of a certificate."""
    with suppress(ValueError):
        return str(ipaddress.ip_address(text))
    with suppress(ValueError):
        if text.startswith("*."):
            return "*." + parse_host(text[2:])
        return parse_address(text).host if ":" in text.rpartition("]")[2] else parse_host(text)
    raise ValueError(f"{text!r} is no host; write n1=10.0.0.1,db1.example.org, and a blank before the next node")


def _node(text: str) -> tuple[str, list[str]]:
    name, equals, hosts = text.partition("=")
    return _name(name), list(map(_host, split_list(hosts))) if equals else []


def _members(text: str) -> list[tuple[str, list[str]]]:
    return [(_name(member.name), [member.host]) for member in parse_members(",".join(split_list(text)))]


@click.command("certs")
@click.argument("nodes", metavar="[NAME[=HOST,...]]...", nargs=-1, type=ParsedType("node", _node))
@option("--members", metavar="LIST", type=ParsedType("members", _members), help="The nodes, as `serve` takes them.")
@option("--client", "clients", metavar="NAME", multiple=True, type=ParsedType("name", _name), help="An application.")
@option("--out", metavar="DIR", type=NewPath(file_okay=False), default="certs", help="The folder for all files.")
@option("--days", metavar="N", type=click.IntRange(1, 3650), help="How long they are valid. [default: 730]")
@output_option("How to show what was made.")
@click.pass_obj
def certs_command(
    choices: CliOptions,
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
    for name, more in (*(members or ()), *nodes):
        hosts.setdefault(name, []).extend(more)
    if not hosts and not clients:
        raise click.UsageError("name the nodes, as in: kvstore certs n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3")
    _keep_apart([name for name in clients if name in hosts])
    try:
        authority = Authority(Path(out))
        _keep_apart([*filter(authority.hosts_of, clients), *(one for one in hosts if authority.hosts_of(one) == [])])
        made = [authority.node(name, hosts[name], days or DAYS) for name in hosts]
        made += [authority.client(name, days or DAYS) for name in dict.fromkeys(clients)]
    except ValueError as fault:
        raise CommandFailed(f"no certificate was made: {fault}", ExitCode.USAGE) from None
    except OSError as error:
        raise CommandFailed(f"{out} can't be written ({error.strerror}): mend that, and run this again") from None
    columns = ["name", "kind", "expires", "hosts"]
    show_rows("certificates", list(map(_row, made)), columns, choices.output, ca=str(authority.cert))
    _advise(authority, made)


def _keep_apart(both: Sequence[str]) -> None:
    if both:
        raise click.UsageError(f"{both[0]}.pem can't be both a node's and an application's; choose another name")


def _row(one: Issued) -> dict[str, str]:
    return {
        "name": one.name,
        "kind": "node" if one.hosts else "client",
        "expires": f"{one.expires:%Y-%m-%d}",
        "hosts": ", ".join(one.hosts),
        "cert": str(one.cert),
        "key": str(one.key),
    }


def _advise(authority: Authority, made: Sequence[Issued]) -> None:
    ca = shlex.quote(str(authority.cert))
    note(
        f"\nThe authority {'is new' if authority.is_new else 'was kept'}. No node needs {authority.key}: lock it away."
    )
    for one in made:
        cert = shlex.quote(str(one.cert))
        key = shlex.quote(str(one.key))
        if one.hosts:
            note(f"  kvstore serve --name {one.name} --tls-cert {cert} --tls-key {key} --peer-tls-ca {ca} ...")
        else:
            note(f"  kvstore --ca {ca} --cert {cert} --key {key} ...    where nodes have --tls-client-ca {ca}")
    note(f"  kvstore --endpoints https://HOST:PORT --ca {ca} status")
