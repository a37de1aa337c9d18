"""The table of policy settings, which drives validation, inheritance, HTTP bodies, flags and the console's form.

A new setting needs a row here, and a field in the structs and client methods that are written out.
tests/contracts/test_policy_settings.py names any that lacks it.
"""

from typing import Literal

from msgspec import Struct

from kvstore.cluster.model.consistency import LOCAL, Level

KEEP_VERSIONS_MAX = 1_000
KEEP_FOR_S_MAX = 315_360_000
"""Ten years. A longer time is probably a mistake."""
QUOTA_MAX = 1 << 52
"""The highest limit on keys or bytes. Every JSON parser reads it exactly."""
REPLICA_COUNT_MAX = 255
"""The highest `r` or `w` of a policy. In a cluster with fewer replicas, it means all of them."""
SettingValue = int | str
"""A number, or one of a setting's `choices`. 0 means that the setting is not set."""


class PolicySetting(Struct, frozen=True, kw_only=True):
    name: str
    """The name in Python and in JSON."""
    label: str
    """The name in the console's forms and tables."""
    unit: Literal["count", "bytes", "ms", "choice", "replicas"]
    """The unit of the stored number and its range. A duration is in seconds in Python, and text like `30d` in JSON.

    A "choice" is one of `choices`, and "replicas" is either one of them or a number.
    """
    minimum: int = 1
    maximum: int = 0
    choices: tuple[str, ...] = ()
    """The words that the setting accepts. They are the same in Python, in JSON and in the stored form."""
    inherited_with: str | None
    """A key gets this setting from the longest prefix that sets the named field of Policy.

    None marks a quota, for which the limits of all the key's prefixes apply.
    """
    description: str

    @property
    def field(self) -> str:
        """The name in the stored Policy and in PolicyUpdate."""
        return f"{self.name}_ms" if self.unit == "ms" else self.name

    @property
    def flag(self) -> str:
        """The name on the command line, without the leading dashes."""
        return self.name.replace("_", "-")

    @property
    def is_quota(self) -> bool:
        return self.inherited_with is None

    @property
    def scale(self) -> int:
        """The number of stored units in one unit of the Python API."""
        return 1000 if self.unit == "ms" else 1


CONSISTENCY_SETTINGS = (
    PolicySetting(
        name="consistency",
        label="Default consistency",
        unit="choice",
        choices=tuple(level.value for level in Level),
        inherited_with="consistency",
        description="The consistency level of requests that name none: strong, weak or eventual.",
    ),
    *(
        PolicySetting(
            name=name,
            label=f"Default {kind} quorum",
            unit="replicas",
            maximum=REPLICA_COUNT_MAX,
            choices=("one", LOCAL, "quorum", "all"),
            inherited_with=name,
            description=f"The number of replicas for {kind}s that name no {name}: a number, one, local, quorum or all.",
        )
        for name, kind in (("r", "read"), ("w", "write"))
    ),
    PolicySetting(
        name="writes_need",
        label="Writes need",
        unit="choice",
        choices=("strong", "quorum", "all"),
        inherited_with="writes_need",
        description="The minimum for every write: strong (the strong level), quorum (a w of at least a majority) or "
        "all (a w of all replicas). A write that asks for less is refused.",
    ),
)
SETTINGS = (
    PolicySetting(
        name="keep_versions",
        label="Versions to keep",
        unit="count",
        maximum=KEEP_VERSIONS_MAX,
        inherited_with="keep_versions",
        description="The number of history entries to keep for each key, including the current value. "
        f"The maximum is {KEEP_VERSIONS_MAX:,}, which also applies if the history has only a time limit.",
    ),
    PolicySetting(
        name="keep_for",
        label="Time to keep versions",
        unit="ms",
        maximum=1000 * KEEP_FOR_S_MAX,
        inherited_with="keep_versions",
        description="How long to keep an entry after a newer one has replaced it, such as 30d, up to ten years.",
    ),
    PolicySetting(
        name="value_bytes_max",
        label="Maximum value size",
        unit="bytes",
        maximum=16 << 20,  # No node accepts a larger value.
        inherited_with="value_bytes_max",
        description="The largest value that may be written. The node's own limit applies too.",
    ),
    PolicySetting(
        name="keys_max",
        label="Maximum keys",
        unit="count",
        maximum=QUOTA_MAX,
        inherited_with=None,
        description="The most keys that the prefix may hold.",
    ),
    PolicySetting(
        name="bytes_max",
        label="Maximum total size",
        unit="bytes",
        maximum=QUOTA_MAX,
        inherited_with=None,
        description="The most bytes of keys, values and history that the prefix may hold.",
    ),
    *CONSISTENCY_SETTINGS,
)
QUOTA_SETTINGS = tuple(setting for setting in SETTINGS if setting.is_quota)
