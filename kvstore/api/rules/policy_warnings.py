"""Describes the losses for which a policy change is refused, and the settings that nested policies hide."""

from collections.abc import Iterator, Mapping
from typing import Any

from kvstore.api.bodies.policy_json import settings_json
from kvstore.cluster.model.policies import NO_POLICY, Policy, PolicyChange, PolicyTable, PolicyUpdate
from kvstore.cluster.model.policy_loss import ANY_LOSS, PolicyLoss, given_settings, unaccepted_loss
from kvstore.cluster.model.policy_overlap import NAMED_MAX
from kvstore.cluster.model.policy_settings import SETTINGS
from kvstore.errors import ConditionFailed

LOSS_CODE = "history-loss"
_FIELDS = {setting.name: setting.field for setting in SETTINGS if not setting.is_quota}
_INHERITED_WITH = {setting.name: setting.inherited_with for setting in SETTINGS if setting.inherited_with}


def policy_warnings(before: PolicyTable, after: PolicyTable, prefix: bytes, change: Policy | PolicyUpdate) -> list[str]:
    given = given_settings(change)
    return [
        *_hidden_in_shorter_prefixes(before, after, prefix),
        *(_more_versions(before, after, prefix, given) if isinstance(change, Policy) else ()),
        *_hidden_by_longer_prefixes(after, prefix, given),
    ]


def refuse_unnamed_loss(table: PolicyTable, prefix: bytes, change: PolicyChange, *, accept_loss: bool) -> None:
    """Raise the error that a node would return for this change, in a store that has no nodes."""
    if loss := unaccepted_loss(table, prefix, change, ANY_LOSS if accept_loss else None):
        raise ConditionFailed(loss_refusal(loss, change), code=LOSS_CODE, **loss_fields(loss))


def loss_refusal(loss: PolicyLoss, change: PolicyChange) -> str:
    is_replaced = isinstance(change, Policy) and not loss.is_named
    alternative = "To keep the other settings, use `kvstore policy update` or update_policy(). " if is_replaced else ""
    return (
        f"Confirmation required. {loss_warning(loss)} Nothing was changed. {alternative}To go ahead, repeat the change "
        f"with --accept-loss, with accept_loss=True in Python, or with accept_loss={loss.id} over HTTP."
    )


def describe_losses(losses: Mapping[bytes, PolicyLoss]) -> str:
    named = [f"For {prefix.decode()!r}: {loss_warning(loss)}" for prefix, loss in losses.items()][:NAMED_MAX]
    others = len(losses) - len(named)
    return " ".join(named) + (f" Other prefixes with a loss: {others}." if others else "")


def loss_fields(loss: PolicyLoss) -> dict[str, Any]:
    return {"loss_id": loss.id, "warning": loss_warning(loss)} | ({} if loss.loses_history else {"keeps_history": True})


def loss_warning(loss: PolicyLoss) -> str:
    sentences = [_history_warning(loss)] if loss.loses_history else []
    if ended := [f"{name}={_text(loss.old, name)}" for name in loss.settings]:
        sentences.append(f"This ends the {'setting' if len(ended) == 1 else 'settings'} {', '.join(ended)}.")
    if "consistency" in loss.settings and loss.new.consistency:
        sentences.append(f"The keys get the default level {loss.new.consistency} from a shorter prefix.")
    return " ".join(sentences)


def _history_warning(loss: PolicyLoss) -> str:
    if not loss.new.keep_versions:
        return (
            "This turns history off, so values that are written from now on cannot be restored. "
            "The recorded history stays until you erase it."
        )
    earlier = (
        f"It now keeps {_retention(loss.old)}"
        if loss.old.keep_versions
        else "The limits also apply to the history that earlier policies have recorded"
    )
    return (
        f"This permanently discards the history beyond the new limits. Each key will keep {_retention(loss.new)}. "
        f"{earlier}."
    )


def _retention(policy: Policy) -> str:
    age = f"for up to {_text(policy, 'keep_for')}" if policy.keep_for_ms else "without a time limit"
    return f"{policy.keep_versions:,} {'version' if policy.keep_versions == 1 else 'versions'} {age}"


def _hidden_in_shorter_prefixes(before: PolicyTable, after: PolicyTable, prefix: bytes) -> Iterator[str]:
    old, new = before.policy_of(prefix), after.policy_of(prefix)
    for name, field in _FIELDS.items():
        if getattr(old, field) not in (0, getattr(new, field)) and (source := _source(before, prefix, name)) != prefix:
            yield (
                f"The setting {name} is now {_text(new, name)} for {prefix.decode()!r}. It was {_text(old, name)} in "
                f"the policy of {source.decode()!r}, which the new policy hides."
            )


def _more_versions(before: PolicyTable, after: PolicyTable, prefix: bytes, given: set[str]) -> Iterator[str]:
    old, new = before.by_prefix.get(prefix, NO_POLICY).keep_versions, after.policy_of(prefix).keep_versions
    if 0 < old < new and "keep_versions" not in given:
        yield f"The setting keep_versions is now {new:,} for {prefix.decode()!r}. It was {old:,}."


def _hidden_by_longer_prefixes(table: PolicyTable, prefix: bytes, given: set[str]) -> Iterator[str]:
    own = table.by_prefix.get(prefix, NO_POLICY)
    for longer in (other for other in table.by_prefix if other != prefix and other.startswith(prefix)):
        for name, field in _FIELDS.items():
            is_different = getattr(own, field) not in (0, getattr(table.by_prefix[longer], field))
            if name in given and is_different and _source(table, longer, name) == longer:
                yield (
                    f"The setting {name} does not apply to {longer.decode()!r}, because the policy of that prefix "
                    f"hides it. There it is {_text(table.by_prefix[longer], name)}."
                )


def _source(table: PolicyTable, key: bytes, name: str) -> bytes:
    """Return the prefix whose policy decides a setting for a key. Both history settings come from one policy."""
    field = _INHERITED_WITH[name]
    deciding = (other for other, policy in table.by_prefix.items() if key.startswith(other) and getattr(policy, field))
    return max(deciding, default=b"")


def _text(policy: Policy, name: str) -> str:
    value = settings_json(policy)[name] or "off"
    return value if isinstance(value, str) else f"{value:,}"
