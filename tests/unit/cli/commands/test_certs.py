"""Tests of `kvstore certs`."""

from pathlib import Path

from tests.support.cli_runner import Cli


def test_second_run_renews_only_the_named_certificates(tmp_path: Path) -> None:
    cli = Cli([], {"KVSTORE_OUT": str(tmp_path)})
    assert cli("certs", "--members", "n1=10.0.0.1:7101,n2=db2:7101@b", "n1=db1", "--client", "app").code == 0
    before = {file.name: file.read_bytes() for file in tmp_path.iterdir()}

    (renewed,) = cli("certs", "n1").json()["certificates"]
    assert [cli("certs", argument).code for argument in ("ca", "n2-key", "app", "--client=n2")] == [2] * 4

    assert renewed["hosts"] == "n1, 10.0.0.1, db1, localhost, 127.0.0.1, ::1"
    assert {file.name for file in tmp_path.iterdir() if file.read_bytes() != before[file.name]} == {
        "n1.pem",
        "n1-key.pem",
    }
    assert {file.stat().st_mode & 0o777 for file in tmp_path.glob("*-key.pem")} == {0o600}
