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


class _Body(Struct, forbid_unknown_fields=True):
    """One that says nothing may be left out."""


class _Join(_Body):
    name: str

    def step(self) -> steps.MembershipStep:
        return steps.Join(_parsed("name", self.name, parse_name))


class _Leave(_Body):
    name: str

    def step(self) -> steps.MembershipStep:
        return steps.Leave(_parsed("name", self.name, parse_name))


class _Replace(_Body):
    old: str
    new: str

    def step(self) -> steps.MembershipStep:
        return steps.Replace(_parsed("old", self.old, parse_name), _parsed("new", self.new, parse_name))


class _Address(_Body):
    name: str
    address: str

    def step(self) -> steps.MembershipStep:
        name = _parsed("name", self.name, parse_name)
        address = _parsed("address", self.address, parse_address)
        if address.is_wildcard:
            raise bad("address", f"{address} is one to listen on; write where the other members reach {name}")
        return steps.SetAddress(name, address.host, address.port)


class _Zone(_Body):
    name: str
    zone: str

    def step(self) -> steps.MembershipStep:
        return steps.SetZone(
            _parsed("name", self.name, parse_name), self.zone and _parsed("zone", self.zone, parse_name)
        )


class _Replicas(_Body):
    replicas: int

    def step(self) -> steps.MembershipStep:
        if not 1 <= self.replicas <= REPLICAS_MAX:
            raise bad("replicas", f"it must be a whole number from 1 to {REPLICAS_MAX}")
        return steps.SetReplicas(self.replicas)


class _Balance(_Body):
    def step(self) -> steps.MembershipStep:
        return steps.Balance()


class _Commit(_Body):
    plan_id: str | UnsetType = UNSET


class _Recover(_Body):
    accept_data_loss: bool = False
    loss_id: str | UnsetType = UNSET


_StepBody = _Join | _Leave | _Replace | _Address | _Zone | _Replicas | _Balance
STEPS: Mapping[str, type[_StepBody]] = {
    "join": _Join,
    "leave": _Leave,
    "replace": _Replace,
    "address": _Address,
    "zone": _Zone,
    "replicas": _Replicas,
    "balance": _Balance,
}
"""By the last part of their paths."""


async def stage(kind: type[_StepBody], visit: RequestContext) -> Response:
    """POST of one of the STEPS."""
    said = await _read(visit, kind)
    step = said.step()
    visit.audit_entries = [{"step": str(step)}]
    return await _answer(visit.service.backend.admin.stage(step))


async def plan(visit: RequestContext) -> Response:
    """GET /v1/cluster/plan."""
    return await _answer(visit.service.backend.admin.plan(), is_read=True)


async def commit(visit: RequestContext) -> Response:
    """POST /v1/cluster/commit: answered once the change has begun."""
    said = await _read(visit, _Commit)
    return await _answer(visit.service.backend.admin.commit(_id("plan_id", said.plan_id)))


async def progress(visit: RequestContext) -> Response:
    """GET /v1/cluster/progress."""
    return await _answer(visit.service.backend.admin.progress(), is_read=True)


async def abort(visit: RequestContext) -> Response:
    """POST /v1/cluster/abort."""
    await _read(visit, _Body)
    return await _answer(visit.service.backend.admin.abort())


async def recover(visit: RequestContext) -> Response:
    """POST /v1/cluster/recover: only looks, unless the loss is accepted."""
    said = await _read(visit, _Recover)
    work = visit.service.backend.admin.recover(said.accept_data_loss, _id("loss_id", said.loss_id))
    return await _answer(work, is_read=not said.accept_data_loss)


async def _read(visit: RequestContext, kind: type[T]) -> T:
    def parse(body: bytes) -> T:
        if body:
            require_json(visit.request.headers)
        return decode_strictly(body or b"{}", kind)

    visit.has_waited = True  # for other members, or for a node to call
    return await visit.read_json(BODY_BYTES_MAX, parse)


def _parsed(field: str, text: str, parse: Callable[[str], T]) -> T:
    try:
        return parse(text)
    except ValueError as wrong:
        raise bad(field, f"{text!a:.80} can't be used; it must be {wrong}") from None


def _id(field: str, said: str | UnsetType) -> str | None:
    """An empty one is a script's variable that was never set, and must not pass for "whichever"."""
    if said == "":
        raise bad(field, "it is empty; write the `id` that was shown, or leave it out")
    return None if said is UNSET else said


async def _answer(work: Awaitable[Struct], *, is_read: bool = False) -> Response:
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
