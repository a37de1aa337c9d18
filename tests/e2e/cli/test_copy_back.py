"""The command that a stopped `kvstore copy` recommends repairs the main store, and other tokens cannot hide a loss."""

import json
import secrets
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

import kvstore
from kvstore import Delete, Put
from kvstore.api.bodies.copy_state import COPIES_MAX
from tests.e2e.cli.copy_sources import Source, source_of
from tests.e2e.cli.test_copy import contents, finish, following, write
from tests.e2e.cli.test_copy_source import MIRROR, accept_flag, cli, main, recommended_command, result_of, standby
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.tiers import quick_first
from tests.support.tokens import ROOT_TOKEN

__all__ = ["cli", "main", "standby"]


def policies(address: str) -> list[str]:
    with kvstore.connect(address, timeout=60) as client:
        return [policy.prefix for policy in client.policies()]


@pytest.mark.parametrize("main", quick_first(1, ["file", "node", "etcd"]), indirect=True)
@pytest.mark.extended
def test_recommended_copy_back_keeps_policies_and_deletes(cli: Cli, main: Source, standby: str, tmp_path: Path) -> None:
    has_policies = not main.address.startswith("etcd")
    original = (main.address, standby, *MIRROR, *["--policies"] * has_policies)
    main.save()
    write(main.writable, Delete("app/a"), Put("app/new", "1"))
    if has_policies:
        with kvstore.connect(main.writable, timeout=60) as client:
            client.set_policy("app/", keep_versions=5)
    with following(cli, *original) as copy:
        finish(copy)
    main.put_back()
    stopped = cli("copy", *original, "--follow")
    flag = accept_flag(stopped)

    for incomplete in [("--prefix=app/",), *[MIRROR] * has_policies]:
        assert cli("copy", standby, main.address, *incomplete).code == 0
        assert accept_flag(cli("copy", *original, "--follow")) == flag
    before = (tmp_path / "standby.db").read_bytes()
    assert cli(*recommended_command(stopped), XDG_STATE_HOME=str(tmp_path / "other user")).code == 0
    assert (tmp_path / "standby.db").read_bytes() == before
    with following(cli, *original) as copy:
        finish(copy)
    assert contents(standby).keys() == contents(main.writable).keys() == {"app/b", "app/new"}
    if has_policies:
        assert policies(standby) == policies(main.writable) == ["app/"]


@pytest.mark.extended
def test_copy_back_from_an_incomplete_standby_deletes_nothing(cli: Cli, main: Source, tmp_path: Path) -> None:
    write(main.writable, Put("app/large", bytes(5000)))
    main.save()
    write(main.writable, Put("app/new", "1"))
    with ClusterHarness(tmp_path / "target", 1, replicas=1, flags=["--value-bytes-max", "4096"]) as cluster:
        original = (main.address, cluster.endpoints[0], *MIRROR)
        with following(cli, *original) as copy:
            copy.kill()
        main.put_back()
        assert cli(*recommended_command(cli("copy", *original, "--follow"))).code == 0
        with following(cli, *original):
            assert contents(main.writable).keys() == {"app/a", "app/b", "app/large", "app/new"}


@pytest.fixture
def secured(tmp_path: Path) -> Iterator[Source]:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path / "main", 1, replicas=1, flags=["--root-token-file", f"{tmp_path}/root"]) as cluster:
        yield source_of(cluster)


def as_root(store: Source, *arguments: str) -> None:
    result = Cli([store.address], {"KVSTORE_TOKEN": ROOT_TOKEN})(*arguments)
    assert result.code == 0, result.err


def create_token(store: Source, path: Path, *grants: str) -> None:
    path.unlink(missing_ok=True)
    as_root(store, "token", "create", path.name, *(f"--allow={grant}" for grant in grants), "--out", str(path))


def add_mark(store: Source, token_file: Path, copy_id: str) -> dict[str, int]:
    """Add a mark, and return the numbers in the table that all tokens share."""
    headers = {"Authorization": f"Bearer {token_file.read_text().strip()}", "Content-Type": "application/json"}
    request = Request(f"{store.address}/v1/copy-marks", json.dumps({"copy_id": copy_id}).encode(), headers)
    with closing(urlopen(request, timeout=60)) as response:
        return json.load(response)["marks"]["numbers"]


@pytest.mark.extended
@pytest.mark.parametrize("uses_same_id", quick_first(1, [True, False]))
def test_marks_of_another_token_neither_stop_a_copy_nor_hide_a_loss(
    cli: Cli, secured: Source, standby: str, tmp_path: Path, uses_same_id: bool
) -> None:
    create_token(secured, tmp_path / "copy", "read")
    create_token(secured, reader := tmp_path / "reader", "read:one")
    command = ("copy", secured.address, standby, "--delete", f"--from-token-file={tmp_path}/copy")
    assert cli(*command).code == 0
    copy_id = next(iter(add_mark(secured, reader, secrets.token_hex(8))))

    def add_marks(count: int) -> None:
        for _ in range(count):
            add_mark(secured, reader, copy_id if uses_same_id else secrets.token_hex(8))

    secured.save()
    add_marks(10 if uses_same_id else COPIES_MAX + 1)
    as_root(secured, "put", "lost", "1")
    assert cli(*command).json()["written"] == 1
    secured.put_back()
    add_marks(30 if uses_same_id else 3 * COPIES_MAX)
    accept_flag(cli(*command))
    assert contents(standby).keys() == {"lost"}


@pytest.mark.extended
def test_rejected_token_names_the_empty_source_and_leads_to_the_copy_back(
    cli: Cli, secured: Source, standby: str, tmp_path: Path
) -> None:
    create_token(secured, token := tmp_path / "copy", "read", "write")
    as_root(secured, "put", "a", "1")
    original = (secured.address, standby, "--delete", f"--from-token-file={token}")
    with following(cli, *original) as copy:
        secured.erase()
        results = [result_of(copy), cli("copy", *original)]
    for result in results:
        assert (result.code, "FROM came back empty" in result.err) == (7, True), result.err
        assert "same command again" not in result.err
    create_token(secured, token, "read", "write")
    assert cli(*recommended_command(cli("copy", *original))).json()["written"] == 1
    assert cli("copy", *original).code == 0


@pytest.mark.extended
def test_rejected_token_names_the_empty_target(cli: Cli, secured: Source, tmp_path: Path) -> None:
    create_token(secured, tmp_path / "copy", "read", "write")
    write(source := f"file:{tmp_path}/source.db", Put("a", "1"))
    with following(cli, source, secured.address, f"--to-token-file={tmp_path}/copy") as copy:
        secured.erase()
        result = result_of(copy)
    assert (result.code, "TO came back empty" in result.err) == (7, True), result.err
