"""Handles /v1/policies, /v1/history and /v1/changes."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, defstruct, to_builtins
from msgspec.structs import replace

from kvstore.api.bodies.policy_json import settings_json
from kvstore.api.failures.error_mapping import rfc3339
from kvstore.api.paths import value_fields
from kvstore.api.rules import validation
from kvstore.api.rules.policy_harms import PresentUsage, policy_harms
from kvstore.api.rules.policy_warnings import LOSS_CODE, loss_fields, loss_refusal, policy_warnings
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.history.policies import LossNotAccepted, NeedsMoreMembers, NotInForce, TooManyPolicies
from kvstore.cluster.history.service import HistoryService
from kvstore.cluster.membership.topology import ChangePhase
from kvstore.cluster.model.consistency import LOCAL
from kvstore.cluster.model.consistency_policies import tightens_writes_need
from kvstore.cluster.model.gaps import Gap
from kvstore.cluster.model.history import Entry
from kvstore.cluster.model.locks.register import MayBeChanged
from kvstore.cluster.model.policies import (
    NO_POLICY,
    POLICIES_KEY,
    POLICIES_MAX,
    Policy,
    PolicyChange,
    PolicyTable,
    PolicyUpdate,
)
from kvstore.cluster.model.policy_loss import loss_of
from kvstore.cluster.model.policy_overlap import OVERLAP_ADVICE, broken_overlaps, describe_overlaps
from kvstore.cluster.model.policy_settings import CONSISTENCY_SETTINGS, QUOTA_SETTINGS, SETTINGS, PolicySetting
from kvstore.cluster.model.restoration import OWNED
from kvstore.cluster.model.timeline import RollbackStep
from kvstore.server.auth.permissions import NameRange, Permission
from kvstore.server.http.handlers.copies import reject_copy_if_promoted
from kvstore.server.http.parsing.json_bodies import decode_strictly, documented
from kvstore.server.http.parsing.parameters import duration_ms
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import register_errors, require_upgraded_members
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response
from kvstore.server.problems.availability import judge
from kvstore.server.problems.blocked_prefixes import newly_blocked
from kvstore.storage.ballot import version_text

BODY_BYTES_MAX = 1_024
ANNOUNCE_SHARE = 0.75
"""The fraction of its timeout by which a policy change must be confirmed. The rest is for the response's usage."""
REPEAT = "It is safe to repeat the request."


def _body_type(name: str, method: str) -> type[Struct]:
    """Build the struct of a request body with a field for each setting."""
    is_update = method == "PATCH"
    fields: list[Any] = []
    for setting in SETTINGS:
        description = setting.description + (" Null removes the setting." if is_update else "")
        kind: Any = Annotated[int, Meta(ge=setting.minimum, le=setting.maximum)]
        meta = documented(description)
        if setting.unit == "ms":
            kind, meta = str, documented(description, override={"anyOf": [{"use": "token lifetime"}, {"type": "null"}]})
        elif setting.choices:
            kind = Literal[setting.choices] if setting.unit == "choice" else kind | Literal[setting.choices]
        kind = kind | UnsetType | None if is_update else kind | None
        fields.append((setting.name, Annotated[kind, meta], UNSET if is_update else None))
    namespace = {"__doc__": f"The body of {method} /v1/policies."}
    return defstruct(name, fields, module=__name__, namespace=namespace, forbid_unknown_fields=True)


PolicyBody = _body_type("PolicyBody", "PUT")
PolicyUpdateBody = _body_type("PolicyUpdateBody", "PATCH")


async def _read_table(context: RequestContext) -> PolicyTable:
    with _errors("read"):
        return PolicyTable.decode(await context.service.cluster.register(POLICIES_KEY).read(context.params.timeout_s))


def _may_list(context: RequestContext, prefix: bytes) -> bool:
    return context.caller.permissions.permitted_ranges(Permission.ADMIN, prefix) == [NameRange(prefix)]


async def list_policies(context: RequestContext) -> Response:
    table = await _read_table(context)
    visible = [item for item in table.by_prefix.items() if _may_list(context, item[0])]
    policies = await _describe_with_usage(context, dict(visible))
    if not context.params.details:
        return json_response({"policies": policies})
    losses = [
        {"prefix": prefix.decode(), **loss_fields(loss)}
        for prefix, _ in visible
        if (loss := loss_of(table, prefix, None))
    ]
    settings = [*map(_describe_setting, SETTINGS)]
    return json_response({"policies": policies, "settings": settings, "losses_on_removal": losses})


