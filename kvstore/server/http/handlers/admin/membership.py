"""Handles membership changes under /v1/cluster: stage, plan, commit, abort and recover.

This module validates only the form of a request. cluster/rebalancing/ decides whether the change is possible. See
docs/guides/change-a-cluster.md.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated

from msgspec import UNSET, Struct, UnsetType

from kvstore.api.parsers.addresses import parse_address, parse_name, parse_zone
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.membership import steps
from kvstore.cluster.rebalancing.outcomes import ChangeRefused, ChangeUnavailable, ChangeUnknown
from kvstore.server.config.settings import REPLICAS_MAX
from kvstore.server.http.parsing.json_bodies import decode_strictly, documented
from kvstore.server.http.parsing.media_types import require_json
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response

BODY_BYTES_MAX = 4_096
"""The size limit of the body of a membership request. A node name and an address fit, even if every character is
escaped.
"""


MemberName = Annotated[str, documented("The name of the member.", use="node name")]
CandidateName = Annotated[str, documented("The name of the node that is waiting to join.", use="node name")]


class EmptyBody(Struct, forbid_unknown_fields=True):
    """A JSON body without fields, and the base class of the other bodies. An absent body is treated as `{}`."""


class JoinBody(EmptyBody):
    """The body of POST /v1/cluster/join."""

    name: CandidateName

    def step(self) -> steps.MembershipStep:
        """Return the membership change step that adds the node. Raises BadRequest."""
        return steps.Join(_parse_field("name", self.name, parse_name))


class LeaveBody(EmptyBody):
    """The body of POST /v1/cluster/leave."""

    name: Annotated[str, documented("The name of the member to remove.", use="node name")]

    def step(self) -> steps.MembershipStep:
        """Return the membership change step that removes the member. Raises BadRequest."""
        return steps.Leave(_parse_field("name", self.name, parse_name))


class ReplaceBody(EmptyBody):
    """The body of POST /v1/cluster/replace."""

    old: Annotated[str, documented("The name of the member to replace, whether it is running or not.", use="node name")]
    new: CandidateName

    def step(self) -> steps.MembershipStep:
        """Return the membership change step that replaces the old member with the new node. Raises BadRequest."""
        return steps.Replace(_parse_field("old", self.old, parse_name), _parse_field("new", self.new, parse_name))


class AddressBody(EmptyBody):
    """The body of POST /v1/cluster/address."""

    name: MemberName
    address: Annotated[
        str,
        documented(
            "The new peer address as HOST:PORT, with IPv6 in brackets. It must not be 0.0.0.0 or [::].",
            pattern=r"^([A-Za-z0-9._-]{1,253}|\[.+\]):[0-9]{1,5}$",
        ),
    ]

    def step(self) -> steps.MembershipStep:
        """Return the membership change step that sets the member's peer address. Raises BadRequest."""
        name = _parse_field("name", self.name, parse_name)
        address = _parse_field("address", self.address, parse_address)
        if address.is_wildcard:
            raise invalid_parameter(
                "address", f"{address} is a wildcard address; give the address at which other members reach {name}"
            )
        return steps.SetAddress(name, address.host, address.port)


class ZoneBody(EmptyBody):
    """The body of POST /v1/cluster/zone."""

    name: MemberName
    zone: Annotated[
        str,
        documented(
            "The new zone, as a name like that of a node, as SITE/NAME, or as an empty string for no zone.",
            pattern="^([a-z0-9][a-z0-9.-]{0,62}(/[a-z0-9][a-z0-9.-]{0,62})?)?$",
        ),
    ]

    def step(self) -> steps.MembershipStep:
        """Return the membership change step that sets the member's zone. Raises BadRequest."""
        return steps.SetZone(
            _parse_field("name", self.name, parse_name), self.zone and _parse_field("zone", self.zone, parse_zone)
        )


class ReplicasBody(EmptyBody):
    """The body of POST /v1/cluster/replicas."""

    replicas: Annotated[
        int | dict[str, int],
        documented(
            f"The number of replicas of each key, from 1 to {REPLICAS_MAX}. In a cluster with sites, this may be an "
            "object with the number for each site."
        ),
    ]

    def step(self) -> steps.MembershipStep:
        """Return the membership change step that sets the number of replicas. Raises BadRequest."""
        sites = {} if isinstance(self.replicas, int) else self.replicas
        total = self.replicas if isinstance(self.replicas, int) else sum(sites.values())
        if not 1 <= total <= REPLICAS_MAX or min(sites.values(), default=1) < 1:
            raise invalid_parameter(
                "replicas", f"each number of replicas and their sum must be from 1 to {REPLICAS_MAX}"
            )
        named = ((_parse_field("replicas", site, parse_name), count) for site, count in sites.items())
        return steps.SetReplicas(total, tuple(sorted(named)))


class BalanceBody(EmptyBody):
    """The body of POST /v1/cluster/balance, which has no fields."""

    def step(self) -> steps.MembershipStep:
        """Return the membership change step that spreads the partitions evenly over the members."""
        return steps.Balance()


