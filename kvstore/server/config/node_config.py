"""A node's configuration: one frozen object, made from flags, the environment and a TOML file, in that order.

Whoever starts a node with three mistakes is told of three: every fault is found before any is reported.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvstore.api.addresses import HostPort, MemberAddress
from kvstore.api.text_files import read_toml, redact_path
from kvstore.api.text_values import strip_quotes
from kvstore.cluster.repair.tombstone_gc.safe_watermark import shortest_purge_after_s
from kvstore.server.config.settings import SETTINGS, NodeConfig, Setting
from kvstore.server.tls.files import PORT_LABELS, NotYetValid, files_by_port
from kvstore.storage.sqlite.data_directory import DATABASE_NAME

__all__ = ["ConfigError", "HostPort", "MemberAddress", "NodeConfig", "load_config"]

_TYPO_SIMILARITY = 0.8  # a letter or two away from a setting's name; measured on KVSTORE_ENDPOINTS and its like
_PREFIX = re.compile(r"\W*(export\s+)?KVSTORE_", re.IGNORECASE)
"""What the names of variables begin with, also where a file was read with a mark, a quote or an `export`."""
_NON_NODE_VARIABLES = re.compile(
    r"KVSTORE_(ENDPOINTS|CA|CERT|KEY|TOKEN(_FILE)?|LOCK_TOKEN|CONFIG|TEST_.*|(.+_)?(SERVICE_(HOST|PORT).*|PORT(_\d+_.*)?))"
)
"""Variables of the client, of `serve` itself, of tests, and those that Kubernetes makes for a service `kvstore`."""
_REQUIRES_ONE_OF = {
    "tls_key": ("tls_cert",),
    "tls_client_ca": ("tls_cert",),
    "peer_tls_ca": ("tls_cert", "peer_tls_cert"),
    "peer_tls_cert": ("peer_tls_ca",),
    "peer_tls_key": ("peer_tls_cert",),
}
"""Settings that would protect nothing without one of these others."""
_ORIGINAL_SETTINGS = (
    "name", "data", "http", "peer", "peer_listen", "members", "replicas", "partitions", "zone", "cluster_name",
    "cluster_secret_file", "allow_insecure", "allowed_hosts", "consistency", "value_bytes_max", "cache_bytes_max",
    "connections_max", "requests_in_flight_max", "body_bytes_in_flight_max", "disk_reserve_bytes",
    "anti_entropy_interval_s", "hints_bytes_max", "purge_after_s", "scrub_period_s", "clock_offset_max_s",
    "drain_timeout_s", "log_format", "log_level",
)  # fmt: skip
"""Every release has refused misspellings of these. Do not add to them: a new setting must not stop existing nodes."""
_SECURITY_SETTINGS = frozenset({*_REQUIRES_ONE_OF, "tls_cert", "root_token_file", "health_access", "audit_log"})
_BY_NAME = {setting.name: setting for setting in SETTINGS}


class ConfigError(Exception):
    """The node can't start like this: one line per fault. Nothing was touched."""

    def __init__(self, problems: list[str]) -> None:
        super().__init__("\n".join(problems))
        self.problems = tuple(problems)


def load_config(
    flags: Mapping[str, str | None], environ: Mapping[str, str], toml_file: Path | None = None
) -> NodeConfig:
    """Flags (by setting name; None is not given) go before KVSTORE_<NAME>, that before the file, that before defaults.

    Raises ConfigError with every fault there is; where the file can't be read, with that alone.
    """
    problems: list[str] = []
    file = _read_file(toml_file, problems) if toml_file else {}
    problems += _check_misspelled_variables(environ, flags)
    values = _parse_all(flags, environ, file, str(toml_file), problems)
    # Those between settings, each of which is right by itself; nothing is said of settings that are missing.
    problems += _check_join(values) if values.get("join") else _check_members(values)
    problems += [
        *_check_exposure(values),
        *_check_certificates(values),
        *_check_port_conflict(values),
        *_check_purge_delay(values),
    ]
    if problems:
        raise ConfigError(problems)
    values["cluster_secret"] = values.pop("cluster_secret_file")
    listed = next(member.zone for member in values["members"] if member.name == values["name"])
    values["zone"] = values["zone"] or listed
    return NodeConfig(**values)


def _parse_all(
    flags: Mapping[str, str | None], environ: Mapping[str, str], file: Mapping[str, str], path: str, problems: list[str]
) -> dict[str, Any]:
    values: dict[str, Any] = {}
    joins = strip_quotes(flags.get("join") or environ.get("KVSTORE_JOIN") or file.get("join") or "")
    for setting in SETTINGS:
        sources = (
            (setting.flag, flags.get(setting.name)),
            (setting.variable, _read_variable(setting, environ)),
            (f"{setting.name} in {path}", file.get(setting.name)),
            ("the default", setting.default),
        )
        source, text = next(((source, text) for source, text in sources if text is not None), ("", None))
        if text is None and joins and setting.name == "members":
            continue
        if text is None:
            problems.append(
                f"{setting.flag} is missing: {setting.help}; {setting.variable} or a TOML file will do, too"
            )
            continue
        try:
            if setting.name == "data" and source != setting.flag:
                _refuse_unexpanded_variable(text)
            values[setting.name] = setting.read(text)
        except ValueError as requirement:
            shown = redact_path(text) if setting.is_secret else repr(text)
            problems.append(f"{source} is {shown}, which can't be used: it must be {requirement}")
    return values