async def set_policy(context: RequestContext) -> Response:
    body = await context.read_json(BODY_BYTES_MAX, lambda body: decode_strictly(body, PolicyBody))
    policy = validation.policy(_given_settings(body), "body")
    context.audit_entries = [_describe_policy(context.params.prefix.encode(), policy)]
    return await _store_policy(context, policy)


async def update_policy(context: RequestContext) -> Response:
    body = await context.read_json(BODY_BYTES_MAX, lambda body: decode_strictly(body, PolicyUpdateBody))
    update = validation.policy_update(_given_settings(body), "body")
    context.audit_entries = [{"prefix": context.params.prefix, **to_builtins(body)}]
    return await _store_policy(context, update)


async def find_harms(context: RequestContext) -> Response:
    body = await context.read_json(BODY_BYTES_MAX, lambda body: decode_strictly(body, PolicyUpdateBody))
    update = validation.policy_update(_given_settings(body), "body")
    prefix, before = context.params.prefix.encode(), await _read_table(context)
    after = before.with_policy(prefix, update, context.service.wall_ms())
    harms = replace(
        policy_harms(before, prefix, update, partial(_may_list, context)),
        blocked=tuple(newly_blocked(judge(context.service.view), before, after, prefix)),
        usage=await _present_usage(context, before, after) if update.keys_max or update.bytes_max else None,
    )
    return json_response(to_builtins(harms))


async def _present_usage(context: RequestContext, before: PolicyTable, after: PolicyTable) -> PresentUsage:
    """Take the members' tally if it is for the same limits of history, and count the prefix otherwise."""
    cluster, prefix, timeout_s = context.service.cluster, context.params.prefix.encode(), context.params.timeout_s / 2
    context.exclude_from_latency()
    has_tally = prefix in before.quotas() and before.history_limits_under(prefix) == after.history_limits_under(prefix)
    if has_tally and (used := (await cluster.quota_usage(timeout_s / 2, [prefix])).get(prefix)):
        return PresentUsage(used.keys, used.size, is_complete=True)
    used, is_complete = await cluster.take_census(prefix, after, context.service.view.cluster_time_ms(), timeout_s)
    return PresentUsage(used.keys, used.size, is_complete)


def _given_settings(body: Struct) -> dict[PolicySetting, int | str | None]:
    return {
        setting: duration_ms(setting.name, value) if setting.unit == "ms" and isinstance(value, str) else value
        for setting in SETTINGS
        if (value := getattr(body, setting.name)) is not UNSET
    }


async def _store_policy(context: RequestContext, change: Policy | PolicyUpdate) -> Response:
    prefix = validation.policy_prefix(context.params.prefix, literal=context.params.literal).encode()

    before, after, unconfirmed = await _change_policy(context, change)
    (described,) = await _describe_with_usage(context, {prefix: after.by_prefix.get(prefix, NO_POLICY)})
    warnings = policy_warnings(before, after, prefix, change)
    return json_response(described | _warnings_field([*warnings, *unconfirmed]))


def _warnings_field(warnings: list[str]) -> dict[str, Any]:
    return {"warnings": warnings} if warnings else {}


async def remove_policy(context: RequestContext) -> Response:
    await context.read_body(0)
    before, _, warnings = await _change_policy(context, None)
    return json_response({"removed": context.params.prefix.encode() in before.by_prefix} | _warnings_field(warnings))


