"""Every released node setting is still read from its environment variable and from the configuration file."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.contracts.released.pins import assert_pinned_facts_hold
from tests.contracts.released.sample import run_ok
from tests.support.cli_runner import Cli, CommandResult
from tests.support.scripted_node import reserve_unreachable_url

INVALID_FLAG = ("--log-level", "none-such")
"""A flag that keeps the node from starting. The node then reports every invalid setting."""
OPTIONAL_SETTINGS = {
    "replicas": 3, "partitions": 64, "zone": "east", "cluster_name": "shop", "cluster_secret_file": "secret",
    "allow_insecure": True, "allowed_hosts": ["kv.example"], "consistency": "weak", "value_bytes_max": "16MiB",
    "cache_bytes_max": "1GiB", "connections_max": 100, "requests_in_flight_max": 100,
    "body_bytes_in_flight_max": 1 << 28, "disk_reserve_bytes": "64KiB", "anti_entropy_interval_s": 0.5,
    "hints_bytes_max": "8MiB", "purge_after_s": 600, "scrub_period_s": 60, "clock_offset_max_s": 5,
    "drain_timeout_s": 0, "log_format": "json", "log_level": "warning", "new_cluster": False, "allow_plaintext": False,
    "root_token_file": "token", "health_access": "closed", "metrics_access": "open", "audit_log": "audit.log",
    "move_bytes_per_s": "64MB", "slow_request_s": "off", "disable_http_fast_path": True,
    "tls_cert": "certs/n1.pem", "tls_key": "certs/n1-key.pem", "tls_client_ca": "certs/ca.pem",
    "peer_tls_cert": "certs/n1.pem", "peer_tls_key": "certs/n1-key.pem", "peer_tls_ca": "certs/ca.pem",
    "second_secret_file": "second-secret", "cors_origins": ["https://app.example.org"],
}  # fmt: skip


@pytest.fixture
def address() -> Iterator[str]:
    with reserve_unreachable_url() as url:
        yield url.removeprefix("http://")


def test_settings_are_read_from_variables_and_from_a_file(address):
    Path("secret").write_text("a made-up secret for tests only")
    Path("second-secret").write_text("another made-up secret for tests only")
    Path("token").write_text("a-made-up-token-for-tests-only-0000")
    run_ok("certs", "n1=127.0.0.1")
    required = {"name": "n1", "data": "folder", "http": "127.0.0.1:0", "peer": address, "members": [f"n1={address}"]}
    valid = required | OPTIONAL_SETTINGS | dict.fromkeys(("peer_listen", "join", "http_advertise"), address)
    valid["otlp_endpoint"] = f"http://{address}"

    required_flags = [f"--{name}={as_text(value)}" for name, value in required.items()]
    always_mentioned = words_of_error(Cli([])("serve", *INVALID_FLAG, *required_flags))
    facts = {}
    for serve, source, spell in ((serve_with_variables, "variable", variable_name), (serve_with_file, "key", str)):
        rejected_valid = words_of_error(serve(valid, *INVALID_FLAG)) - always_mentioned
        rejected_invalid = words_of_error(serve(dict.fromkeys(valid, "$no value")))
        for name in map(spell, valid):
            facts[f"the {source} {name} of `serve`"] = [
                f"{'rejects' if name in rejected_valid else 'accepts'} a valid value",
                *(["rejects an invalid value"] if name in rejected_invalid else []),
            ]
    assert_pinned_facts_hold("settings", facts)


def serve_with_variables(settings: dict[str, Any], *flags: str) -> CommandResult:
    return Cli([])("serve", *flags, **{variable_name(name): as_text(value) for name, value in settings.items()})


def serve_with_file(settings: dict[str, Any], *flags: str) -> CommandResult:
    Path("node.toml").write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
    return Cli([])("serve", "--config", "node.toml", *flags)


def words_of_error(result: CommandResult) -> set[str]:
    assert result.code == 2, result.err
    return set(re.findall(r"[\w-]+", result.err))


def variable_name(setting: str) -> str:
    return f"KVSTORE_{setting.upper()}"


def as_text(value: Any) -> str:
    if isinstance(value, list):
        return ",".join(value)
    return value if isinstance(value, str) else json.dumps(value)