def _refuse_unexpanded_variable(path: str) -> None:
    """Env files and TOML files do not expand `$HOME/kv`. Raise ValueError rather than create a directory `$HOME`."""
    if strip_quotes(path).startswith("$") and not os.path.exists(path):
        raise ValueError("a path that does not begin with '$', because variables are not expanded here")


def _read_variable(setting: Setting, environ: Mapping[str, str]) -> str | None:
    """What the environment says. Compose and env files write an empty variable for what nobody has set."""
    text = environ.get(setting.variable)
    return text if text is None or strip_quotes(text) or setting.default == "" else None


def _read_file(file: Path, problems: list[str]) -> dict[str, str]:
    try:
        table = read_toml(file if os.path.exists(file) else Path(os.path.expanduser(strip_quotes(str(file)))))
    except OSError as error:
        raise ConfigError([f"{file} can't be read ({error.strerror}): give the path of a TOML file"]) from None
    except ValueError as error:
        raise ConfigError([f"{file} can't be used: {error}"]) from None
    texts = {}
    for name, value in table.items():
        if name not in _BY_NAME:
            problems.append(
                f"[{name}] in {file} is a section, and settings stand in none: take its line away"
                if isinstance(value, dict)
                else f"{name} in {file} is no setting: {_suggestion(name)}"
            )
        elif (text := _toml_text(value)) is None:
            problems.append(f"{name} in {file} is a table or a date: write a text, a number or a list of texts")
        else:
            texts[name] = text
    return texts


def _toml_text(value: object) -> str | None:
    match value:
        case bool():
            return str(value).lower()
        case str() | int() | float():
            return str(value)
        case list() if all(isinstance(item, str) for item in value):
            return ",".join(value)
        case _:
            return None


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Those that are called like a node's settings, and are none, nor anybody else's that we know."""
    known = {setting.variable for setting in SETTINGS}
    return sorted(
        name
        for name in environ
        if _PREFIX.match(name) and name not in known and not _NON_NODE_VARIABLES.fullmatch(name)
    )


def describe_unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the names of the unknown variables, each with the variable that was probably meant, if there is one."""
    return [
        f"{name!r} (did you mean {intended.variable}?)" if (intended := _probably_meant(name)) else name
        for name in unknown_variables(environ)
    ]


def _probably_meant(variable: str) -> Setting | None:
    matches = difflib.get_close_matches(_normalize_name(variable), _BY_NAME, 1, _TYPO_SIMILARITY)
    return _BY_NAME[matches[0]] if matches else None


def _check_misspelled_variables(environ: Mapping[str, str], flags: Mapping[str, str | None]) -> list[str]:
    return [
        f"{name!r} in the environment is no setting: did you mean {intended.variable}?"
        for name in unknown_variables(environ)
        if (intended := _probably_meant(name)) and _prevents_start(name, intended, flags)
    ]


def _prevents_start(variable: str, intended: Setting, flags: Mapping[str, str | None]) -> bool:
    """Return whether a misspelt variable is an error. Otherwise it is only a warning.

    An environment that an earlier release accepted must keep working, unless ignoring the variable would leave the
    node unprotected. A name in lower case may be a script's own variable, as in `--tls-key "$kvstore_tls_key"`.
    """
    if intended.name in _SECURITY_SETTINGS:
        return variable.startswith("KVSTORE_") or flags.get(intended.name) is None
    if not variable.startswith("KVSTORE_"):
        return False
    name = variable.removeprefix("KVSTORE_").lower()
    return bool(difflib.get_close_matches(name, _ORIGINAL_SETTINGS, 1, _TYPO_SIMILARITY))


def _suggestion(name: str) -> str:
    matches = difflib.get_close_matches(_normalize_name(name), _BY_NAME, 1, 0.6)
    return f"did you mean {matches[0]}?" if matches else "known are " + ", ".join(_BY_NAME)


def _normalize_name(name: str) -> str:
    """The name of a setting that may be spelled like a variable, or like a flag."""
    return strip_quotes(_PREFIX.sub("", name)).lower().replace("-", "_")


