"""Finds an address for each member of a cluster, so that a write and its read can go to different nodes."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec

from kvstore.api.headers.node_identity import IDENTIFY, Identity
from kvstore.api.parsers.addresses import is_behind_proxy
from kvstore.api.paths import CLUSTER, LIVE
from kvstore.backends.cluster.nodes import GET_JSON_TIMEOUT_S, Nodes
from kvstore.backends.cluster.pool.known_members import Report, ReportedMember
from kvstore.backends.credentials import Credentials
from kvstore.errors import BadRequest, KvstoreError, Unsupported

NODES_MAX = 9
"""Each user has a connection to each measured node, so a large cluster is measured at only some of its nodes."""


class _Site(msgspec.Struct, frozen=True):
    name: str
    replicas: int


class _Member(ReportedMember, frozen=True):
    zone: str = ""


class _Overview(Report, frozen=True):
    n: int
    members: tuple[_Member, ...]
    sites: tuple[_Site, ...] = ()


@dataclass(frozen=True)
class Members:
    n: int
    """The number of replicas of each key."""
    names: tuple[str, ...]
    addresses: dict[str, str]
    """The URL of each node at which to measure, by the node's name."""
    unreachable: tuple[str, ...]
    sites: dict[str, str] = field(default_factory=dict)
    """The site of each member that is at one of the sites with the most replicas."""
    replicas_per_site: int = 0


async def find_members(addresses: Sequence[str], credentials: Credentials) -> Members:
    """Ask the given nodes for the members, and add the advertised address of each member that responds there.

    Raise KvstoreError unless the addresses lead to exactly one kvstore cluster.
    """
    async with Nodes(addresses, credentials, retry=False) as nodes:
        replies = await asyncio.gather(*(_overview(url, credentials) for url in nodes.endpoints))
        overviews = {
            url: reply for url, reply in zip(nodes.endpoints, replies, strict=True) if isinstance(reply, Report)
        }
        if not overviews:
            raise next(reply for reply in replies if isinstance(reply, KvstoreError))
        if len({overview.cluster_id for overview in overviews.values()}) > 1:
            raise BadRequest("Invalid endpoints: they belong to different clusters. Give the nodes of one cluster.")
        newest = max(overviews.values(), key=lambda overview: overview.epoch)
        found = {overview.node: url for url, overview in overviews.items()}
        if not is_behind_proxy(nodes.endpoints):
            advertised = {
                member: nodes.endpoint_at(str(member.address))
                for member in newest.members
                if member.name not in found and member.address
            }
            checks = await asyncio.gather(*(_serves_at(member, url, nodes) for member, url in advertised.items()))
            found |= {member.name: url for (member, url), ok in zip(advertised.items(), checks, strict=True) if ok}
    names = tuple(member.name for member in newest.members)
    unreachable = tuple(name for name in names if name not in found)
    most = max((site.replicas for site in newest.sites), default=0)
    largest = [site.name for site in newest.sites if site.replicas == most]
    sites = {member.name: site for member in newest.members if (site := member.zone.partition("/")[0]) in largest}
    return Members(newest.n, names, dict(sorted([*found.items()][:NODES_MAX])), unreachable, sites, most)


async def _overview(url: str, credentials: Credentials) -> _Overview | KvstoreError:
    try:
        async with Nodes(url, credentials, retry=False) as node:
            return msgspec.convert(await node.get_json(CLUSTER), _Overview)
    except msgspec.ValidationError:
        return Unsupported(f"Not supported: {url} did not list the members of a cluster. Give the address of a node.")
    except KvstoreError as error:
        return error


async def _serves_at(member: ReportedMember, url: str, nodes: Nodes) -> bool:
    """Return whether the member is at this address. No token is sent, because another server could be there."""
    try:
        response = await nodes.connections.send(
            url, "GET", LIVE, GET_JSON_TIMEOUT_S, headers={IDENTIFY: "true"}, with_token=False
        )
    except KvstoreError:
        return False
    identity = Identity.from_headers(response.headers)
    return identity is not None and identity.incarnation == member.incarnation
