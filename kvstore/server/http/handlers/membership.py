"""Changes of the members, below /v1/cluster: staged, looked at, committed, turned back. See docs/change-a-cluster.md.

Only the form of what is asked is judged here; whether it makes sense for the cluster is cluster/rebalancing/'s to say.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

from msgspec import UNSET, Struct, UnsetType

from kvstore.api.addresses import parse_address, parse_name
from kvstore.api.validation import bad
from kvstore.cluster.membership import steps
from kvstore.cluster.rebalancing.outcomes import ChangeRefused, ChangeUnavailable, ChangeUnknown
from kvstore.server.config.settings import REPLICAS_MAX
from kvstore.server.http.parsing.bodies import decode_strictly, require_json
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Problem, Response, json_response

BODY_BYTES_MAX = 4_096
"""A name and an address fit, however they are escaped."""

T = TypeVar("T")


class EmptyBody(Struct, forbid_unknown_fields=True):
    """One that says nothing may be left out."""


class JoinBody(EmptyBody):
    name: str

    def step(self) -> steps.MembershipStep:
        return steps.Join(_parse_field("name", self.name, parse_name))


class LeaveBody(EmptyBody):
    name: str

    def step(self) -> steps.MembershipStep:
        return steps.Leave(_parse_field("name", self.name, parse_name))


class ReplaceBody(EmptyBody):
    old: str
    new: str

    def step(self) -> steps.MembershipStep:
        return steps.Replace(_parse_field("old", self.old, parse_name), _parse_field("new", self.new, parse_name))


class AddressBody(EmptyBody):
    name: str
    address: str

    def step(self) -> steps.MembershipStep:
        name = _parse_field("name", self.name, parse_name)
        address = _parse_field("address", self.address, parse_address)
        if address.is_wildcard:
            raise bad("address", f"{address} is one to listen on; write where the other members reach {name}")
        return steps.SetAddress(name, address.host, address.port)


class ZoneBody(EmptyBody):
    name: str
    zone: str

    def step(self) -> steps.MembershipStep:
        return steps.SetZone(
            _parse_field("name", self.name, parse_name), self.zone and _parse_field("zone", self.zone, parse_name)
        )


class ReplicasBody(EmptyBody):
    replicas: int

    def step(self) -> steps.MembershipStep:
        if not 1 <= self.replicas <= REPLICAS_MAX:
            raise bad("replicas", f"it must be a whole number from 1 to {REPLICAS_MAX}")
        return steps.SetReplicas(self.replicas)


class BalanceBody(EmptyBody):
    def step(self) -> steps.MembershipStep:
        return steps.Balance()


class CommitBody(EmptyBody):
    plan_id: str | UnsetType = UNSET


class RecoverBody(EmptyBody):
    accept_data_loss: bool = False
    loss_id: str | UnsetType = UNSET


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
"""By the last part of their paths."""


async def stage(body_type: type[_StepBody], context: RequestContext) -> Response:
    """POST of one of the STEPS."""
    body = await _read_body(context, body_type)
    step = body.step()
    context.audit_entries = [{"step": str(step)}]
    return await _respond(context.service.backend.admin.stage(step))


async def plan(context: RequestContext) -> Response:
    """GET /v1/cluster/plan."""
    return await _respond(context.service.backend.admin.plan(), is_read=True)


async def commit(context: RequestContext) -> Response:
    """POST /v1/cluster/commit: answered once the change has begun."""
    body = await _read_body(context, CommitBody)
    return await _respond(context.service.backend.admin.commit(_optional_id("plan_id", body.plan_id)))


async def progress(context: RequestContext) -> Response:
    """GET /v1/cluster/progress."""
    return await _respond(context.service.backend.admin.progress(), is_read=True)


async def abort(context: RequestContext) -> Response:
    """POST /v1/cluster/abort."""
    await _read_body(context, EmptyBody)
    return await _respond(context.service.backend.admin.abort())


async def recover(context: RequestContext) -> Response:
    """POST /v1/cluster/recover: only looks, unless the loss is accepted."""
    body = await _read_body(context, RecoverBody)
    work = context.service.backend.admin.recover(body.accept_data_loss, _optional_id("loss_id", body.loss_id))
    return await _respond(work, is_read=not body.accept_data_loss)


async def _read_body(context: RequestContext, body_type: type[T]) -> T:
    def parse(body: bytes) -> T:
        if body:
            require_json(context.request.headers)
        return decode_strictly(body or b"{}", body_type)

    context.has_waited = True  # for other members, or for a node to call
    return await context.read_json(BODY_BYTES_MAX, parse)


def _parse_field(field: str, text: str, parse: Callable[[str], T]) -> T:
    try:
        return parse(text)
    except ValueError as error:
        raise bad(field, f"{text!a:.80} can't be used; it must be {error}") from None


def _optional_id(field: str, value: str | UnsetType) -> str | None:
    """An empty one is a script's variable that was never set, and must not pass for "whichever"."""
    if value == "":
        raise bad(field, "it is empty; write the `id` that was shown, or leave it out")
    return None if value is UNSET else value


async def _respond(work: Awaitable[Struct], *, is_read: bool = False) -> Response:
    try:
        return json_response(await work)
    except ChangeRefused as error:
        raise Problem("change-refused", str(error)) from None
    except ChangeUnavailable as error:
        raise Problem("quorum-unavailable", str(error)) from None
    except ChangeUnknown as error:
        if is_read:
            raise Problem("timeout", "Too few members answered in time. Asking again is safe.") from None
        raise Problem("outcome-unknown", str(error), outcome="unknown") from None
