"""What a client that follows membership changes knows about its cluster, and how it updates that knowledge.

The module does no I/O. member_follower.py fetches the reports, which are the nodes' responses to GET /v1/cluster.
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from kvstore.api.parsers.addresses import HostPort, parse_address


class ReportedMember(msgspec.Struct, frozen=True):
    """A cluster member as one node reports it."""

    name: str
    state: str
    http: str | None = None
    incarnation: str | None = None
    """The random id of the member's data directory. Like `http`, it is None if the node has not met the member."""

    @property
    def address(self) -> HostPort | None:
        """The address at which the member serves clients, or None if it advertises no usable address."""
        try:
            http = parse_address(self.http or "")
        except ValueError:
            return None
        return None if http.is_wildcard else http


class Report(msgspec.Struct, frozen=True):
    """The fields of a response to GET /v1/cluster that say who the members are."""

    cluster_id: str
    node: str
    epoch: int
    members: tuple[ReportedMember, ...]

    @property
    def sender(self) -> ReportedMember | None:
        """The member that sent this report, or None if the node has left the cluster."""
        return next((member for member in self.members if member.name == self.node), None)


class KnownMembers(msgspec.Struct, frozen=True):
    """The members of a client's cluster, and the endpoints at which the client reaches them."""

    endpoints: tuple[str, ...]
    """The endpoints that receive requests. There is always at least one."""
    cluster_id: str = ""
    """The id of the first cluster that responded, or an empty string until then. It never changes afterwards."""
    epoch: int = 0
    members: Mapping[str, ReportedMember] = {}
    """The members by name."""
    names: Mapping[str, str] = {}
    """The name of the node that last responded at each of the endpoints."""

    def has_incarnation(self, incarnation: str | None) -> bool:
        """Return True if one of the members has the data directory with this id."""
        return incarnation is not None and any(member.incarnation == incarnation for member in self.members.values())

    def with_members_from(self, reports: Sequence[Report]) -> KnownMembers:
        """Return a copy with the members that the newest reports list. All reports must be from this cluster.

        Reports that are all older than the known epoch can add members, but cannot remove any. Otherwise a node that
        missed its own removal could make the client forget the current members.
        """
        epoch = max(report.epoch for report in reports)
        members = dict(self.members) if epoch < self.epoch else {}
        listed = [member for report in reports if report.epoch == epoch for member in report.members]
        # A member's own report comes last and wins, and reports from nodes that are connected to it come before that.
        for member in sorted(listed, key=lambda member: (member.state == "self", member.state == "alive")):
            earlier = members.get(member.name) or self.members.get(member.name)
            members[member.name] = member if member.http or earlier is None else earlier
        return replace(self, cluster_id=reports[0].cluster_id, epoch=max(epoch, self.epoch), members=members)

    def with_endpoints_from(
        self, reports: Mapping[str, Report], foreign: Collection[str], configured: Sequence[str]
    ) -> KnownMembers:
        """Return a copy with the endpoints that should receive requests, given the report from each that responded.

        These are the endpoints at which a member responded, and those in use that may belong to a member that is down.
        If no member responded, the client keeps its endpoints and also tries all the configured ones. `foreign` holds
        the endpoints whose report was rejected because it came from another cluster.
        """
        names = {
            endpoint: report.node
            for endpoint, report in reports.items()
            if report.sender is not None and report.node in self.members
        }
        if not names:
            return replace(self, endpoints=tuple(dict.fromkeys((*self.endpoints, *configured))))
        missing = self.members.keys() - names.values()
        silent = [
            endpoint
            for endpoint in self.endpoints
            if missing and endpoint not in (*reports, *foreign) and self.names.get(endpoint) in (None, *missing)
        ]
        names_of_silent = {endpoint: self.names[endpoint] for endpoint in silent if endpoint in self.names}
        return replace(self, endpoints=(*names, *silent), names=names | names_of_silent)