class CommitBody(EmptyBody):
    """The body of POST /v1/cluster/commit."""

    plan_id: Annotated[
        str | UnsetType,
        documented(
            "The `id` of the plan that you reviewed. No other plan is committed, so the request is safe to "
            "retry. Without this field, whatever is staged is committed.",
            minLength=1,
        ),
    ] = UNSET


class RecoverBody(EmptyBody):
    """The body of POST /v1/cluster/recover."""

    accept_data_loss: Annotated[
        bool, documented("Must be true to carry out the recovery. Otherwise nothing is changed.")
    ] = False
    loss_id: Annotated[
        str | UnsetType,
        documented(
            "The `id` of the preview that you reviewed. Only the members listed in it are removed.", minLength=1
        ),
    ] = UNSET
    keep_tokens: Annotated[
        bool,
        documented(
            "True to leave the access tokens valid. By default they expire if the surviving members may have missed "
            "a revocation, and `PATCH /v1/tokens/{name}` renews each."
        ),
    ] = False


_StepBody = JoinBody | LeaveBody | ReplaceBody | AddressBody | ZoneBody | ReplicasBody | BalanceBody
STEPS: Mapping[str, type[_StepBody]] = {
    "join": JoinBody,
    "leave": LeaveBody,
    "replace": ReplaceBody,
    "address": AddressBody,
    "zone": ZoneBody,
    "replicas": ReplicasBody,
    "balance": BalanceBody,
}
"""The request body type of each route that stages a step of a membership change, by the last segment of the route's
path.
"""


async def stage(body_type: type[_StepBody], context: RequestContext) -> Response:
    """Stage one step of a membership change, and respond with the plan for all staged steps."""
    body = await _read_body(context, body_type)
    step = body.step()
    context.audit_entries = [{"step": str(step)}]
    return await _respond(context.service.cluster.admin.stage(step))


async def plan(context: RequestContext) -> Response:
    """Handle GET /v1/cluster/plan: respond with what the staged membership change would do."""
    return await _respond(context.service.cluster.admin.plan(), is_read=True)


async def commit(context: RequestContext) -> Response:
    """Handle POST /v1/cluster/commit: start the staged membership change, and respond as soon as it has started."""
    body = await _read_body(context, CommitBody)
    return await _respond(context.service.cluster.admin.commit(_optional_id("plan_id", body.plan_id)))


async def progress(context: RequestContext) -> Response:
    """Handle GET /v1/cluster/progress: respond with the state of the current or the last membership change."""
    return await _respond(context.service.cluster.admin.progress(), is_read=True)


async def abort(context: RequestContext) -> Response:
    """Handle POST /v1/cluster/abort: discard the staged membership change, or roll back the running one."""
    await _read_body(context, EmptyBody)
    return await _respond(context.service.cluster.admin.abort())


async def recover(context: RequestContext) -> Response:
    """Handle POST /v1/cluster/recover. Without `accept_data_loss`, only report which data would be lost."""
    body = await _read_body(context, RecoverBody)
    loss_id = _optional_id("loss_id", body.loss_id)
    if body.keep_tokens:
        context.audit_entries = [{"keep_tokens": True}]
    work = context.service.cluster.admin.recover(body.accept_data_loss, loss_id, body.keep_tokens)
    return await _respond(work, is_read=not body.accept_data_loss)


async def _read_body[T](context: RequestContext, body_type: type[T]) -> T:
    def parse(body: bytes) -> T:
        if body:
            require_json(context.request.headers)
        return decode_strictly(body or b"{}", body_type)

    context.exclude_from_latency()  # it waits for other nodes, so its latency says nothing about this node's load
    return await context.read_json(BODY_BYTES_MAX, parse)


def _parse_field[T](field: str, text: str, parse: Callable[[str], T]) -> T:
    try:
        return parse(text)
    except ValueError as error:
        raise invalid_parameter(field, f"{text!a:.80} is not valid; {error}") from None


def _optional_id(field: str, value: str | UnsetType) -> str | None:
    """Return the id of the preview that the operator confirmed (`plan_id` or `loss_id`), or None if it is absent.

    An empty id is rejected. It usually comes from an unset variable in a script, and must not mean "any plan".
    """
    if value == "":
        raise invalid_parameter(field, "the field is empty; give the `id` from the earlier response, or omit the field")
    return None if value is UNSET else value


async def _respond(work: Awaitable[Struct], *, is_read: bool = False) -> Response:
    """Await a membership operation, and return its result as JSON. Raises Problem if the operation fails."""
    try:
        return json_response(await work)
    except ChangeRefused as error:
        raise Problem("change-refused", str(error)) from None
    except ChangeUnavailable as error:
        raise Problem("quorum-unavailable", str(error)) from None
    except ChangeUnknown as error:
        if is_read:
            raise Problem("timeout", "Timeout: too few members replied in time. It is safe to retry.") from None
        raise Problem("outcome-unknown", str(error), outcome="unknown") from None