async def _change_policy(context: RequestContext, change: PolicyChange) -> tuple[PolicyTable, PolicyTable, list[str]]:
    """Change the policy of the request's prefix. Return the tables before and after, and any warning about members."""
    prefix = context.params.prefix.encode()
    cluster = context.service.cluster
    timeout_s = context.params.timeout_s
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + timeout_s * ANNOUNCE_SHARE
    if "\0" in context.params.prefix:
        raise invalid_parameter("prefix", "a key cannot contain NUL")
    await reject_copy_if_promoted(context)
    context.exclude_from_latency()
    with _errors("changed"):
        policies = cluster.policies
        down = cluster.down_members()
        if down and tightens_writes_need(policies.table, policies.table.with_policy(prefix, change, 0), prefix):
            detail = (
                f"Member unavailable: every member must confirm a stricter writes_need, but {', '.join(down)} cannot "
                "be reached. Nothing was changed. Bring all members back, or remove those that are lost."
            )
            raise Problem("quorum-unavailable", detail)
        if LOCAL in (getattr(change, "r", 0), getattr(change, "w", 0)):
            require_upgraded_members(context.service.view, "a local quorum in a policy")
        _require_lasting_overlap(context, policies.table, prefix, change)
        need = policies.why_needed(down)
        try:
            before, after = await policies.change(
                prefix, change, timeout_s / 2, may_only_relax_quota=bool(need), accept_loss=context.params.accept_loss
            )
        except LossNotAccepted as error:
            raise Problem(LOSS_CODE, loss_refusal(error.loss, change), **loss_fields(error.loss)) from None
        except NeedsMoreMembers:
            detail = (
                f"{need}, but {', '.join(down)} cannot be reached. Nothing was changed. "
                "Until enough members are back, you can only raise or remove a quota."
            )
            raise Problem("quorum-unavailable", f"Member unavailable: {detail}") from None
        except TooManyPolicies:
            raise invalid_parameter("prefix", f"the cluster already has {POLICIES_MAX} policies; remove one") from None
    only_relaxes_quota = before.only_relaxes_quota(prefix, change, context.service.wall_ms())
    try:
        missing = await policies.announce(max(deadline_s - now_s(), timeout_s / 2))
        if missing and _needs_every_member(before, after, prefix):
            raise NotInForce(missing)
    except NotInForce as error:
        missing = error.missing
        if not only_relaxes_quota:
            detail = f"the change is stored, but may not be in force yet on {', '.join(missing)}. {REPEAT}"
            raise Problem("outcome-unknown", f"Outcome unknown: {detail}", outcome="unknown") from None
    if not only_relaxes_quota and after.by_prefix.get(prefix, NO_POLICY).keep_versions:
        await cluster.history.cleaner.resume(prefix, timeout_s / 4)
    earlier = "The earlier quota may apply" if only_relaxes_quota else "Weak writes may follow the earlier policy"
    warning = f"{earlier} on {', '.join(missing)} until a majority is reachable from there."
    return before, after, [warning] if missing else []


def _require_lasting_overlap(context: RequestContext, table: PolicyTable, prefix: bytes, change: PolicyChange) -> None:
    """Refuse an R + W > N that the running membership change would end. Its plan checked only the earlier policies."""
    topology = context.service.view.topology
    if topology.change is None or topology.change.phase is ChangePhase.RETURNING:
        return
    counts = topology.n, len(topology.change.placement[0])
    known = broken_overlaps(table, *counts)
    if broken := [each for each in broken_overlaps(table.with_policy(prefix, change, 0), *counts) if each not in known]:
        raise Problem(
            "change-refused",
            f"A membership change is raising N. {describe_overlaps(broken, *counts)}. Nothing was changed. Repeat the "
            f"change when the membership change has ended, or use other quorums: {OVERLAP_ADVICE}.",
        )


def _needs_every_member(before: PolicyTable, after: PolicyTable, prefix: bytes) -> bool:
    """Return True if a change tightens `writes_need`, or may repeat one that did. No lease stops a weak write."""
    is_repetition = before.by_prefix == after.by_prefix and prefix in after.changed_ms
    return tightens_writes_need(PolicyTable() if is_repetition else before, after, prefix)


async def list_entries(context: RequestContext) -> Response:
    params = context.params
    with _history(context, "read") as history:
        page = await history.entries(context.name, params.before, params.version, params.limit, params.timeout_s)
        if page is None:
            raise _no_history()
        entries, below = page
        following: dict[str, Any] = {"next": version_text(below)} if below else {}
        if params.version and entries:
            restoration = await history.restoration_of(context.name, entries[0], params.timeout_s)
            following["rollback"] = to_builtins(restoration)
            following |= {"owned": True} if restoration.refusal == OWNED else {}
    return json_response({"key": context.name.decode(), "entries": list(map(_describe_entry, entries)), **following})


async def erase(context: RequestContext) -> Response:
    await context.read_body(0)
    with _history(context, "changed") as history:
        erased = await history.erase(context.name, context.params.timeout_s)
    return json_response({"erased": erased})


async def erase_prefix(context: RequestContext) -> Response:
    params = context.params
    await context.read_body(0)
    with _history(context, "changed") as history:
        erased, after = await history.erase_prefix(params.prefix.encode(), params.after.encode(), params.timeout_s)
    return json_response({"erased": erased} | _next(after))


