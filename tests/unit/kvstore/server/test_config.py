"""Tests of loading a node's configuration from flags, environment variables and a TOML file."""

from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.model.consistency import Level
from kvstore.server.config.environment import describe_unknown_variables, unknown_variables
from kvstore.server.config.node_config import HostPort, MemberAddress, load_config
from kvstore.server.config.settings import SETTINGS, Setting
from tests.unit.kvstore.server.configs import VALID_FLAGS, config_errors


def test_settings_have_the_expected_defaults() -> None:
    config = load_config(VALID_FLAGS, {})
    assert config.members[1] == MemberAddress("n2", "127.0.0.1", 7102)
    assert (config.replicas, config.partitions, config.consistency) == (3, 64, Level.STRONG)
    assert (config.value_bytes_max, config.cache_bytes_max) == (1 << 20, 128 << 20)
    assert (config.cluster_secret, config.allow_insecure, config.allowed_hosts) == (b"", False, ())


def test_flags_override_environment_which_overrides_the_file(tmp_path: Path) -> None:
    toml = tmp_path / "node.toml"
    toml.write_text('replicas = 1\nzone = "c"\nvalue_bytes_max = 77\nallowed_hosts = ["a.example", "b.example"]\n')
    environ = {"KVSTORE_REPLICAS": "2", "KVSTORE_VALUE_BYTES_MAX": "2KiB"}
    config = load_config(VALID_FLAGS | {"replicas": "3", "zone": None}, environ, toml)
    assert (config.replicas, config.value_bytes_max, config.zone) == (3, 2_048, "c")
    assert config.allowed_hosts == ("a.example", "b.example")


