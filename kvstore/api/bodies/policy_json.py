"""Converts the settings of a policy to their JSON form."""

from collections.abc import Callable

from kvstore.api.parsers.durations import shortest_duration_text
from kvstore.cluster.model.policies import Policy, PolicyUpdate
from kvstore.cluster.model.policy_settings import SETTINGS


def settings_json(
    policy: Policy | PolicyUpdate, format_duration: Callable[[float], str] = shortest_duration_text
) -> dict[str, int | str | None]:
    """Return the settings by name, with None for one that is off. Those that an update keeps are left out."""
    return {
        setting.name: format_duration(value / setting.scale) if value and setting.unit == "ms" else value or None
        for setting in SETTINGS
        if (value := getattr(policy, setting.field)) is not None
    }