async def list_changes(context: RequestContext) -> Response:
    params = context.params
    with _history(context, "read") as history:
        page = await history.changes(params.prefix.encode(), params.at_ms, params.after.encode(), params.timeout_s)
    if page is None:
        raise _no_history()
    entries, gaps, after = page
    changes = [
        {"key": key.decode(), **_describe_change(entry), "deleted": entry.size is None, "size": entry.size}
        for key, entry in entries
    ]
    return json_response({"changes": changes, "gaps": [*map(_describe_gap, gaps)]} | _next(after))


async def plan_rollback(context: RequestContext) -> Response:
    params = context.params
    with _history(context, "read") as history:
        page = await history.plan_rollback(
            params.prefix.encode(), params.at_ms, params.after.encode(), params.timeout_s
        )
    if page is None:
        raise _no_history()
    steps, after = page
    changes = [_describe_step(step, history.now_ms()) for step in steps]
    is_covered = history.is_covered(params.prefix.encode(), params.at_ms)
    return json_response({"changes": changes, "is_covered": is_covered} | _next(after))


def _next(after: bytes | None) -> dict[str, Any]:
    return {"next": after.decode()} if after else {}


@contextmanager
def _history(context: RequestContext, verb: str) -> Iterator[HistoryService]:
    """Yield the history service, and convert its errors. Its calls are slow without the node being overloaded."""
    context.exclude_from_latency()
    with _errors(verb):
        yield context.service.cluster.history


@contextmanager
def _errors(verb: str) -> Iterator[None]:
    with register_errors(verb):
        try:
            yield
        except MayBeChanged:
            detail = f"Outcome unknown: too few replicas replied. {REPEAT}"
            raise Problem("outcome-unknown", detail, outcome="unknown") from None


def _no_history() -> Problem:
    detail = "Not found: no history is kept here. Turn it on with `kvstore policy set PREFIX --keep-versions 20`."
    return Problem("not-found", detail, outcome="none")


def _describe_setting(setting: PolicySetting) -> dict[str, Any]:
    names = ("name", "label", "unit", "minimum", "maximum", "choices", "description")
    fields = {name: getattr(setting, name) for name in names}
    return fields | {"usage_field": f"{setting.name.removesuffix('_max')}_used" if setting.is_quota else None}


def _describe_policy(prefix: bytes, policy: Policy) -> dict[str, Any]:
    omitted = [] if policy.has_quota else [setting.name for setting in QUOTA_SETTINGS]
    omitted += [] if policy.has_consistency_settings else [setting.name for setting in CONSISTENCY_SETTINGS]
    settings = {name: value for name, value in settings_json(policy).items() if name not in omitted}
    return {"prefix": prefix.decode(), **settings}


async def _describe_with_usage(context: RequestContext, policies: dict[bytes, Policy]) -> list[dict[str, Any]]:
    described = {prefix: _describe_policy(prefix, policy) for prefix, policy in policies.items()}
    if limited := [prefix for prefix, policy in policies.items() if policy.has_quota]:
        context.exclude_from_latency()
        usage = await context.service.cluster.quota_usage(context.params.timeout_s / 4, limited)
        for prefix in limited:
            used = usage.get(prefix)
            described[prefix] |= {"keys_used": used and used.keys, "bytes_used": used and used.size}
    return list(described.values())


def _describe_step(step: RollbackStep, now_ms: int) -> dict[str, Any]:
    fields = {"key": step.key.decode(), "version": step.version and version_text(step.version), "action": step.action}
    entry = {} if step.entry is None else {"entry": _describe_entry(step.entry)}
    # The HTTP API has a field of its own for this reason.
    reason = {"wrong_clock": True} if step.reason == "wrong-clock" else {"reason": step.reason}
    optional = {**reason, "ttl": step.ttl_s(now_ms)}
    return fields | entry | {name: value for name, value in optional.items() if value is not None}


def _describe_gap(gap: Gap) -> dict[str, Any]:
    until = None if gap.until_ms is None else rfc3339(gap.until_ms)
    return {"reason": gap.reason, "key": gap.key.decode(), "is_prefix": gap.is_prefix, "until": until}


def _describe_change(entry: Entry) -> dict[str, Any]:
    return {"version": version_text(entry.version), "time": rfc3339(entry.time_ms), "token": entry.token}


def _describe_entry(entry: Entry) -> dict[str, Any]:
    fields = _describe_change(entry)
    if entry.value is None:
        return fields | {"deleted": True}
    expiry = {"expires_at": rfc3339(entry.expires_at_ms)} if entry.expires_at_ms else {}
    return {**fields, "deleted": False, "content_type": entry.content_type, **expiry, **value_fields(entry.value)}