def test_file_alone_is_a_complete_configuration(tmp_path: Path) -> None:
    toml = tmp_path / "node.toml"
    toml.write_text(
        'name = "n1"\ndata = "d"\nhttp = "[::1]:0"\npeer = "localhost:1"\nmembers = ["n1=localhost:1@a"]\n'
        "allow_insecure = true\nclock_offset_max_s = 0.5\nconsistency = 'weak'\n"
    )
    config = load_config({}, {}, toml)
    assert (config.http, config.zone) == (HostPort("::1", 0), "a")
    assert (config.allow_insecure, config.clock_offset_max_s, config.consistency) == (True, 0.5, Level.WEAK)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("allow_insecure", "TRUE", True),
        ("allow_insecure", "off", False),
        ("allowed_hosts", '"a.example", "b.example",', ("a.example", "b.example")),
        ("cors_origins", "HTTPS://A.example:443/, http://[::1]:81", ("https://a.example", "http://[::1]:81")),
        ("cors_origins", "https://bücher.example", ("https://xn--bcher-kva.example",)),
        ("cors_origins", "https://straße.example", ("https://xn--strae-oqa.example",)),
        ("cache_bytes_max", "64 MiB", 64 << 20),
        ("cache_bytes_max", "64MB", 64_000_000),
        ("cache_bytes_max", "1.5gib", 3 << 29),
        ("cache_bytes_max", "2_000_000", 2_000_000),
        ("consistency", "Weak", Level.WEAK),
        ("data", "~/kv", Path("/home/me/kv")),
        ("data", "./my data", Path("my data")),
        ("drain_timeout_s", "500ms", 0.5),
        ("drain_timeout_s", "1 h", 3_600.0),
        ("members", "n1 = 127.0.0.1:7101 @ a,", (MemberAddress("n1", "127.0.0.1", 7101, "a"),)),
        ("replicas", "3", 3),
    ],
)
def test_common_value_spellings_are_accepted_from_every_source(
    name: str, text: str, expected: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sources are a flag, a variable with the quotes and line ends of an env file, and a UTF-16 TOML file."""
    monkeypatch.setenv("HOME", "/home/me")
    toml = tmp_path / "node.toml"
    toml.write_text(f"{name} = '{text}'\r\n", "utf-16")
    others = {other: value for other, value in VALID_FLAGS.items() if other != name}
    variable = f"KVSTORE_{name.upper()}"
    for typed in (text, f"{text} ", f"{text}\r", f"'{text}'", f"\ufeff'{text} '\r"):
        assert getattr(load_config(others | {name: typed}, {}), name) == expected
        assert getattr(load_config(others, {variable: typed}), name) == expected
    assert getattr(load_config(others, {}, toml), name) == expected


def test_existing_data_directory_with_a_trailing_space_is_used_unchanged(tmp_path: Path) -> None:
    (tmp_path / "data ").mkdir()
    assert load_config(VALID_FLAGS | {"data": f"{tmp_path}/data "}, {}).data == tmp_path / "data "


@pytest.mark.parametrize("name", ["a$b", "a{1}", "node #1", "a\\b", "a,", "~nobody-of-that-name", "'s-Hertogenbosch"])
def test_new_data_directory_may_have_any_name(name: str) -> None:
    assert load_config(VALID_FLAGS | {"data": name}, {}).data == Path(name)


def test_data_directory_from_the_environment_must_not_start_with_an_unexpanded_variable() -> None:
    (error,) = config_errors({"KVSTORE_DATA": "$HOME/kv"}, data=None)
    assert "variables are not expanded" in error


def test_empty_variable_counts_as_unset(tmp_path: Path) -> None:
    toml = tmp_path / "node.toml"
    toml.write_text('replicas = 1\nzone = "a"\n')
    config = load_config(VALID_FLAGS, {"KVSTORE_REPLICAS": "", "KVSTORE_LOG_LEVEL": " ", "KVSTORE_ZONE": ""}, toml)
    assert (config.replicas, config.log_level, config.zone) == (1, "info", "")


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [("KVSTORE_ZONE ", "ZONE"), ("KVSTORE_ROOT_TOKEN", "ROOT_TOKEN_FILE"), ("\ufeffKVSTORE_TLS_CERT", "TLS_CERT")],
)
def test_misspelt_variable_is_rejected_with_a_suggestion(name: str, suggestion: str) -> None:
    (error,) = config_errors({name: "a"})
    assert repr(name) in error
    assert f"did you mean KVSTORE_{suggestion}?" in error


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [
        *((name, "ZONE") for name in ("\ufeffKVSTORE_ZONE", "export KVSTORE_ZONE", "kvstore_zone")),
        ("KVSTORE_JOINED", "JOIN"),
        ("KVSTORE_OTEL_ENDPOINT", "OTLP_ENDPOINT"),
    ],
)
def test_variable_that_an_earlier_release_ignored_is_only_a_warning(name: str, suggestion: str) -> None:
    assert load_config(VALID_FLAGS, {name: "a"}) == load_config(VALID_FLAGS, {})
    assert describe_unknown_variables({name: "a"}) == [f"{name!r} (did you mean KVSTORE_{suggestion}?)"]


def test_all_errors_are_reported_at_once(tmp_path: Path) -> None:
    toml = tmp_path / "node.toml"
    toml.write_text('value_bytes = 5\nlog_level = "loud"\npartitions = {}\n')
    errors = config_errors(
        {"KVSTORE_REPLICA": "3", "KVSTORE_CACHE_BYTES_MAX": "much"},
        toml,
        name=None,
        peer="127.0.0.1",
        replicas="0",
        http="0.0.0.0:80",
    )
    for words in (
        ("value_bytes in", "did you mean value_bytes_max?"),
        ("log_level in", "'loud'", "debug, info, warning, error"),
        ("partitions in", "table"),
        ("'KVSTORE_REPLICA'", "KVSTORE_REPLICAS"),
        ("KVSTORE_CACHE_BYTES_MAX", "'much'", "128MiB"),
        ("--name is missing", "KVSTORE_NAME"),
        ("--peer", "'127.0.0.1'", "HOST:PORT"),
        ("--replicas", "'0'", "from 1 to"),
        ("--http", "--allow-insecure"),
    ):
        assert sum(all(word in error for word in words) for error in errors) == 1, words
    assert len(errors) == 9


def test_variables_of_other_commands_do_not_prevent_a_start() -> None:
    environ = {"KVSTORE_ENDPOINTS": "x", "KVSTORE_TEST_CLOCK": "/f", "KVSTORE_CONFIG": "f", "KVSTORE_FENCE": "7",
               "KVSTORE_LOCK": "l", "KVSTORE_OUTPUT": "json", "KVSTORE_NODES": "3", "KVSTORE_BASE_PORT": "1",
               "KVSTORE_RESTART_AFTER": "5s", "KVSTORE_PORT_7001_TCP_ADDR": "10.0.0.1", "PATH": "/bin"}  # fmt: skip
    environ |= {
        "KVSTORE_CONSUL_ALLOW_INSECURE": "true",
        "KVSTORE_ENCRYPTION_KEY_FILE": "k",
        "KVSTORE_TO_ENCRYPTION_KEY_FILE": "k",
        "KVSTORE_FOLLOW_MEMBERS": "1",
    }
    assert load_config(VALID_FLAGS, environ | {"kvstore_data": "/the/flag/has/it"}).name == "n1"
    assert unknown_variables(environ | {"KVSTORE_MAX_VALUE_BYTES": "1"}) == [
        "KVSTORE_FENCE", "KVSTORE_LOCK", "KVSTORE_MAX_VALUE_BYTES", "KVSTORE_NODES", "KVSTORE_OUTPUT",
        "KVSTORE_RESTART_AFTER",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ({"name": "n4"}, "not among the members (n1, n2, n3)"),
        ({"peer": "127.0.0.1:7102"}, "Use the same address in both"),
        ({"members": "n1=127.0.0.1:7101,n1=127.0.0.1:7102"}, "n1 appears 2 times"),
        ({"members": "n1=127.0.0.1:7101,n2=127.0.0.1:7101"}, "127.0.0.1:7101 appears 2 times"),
        ({"members": "n1=127.0.0.1:7101@a", "zone": "b"}, "--zone is 'b'"),
        ({"http": "127.0.0.1:7101", "consistency": "x"}, "Port conflict"),
        ({"http": "0.0.0.0:7101", "allow_insecure": "true"}, "Port conflict"),
        ({"members": "n1"}, "NAME=HOST:PORT"),
        ({"members": ""}, "NAME=HOST:PORT"),
        ({"members": "N1=127.0.0.1:7101"}, "1 to 63 characters from a-z"),
        ({"members": "n1=::1:7101"}, "brackets"),
        ({"allowed_hosts": "a.example:443"}, "without https:// and ports"),
        ({"http": "127.0.0.1:65536"}, "from 0 to 65535"),
        ({"peer": "127.0.0.1:0"}, "from 1 to 65535"),
        ({"http": "127.0.0.1:+1"}, "from 0 to 65535"),
        ({"http": "127.0.0.1:\u0661"}, "from 0 to 65535"),
        ({"http": "http://127.0.0.1:80"}, "host name or IP address"),
        ({"replicas": "3.0"}, "whole number"),
        ({"value_bytes_max": "17MiB"}, "a size from 1 to 16777216 bytes"),
        ({"value_bytes_max": "1,000"}, "a size from"),
        ({"value_bytes_max": "8M"}, "8MiB"),  # ambiguous: MB or MiB
        ({"value_bytes_max": "0.3KiB"}, "a size from"),
        ({"drain_timeout_s": "1,5"}, "such as 2 or 0.5"),
        ({"clock_offset_max_s": "nan"}, "a number of seconds from 0.001 to 3600, such as 2 or 0.5"),
        ({"drain_timeout_s": "inf"}, "seconds from"),
        ({"allow_insecure": "maybe"}, "true or false"),
        ({"consistency": "linearizable"}, "one of strong, weak, eventual"),
        ({"cluster_secret_file": "/nowhere/secret"}, "can be read (No such file or directory)"),
        ({"data": ""}, "path"),
        ({"audit_log": '"./data'}, "a path without '\"', or a path that already exists"),
        ({"audit_log": "$HOME/kv"}, "a path without '$'"),
        ({"audit_log": "./data  # on the big disk"}, "a path without '#'"),
        ({"audit_log": "~nobody-of-that-name/kv"}, "a path without '~'"),
        ({"allowed_hosts": "a,,b"}, "host name"),
        ({"cors_origins": "https://a.example,*"}, "without access tokens"),
        *(
            ({"cors_origins": text}, "origins such as")
            for text in ("a.example", "null", "https://*.example", "https://a.example/app", "https://me@a.example")
        ),
    ],
)
def test_invalid_setting_is_rejected_with_a_reason(flags: dict[str, str | None], words: str) -> None:
    errors = config_errors(**flags)
    assert any(words in error for error in errors), errors


@pytest.mark.parametrize("setting", [setting for setting in SETTINGS if setting.metavar in ("BYTES", "SECONDS")])
def test_examples_in_error_messages_are_valid_values(setting: Setting) -> None:
    with pytest.raises(ValueError, match="such as ") as caught:
        setting.read("-")
    examples = str(caught.value).partition("such as ")[2].replace(" or ", ", ").split(", ")
    assert len(examples) > 1
    for example in examples:
        setting.read(example)


@pytest.mark.parametrize("peer", ["10.0.0.1:7101", "db.example:7101", "[2001:db8::1]:7101"])
def test_non_loopback_peer_address_needs_a_cluster_secret(tmp_path: Path, peer: str) -> None:
    flags = {"peer": peer, "members": f"n1={peer}", "allow_insecure": "true"}
    assert any("--cluster-secret-file" in error for error in config_errors(**flags))
    secret = tmp_path / "secret"
    secret.write_bytes(b"0123456789abcdef\n")
    config = load_config(VALID_FLAGS | flags | {"cluster_secret_file": str(secret)}, {})
    assert config.cluster_secret == b"0123456789abcdef"
    assert "0123456789abcdef" not in repr(config)


def test_purge_delay_must_exceed_the_longest_request_plus_clock_offsets() -> None:
    (error,) = config_errors(purge_after_s="139")
    assert "--purge-after-s" in error
    assert "140" in error
    (error,) = config_errors(clock_offset_max_s="30")  # the default purge delay is too short for this offset
    assert "190" in error


@pytest.mark.parametrize(
    ("content", "second"), [(b"", b""), (b"\r\n", b""), (b"a secret with\ntwo lines\n", b"a secret with\ntwo lines")]
)
def test_second_secret_is_the_whole_file_and_may_be_empty(tmp_path: Path, content: bytes, second: bytes) -> None:
    (file := tmp_path / "second").write_bytes(content)
    config = load_config(VALID_FLAGS, {"KVSTORE_SECOND_SECRET_FILE": str(file)})
    assert config.cluster_secrets == (b"", second)
    assert "two lines" not in repr(config)


def test_empty_variable_sets_no_second_secret() -> None:
    assert load_config(VALID_FLAGS, {"KVSTORE_SECOND_SECRET_FILE": ""}).second_secret is None


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        ("0123456789abcdef", "", "the empty --second-secret-file"),
        ("0123456789abcdef", "hunter2", "must have 16 to"),
        (None, "0123456789abcdef", "nodes do not authenticate each other"),
    ],
)
def test_second_secret_cannot_weaken_a_reachable_peer_port(
    tmp_path: Path, first: str | None, second: str, words: str
) -> None:
    flags = {"peer_listen": "0.0.0.0:7101", "allow_insecure": "true"}
    for name, content in (("cluster_secret_file", first), ("second_secret_file", second)):
        if content is not None:
            (tmp_path / name).write_text(content)
            flags[name] = str(tmp_path / name)
    (error,) = config_errors(**flags)
    assert words in error


def test_short_cluster_secret_is_rejected_without_showing_it(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"hunter2\n")
    (error,) = config_errors(cluster_secret_file=str(secret))
    assert "16 to 4096 bytes" in error
    assert "hunter2" not in error


def test_same_port_on_different_hosts_is_not_a_conflict() -> None:
    assert load_config(VALID_FLAGS | {"http": "127.0.0.2:7101"}, {}).http.port == 7101


def test_allow_insecure_permits_a_non_loopback_http_address() -> None:
    assert load_config(VALID_FLAGS | {"http": "0.0.0.0:80", "allow_insecure": "true"}, {}).http.port == 80


@pytest.mark.parametrize(
    ("flags", "advertised"),
    [
        ({"http": "127.0.0.2:80"}, "127.0.0.2:80"),
        ({"http": "0.0.0.0:80"}, "127.0.0.1:80"),
        ({"http": "[::]:80", "http_advertise": "https://DB1.example:8080/"}, "db1.example:8080"),
    ],
)
def test_node_advertises_an_http_address_that_clients_can_connect_to(flags: dict[str, str], advertised: str) -> None:
    assert str(load_config(VALID_FLAGS | flags | {"allow_insecure": "true"}, {}).advertised_http) == advertised


@pytest.mark.parametrize("address", ["0.0.0.0:80", "db1:0", "db1"])
def test_advertised_http_address_needs_a_real_host_and_port(address: str) -> None:
    (error,) = config_errors(http_advertise=address)
    assert "--http-advertise" in error


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (
            b"log_level = info",
            ("Invalid configuration file", "not valid TOML", "line 1", "log_level = info", "need quotes"),
        ),
        (b"# of n1\nallow_insecure = True", ("not valid TOML", "line 2", "allow_insecure = True", "true or false")),
        (b"replicas = 3\n\x0c", ("Invalid configuration file", "not valid TOML", "line 2")),
        (b"replicas = 3\nlog_level =", ("Invalid configuration file", "not valid TOML", "'log_level ='")),
        (b'KVSTORE_REPLICAS = "3"', ("KVSTORE_REPLICAS", "did you mean replicas?")),
        (b"[node]\nreplicas = 3", ("[node]", "must be at the top level")),
        (b'log_level = "info"\nzone = "\xe4"', ("Invalid configuration file", "line 2", "save the file as UTF-8")),
    ],
)
def test_invalid_file_is_reported_with_the_offending_line(
    tmp_path: Path, content: bytes, words: tuple[str, ...]
) -> None:
    assert "Cannot read the configuration file" in config_errors(toml=tmp_path / "absent.toml")[0]
    toml = tmp_path / "node.toml"
    toml.write_bytes(content)
    (error,) = config_errors(toml=toml, name=None if "Invalid configuration file" in words else "n1")
    assert all(word in error for word in (str(toml), *words)), error


def test_every_setting_has_help_and_a_default_that_parses() -> None:
    for setting in SETTINGS:
        assert setting.help
        assert setting.flag.startswith("--")
        if setting.default is not None:
            setting.read(setting.default)


@given(st.text(max_size=30))
def test_setting_parsers_raise_only_value_errors(text: str) -> None:
    for setting in SETTINGS:
        if setting.name in {"cluster_secret_file", "second_secret_file", "data"}:
            continue
        with suppress(ValueError):
            setting.read(text)


def test_joining_node_needs_no_member_list_and_ignores_one() -> None:
    joining = VALID_FLAGS | {"name": "n4", "peer": "127.0.0.1:7104"}
    for flags in (joining, joining | {"members": None}):
        config = load_config(flags, {"KVSTORE_JOIN": "127.0.0.1:7101; http://127.0.0.1:7002/,"})
        assert config.join == (HostPort("127.0.0.1", 7101), HostPort("127.0.0.1", 7002))
        assert config.members == (MemberAddress("n4", "127.0.0.1", 7104),)
    assert "--peer-listen" in config_errors(name="n4", peer="0.0.0.0:7104", join="127.0.0.1:7101")[0]
    assert "cannot be used together" in config_errors(join="127.0.0.1:7102", new_cluster="true")[0]
