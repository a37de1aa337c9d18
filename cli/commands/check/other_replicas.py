"""What the other members have of a damaged folder: by their own word where they answer, else by its topology."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from click.core import ParameterSource

from kvstore.api.addresses import Address, parse_address
from kvstore.api.paths import PLACEMENT
from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.commands.check.diagnosis import Diagnosis
from kvstore.cli.commands.status import Sighting, ask_everybody, is_member
from kvstore.cli.common.errors import TOKEN_ADVICE
from kvstore.cli.common.global_options import CliOptions
from kvstore.cluster.link.discovery import fetch_identity
from kvstore.cluster.link.handshake import PROTOCOL_VERSION, NodeIdentity
from kvstore.cluster.membership.topology import Member, Topology
from kvstore.cluster.protocol.versions import REBALANCING_PROTOCOL
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError

KEYS_AT_ONCE = 32
KEYS_WITHIN_S = 10.0
"""For all damaged keys together; of those that are left, only the holders are named."""


@dataclass
class Others:
    """What was heard."""

    members: dict[str, Sighting] = field(default_factory=dict)
    """Those of the folder's cluster that answered, by name."""
    versions: dict[bytes, dict[str, str | None]] = field(default_factory=dict)
    """Of damaged keys, by replica: a version, "unreachable", or None for one that holds nothing."""
    notes: list[str] = field(default_factory=list)
    named: tuple[str, ...] = ()
    files: dict[str, str] = field(default_factory=dict)
    """The endpoints and credentials that were given, for the commands that are advised."""

    def state_of(self, name: str) -> str:
        """In words; "ready" for a member that can be learned from."""
        if (member := self.members.get(name)) is None:
            return "not reached"
        if member.ready != "yes":
            return f"not ready: {member.ready.removeprefix('no: ')}"
        return "has damaged records" if member.overview.get("convergence", {}).get("quarantined") else "ready"


async def ask_others(diagnosis: Diagnosis, choices: CliOptions) -> Others:
    """Asks the endpoints that were named, else the members that the folder knows. Silence is no error."""
    others = Others(files=choices.credential_files)
    topology = diagnosis.topology
    if choices.address_source is not ParameterSource.DEFAULT:
        others.named = choices.endpoints
    if topology is not None and not diagnosis.sharers():
        return others
    endpoints = list(others.named)
    if not endpoints and topology is not None:
        found = (_endpoint_of(member, topology, choices.credentials.scheme) for member in diagnosis.sharers())
        endpoints += filter(None, await asyncio.gather(*found))
    if endpoints:
        async with Nodes(endpoints, choices.credentials, is_patient=False) as nodes:
            _sort(await ask_everybody(nodes), diagnosis, others)
            if others.members and topology is not None:
                await _ask_for_keys(nodes, diagnosis, others)
    if others.members and topology is None:
        others.notes.append("Nothing proves that these members are of this folder's cluster.")
    if not others.members and not others.notes:
        others.notes.append("No other member was reached. If some run, name one with --endpoints, and --ca for TLS.")
    return others


async def _endpoint_of(member: Member, topology: Topology, scheme: str) -> str | None:
    """A folder knows peer addresses only. Just the port is believed: a token goes to no host but the member's."""
    protocol = REBALANCING_PROTOCOL if topology.is_changed else PROTOCOL_VERSION
    caller = NodeIdentity(protocol, topology.cluster_id, "check", "", "", "")
    said = await fetch_identity(member.peer_host, member.peer_port, caller)
    if said is not None and said.cluster_id == topology.cluster_id:
        with suppress(ValueError):
            return f"{scheme}://{Address(member.peer_host, parse_address(said.http).port)}"
    return None


def _sort(sightings: list[Sighting], diagnosis: Diagnosis, others: Others) -> None:
    for one in sightings:
        if one.refusal:
            others.notes.append(f"{one.address} refuses to tell: {TOKEN_ADVICE}.")
        elif not one.overview:
            if not any(other.overview or other.refusal for other in sightings):
                others.notes.append(f"{one.address} does not answer: {one.ready}")
        elif diagnosis.topology and one.overview.get("cluster_id") != diagnosis.topology.cluster_id:
            others.notes.append(f"{one.address} belongs to another cluster, and does not count.")
            others.named = ()
        elif one.overview.get("node") == diagnosis.name:
            others.notes.append(f"{diagnosis.name} runs at {one.address} on another folder: don't start it twice.")
        elif is_member(one.overview):
            others.members[one.overview["node"]] = one


async def _ask_for_keys(nodes: Nodes, diagnosis: Diagnosis, others: Others) -> None:
    address = min(others.members.values(), key=lambda member: member.ready != "yes").address

    async def ask(key: bytes) -> None:
        with suppress(KvstoreError, UnicodeDecodeError):  # the keys of locks and tokens can't be asked for
            told = await nodes.look(PLACEMENT, {"key": key.decode(), "versions": "true", "timeout": "2s"}, only=address)
            replicas = (one for one in told["replicas"] if one["name"] != diagnosis.name)
            others.versions[key] = {one["name"]: one["version"] for one in replicas}

    with suppress(TimeoutError):
        async with asyncio.timeout(KEYS_WITHIN_S):
            await for_each_concurrently(diagnosis.keys, ask, KEYS_AT_ONCE)