def _check_members(values: dict[str, Any]) -> list[str]:
    name, peer, members, zone = (values.get(key) for key in ("name", "peer", "members", "zone"))
    if name is None or members is None:
        return []
    own = next((member for member in members if member.name == name), None)
    if own is None:
        names = ", ".join(member.name for member in members)
        return [
            f"--name is {name!r}, which is not among the members ({names}): --members lists this node, too; "
            "one that comes later is started with --join"
        ]
    problems = []
    if peer is not None and own.peer != peer and not (peer.is_wildcard and peer.port == own.port):
        if "data" in values and os.path.exists(values["data"] / DATABASE_NAME) and not peer.is_wildcard:
            # It may have moved since the list was written; its folder decides.
            moved = MemberAddress(name, peer.host, peer.port, own.zone)
            values["members"] = tuple(moved if member is own else member for member in members)
        else:
            problems.append(f"--peer is {peer}, but --members gives {name} as {own.peer}: both must be the same")
    if zone and own.zone not in {"", zone}:
        problems.append(f"--zone is {zone!r}, but --members gives {name} {own.zone!r}: write the same in both")
    return problems


def _check_join(values: dict[str, Any]) -> list[str]:
    """Makes the node the only member that it is told of: of a list that all nodes share, only its own entry counts."""
    name = values.get("name")
    peer = values.get("peer")
    if name is None or peer is None:
        return []
    own = next((member for member in values.get("members", ()) if member.name == name), None)
    if own is None or not peer.is_wildcard:
        own = MemberAddress(name, peer.host, peer.port, own.zone if own is not None else "")
    values["members"] = (own,)
    problems = []
    if own.peer.is_wildcard:
        problems.append(
            f"--peer is {peer}, which nobody can call: give that as --peer-listen, and here what others reach"
        )
    if values.get("new_cluster"):
        problems.append("--join leads into a cluster that runs, and --new-cluster out of one: leave one of them out")
    return problems


def _check_exposure(values: Mapping[str, Any]) -> list[str]:
    problems = []
    flag = "--peer-listen" if values.get("peer_listen") else "--peer"
    peer = values.get("peer_listen") or values.get("peer")
    http = values.get("http")
    has_peer_tls = values.get("peer_tls_ca") and not values.get("allow_plaintext")
    if peer and not peer.is_loopback and values.get("cluster_secret_file") == b"" and not has_peer_tls:
        problems.append(
            f"{flag} is {peer}, which others can reach, and there is no secret: "
            "give every node the same --cluster-secret-file, or --peer-tls-ca without --allow-plaintext, "
            "or listen on 127.0.0.1"
        )
    if (
        http
        and not http.is_loopback
        and values.get("allow_insecure") is False
        and (weaknesses := _http_weaknesses(values))
    ):
        problems.append(
            f"--http is {http}, which others can reach, and HTTP {weaknesses}: "
            "mend that, listen on 127.0.0.1, or say --allow-insecure if the network keeps strangers out"
        )
    return problems


def _http_weaknesses(values: Mapping[str, Any]) -> str:
    """What keeps HTTP from being fit for a shared network. A setting that can't be read has been told of."""
    given = {name for name in _BY_NAME if values.get(name, True)}
    weaknesses = {
        "has no authentication (--root-token-file, --tls-client-ca)": not given & {"root_token_file", "tls_client_ca"},
        "has no TLS (--tls-cert; see `kvstore certs`)": "tls_cert" not in given,
        "is served in the clear, too (--allow-plaintext)": values.get("allow_plaintext"),
    }
    return " and ".join(description for description, applies in weaknesses.items() if applies)


def _check_certificates(values: Mapping[str, Any]) -> list[str]:
    problems = [
        f"{_BY_NAME[name].flag} has no effect without {' or '.join(_BY_NAME[required].flag for required in needs)}: give both"
        for name, needs in _REQUIRES_ONE_OF.items()
        if values.get(name) and not any(values.get(required, True) for required in needs)
    ]
    found: dict[str, str] = {}  # both ports may have the same files
    for port, files in files_by_port(values.get).items():
        from kvstore.server.tls.credentials import load  # noqa: PLC0415 - only who has TLS pays for it

        try:
            load(files)
        except NotYetValid:
            continue  # The node waits for the clock: see node/prerequisites.py.
        except ValueError as error:
            found.setdefault(str(error), f"{PORT_LABELS[port]}: {error}")
    return [*problems, *found.values()]


def _check_purge_delay(values: Mapping[str, Any]) -> list[str]:
    purge_after_s = values.get("purge_after_s")
    offset_s = values.get("clock_offset_max_s")
    if purge_after_s is None or offset_s is None or purge_after_s >= (shortest_s := shortest_purge_after_s(offset_s)):
        return []
    return [
        f"--purge-after-s is {purge_after_s:g}, and a write as old as that may still be under way while clocks are off "
        f"by {offset_s:g} s: it must be {shortest_s:g} at least"
    ]


def _check_port_conflict(values: Mapping[str, Any]) -> list[str]:
    peer = values.get("peer_listen") or values.get("peer")
    http = values.get("http")
    if not peer or not http or peer.port != http.port:
        return []
    if peer.host != http.host and not (peer.is_wildcard or http.is_wildcard):
        return []
    return [f"--http is {http} and --peer is {peer}: applications and peers need a port each"]
