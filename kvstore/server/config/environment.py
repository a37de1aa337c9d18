"""Finds `KVSTORE_*` environment variables that are not settings, and suggests the setting that was probably meant."""

import difflib
import re
from collections.abc import Mapping

from kvstore.api.parsers.text_values import strip_quotes
from kvstore.server.config.settings import SETTINGS, SETTINGS_BY_NAME, Setting

_TYPO_SIMILARITY = 0.8
"""The similarity (difflib ratio) at which an unknown environment variable counts as a misspelled setting. The value
allows one or two wrong letters, but does not match unrelated names such as KVSTORE_ENDPOINTS.
"""
_PREFIX = re.compile(r"\W*(export\s+)?KVSTORE_", re.IGNORECASE)
"""Matches the `KVSTORE` prefix of an environment variable's name, even if a badly parsed env file has left a byte order
mark, a quote or `export` in front of it.
"""
_NON_NODE_VARIABLES = re.compile(
    r"KVSTORE_(ENDPOINTS|FOLLOW_MEMBERS|CA|CERT|KEY|TOKEN(_FILE)?|LOCK_TOKEN|CONFIG|TEST_.*|"
    r"(FROM_|TO_)?ENCRYPTION_KEY_FILE|CONSUL_ALLOW_INSECURE|"
    r"(.+_)?(SERVICE_(HOST|PORT).*|PORT(_\d+_.*)?))"
)
"""Matches the known variables that are not node settings: those of the client, backups, the gateway, the `serve`
command and the tests, and those that Kubernetes sets for a service named `kvstore`."""
_ORIGINAL_SETTINGS = (
    "name", "data", "http", "peer", "peer_listen", "members", "replicas", "partitions", "zone", "cluster_name",
    "cluster_secret_file", "allow_insecure", "allowed_hosts", "consistency", "value_bytes_max", "cache_bytes_max",
    "connections_max", "requests_in_flight_max", "body_bytes_in_flight_max", "disk_reserve_bytes",
    "anti_entropy_interval_s", "hints_bytes_max", "purge_after_s", "scrub_period_s", "clock_offset_max_s",
    "drain_timeout_s", "log_format", "log_level",
)  # fmt: skip
"""The settings for which every release refuses to start if their environment variable is misspelled. Do not add to this
list, because a node that started before an upgrade must also start after it.
"""
_SECURITY_SETTINGS = frozenset({
    "tls_cert", "tls_key", "tls_client_ca", "peer_tls_ca", "peer_tls_cert", "peer_tls_key", "root_token_file",
    "health_access", "audit_log",
})  # fmt: skip
"""The security settings of a node. A misspelled environment variable for one of them must not be ignored."""


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the names of the `KVSTORE_*` variables that are neither node settings nor known to have another use."""
    known = {setting.variable for setting in SETTINGS}
    return sorted(
        name
        for name in environ
        if _PREFIX.match(name) and name not in known and not _NON_NODE_VARIABLES.fullmatch(name)
    )


def describe_unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the names of unknown `KVSTORE_*` environment variables, each with a suggested correction, if any."""
    return [
        f"{name!r} (did you mean {intended.variable}?)" if (intended := _probably_meant(name)) else name
        for name in unknown_variables(environ)
    ]


def check_misspelled_variables(environ: Mapping[str, str], flags: Mapping[str, str | None]) -> list[str]:
    """Return an error message for each misspelled environment variable that must prevent the node from starting."""
    return [
        f"Unknown environment variable {name!r}: did you mean {intended.variable}?"
        for name in unknown_variables(environ)
        if (intended := _probably_meant(name)) and _prevents_start(name, intended, flags)
    ]


def normalize_name(name: str) -> str:
    """Convert a name that is spelled like an environment variable or a flag to the spelling of a setting name."""
    return strip_quotes(_PREFIX.sub("", name)).lower().replace("-", "_")


def _probably_meant(variable: str) -> Setting | None:
    matches = difflib.get_close_matches(normalize_name(variable), SETTINGS_BY_NAME, 1, _TYPO_SIMILARITY)
    return SETTINGS_BY_NAME[matches[0]] if matches else None


def _prevents_start(variable: str, intended: Setting, flags: Mapping[str, str | None]) -> bool:
    """Return True if a misspelled environment variable is an error, and False if it is only a warning.

    An environment that an earlier release accepted must keep working, unless ignoring the variable would leave the
    node unprotected. A name in lower case may be a script's own variable, as in `--tls-key "$kvstore_tls_key"`.
    """
    if intended.name in _SECURITY_SETTINGS:
        return variable.startswith("KVSTORE_") or flags.get(intended.name) is None
    if not variable.startswith("KVSTORE_"):
        return False
    name = variable.removeprefix("KVSTORE_").lower()
    return bool(difflib.get_close_matches(name, _ORIGINAL_SETTINGS, 1, _TYPO_SIMILARITY))
