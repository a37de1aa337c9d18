"""Tests of the address that a client uses if the application gives none."""

from pathlib import Path

import pytest

import kvstore
from kvstore.cli.common.global_options import CliOptions
from kvstore.client.stores import resolve_address


async def test_clients_without_an_address_use_the_variable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_ENDPOINTS", f"file:{tmp_path}/app.db")
    async with kvstore.connect_async() as client:
        await client.put("k", "v")
    async with kvstore.connect() as same, kvstore.connect(f"file:{tmp_path}/other.db") as other:
        assert (await same.exists("k"), await other.exists("k")) == (True, False)


@pytest.mark.parametrize("environ", [{}, {"KVSTORE_ENDPOINTS": "", "KVSTORE_FILE": ""}])
def test_without_the_variable_the_client_has_the_default_of_the_command_line(environ: dict[str, str]) -> None:
    assert resolve_address(None, environ) == CliOptions().address


@pytest.mark.parametrize("address", ["", []])
def test_an_empty_address_does_not_fall_back_to_the_variable(
    address: str | list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVSTORE_ENDPOINTS", f"file:{tmp_path}/app.db")
    with pytest.raises(ValueError, match="No address was given"):
        kvstore.connect(address)


@pytest.mark.parametrize("value", [" ", "host:port", "file:", "etcd://"])
def test_the_error_for_an_invalid_variable_names_it(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_ENDPOINTS", value)
    with pytest.raises(ValueError, match=r"^KVSTORE_ENDPOINTS: "):
        kvstore.connect()


@pytest.mark.parametrize("value", [" ", '""', ":memory:"])
def test_the_error_for_an_invalid_file_variable_names_it(value: str) -> None:
    with pytest.raises(ValueError, match=r"^Invalid KVSTORE_FILE: "):
        resolve_address(None, {"KVSTORE_FILE": value})


def test_an_address_overrides_variables_that_disagree() -> None:
    assert resolve_address("file:own.db", {"KVSTORE_FILE": "a.db", "KVSTORE_ENDPOINTS": "file:b.db"}) == "file:own.db"
