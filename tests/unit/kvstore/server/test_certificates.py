"""Certificates before a node runs: those that `kvstore certs` makes, and those that people bring."""

from __future__ import annotations

import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

from kvstore.server.config.node_config import load_config
from kvstore.server.tls.credentials import load
from kvstore.server.tls.files import TlsFiles
from kvstore.tls import pem
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli
from tests.unit.kvstore.server.test_config import GOOD, faults

TLS = {"tls_cert": "n1.pem", "tls_key": "n1-key.pem", "peer_tls_ca": "ca.pem"}


@pytest.fixture
def authority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    monkeypatch.chdir(tmp_path)
    authority = Authority(tmp_path)
    authority.node("n1")
    return authority


def pair(name: str) -> dict[str, str]:
    return {"tls_cert": f"{name}.pem", "tls_key": f"{name}-key.pem"}


def openssl(command: str) -> None:
    subprocess.run(["openssl", *command.split()], check=True, capture_output=True)


def test_certs_run_again_renews_only_those_named(tmp_path: Path) -> None:
    cli = Cli([], {"KVSTORE_OUT": str(tmp_path)})
    assert cli("certs", "--members", "n1=10.0.0.1:7101,n2=db2:7101@b", "n1=db1", "--client", "app").code == 0
    before = {file.name: file.read_bytes() for file in tmp_path.iterdir()}

    (renewed,) = cli("certs", "n1").json()["certificates"]
    assert [cli("certs", wrong).code for wrong in ("ca", "n2-key", "app", "--client=n2")] == [2] * 4

    assert renewed["hosts"] == "n1, 10.0.0.1, db1, localhost, 127.0.0.1, ::1"
    assert {file.name for file in tmp_path.iterdir() if file.read_bytes() != before[file.name]} == {
        "n1.pem",
        "n1-key.pem",
    }
    assert {file.stat().st_mode & 0o777 for file in tmp_path.glob("*-key.pem")} == {0o600}


def test_each_fault_is_named_at_the_start(authority: Authority) -> None:
    authority.node("old", days=1, since=datetime.now(UTC) - timedelta(2))
    authority.node("n2")
    authority.client("app")
    Authority(Path("other")).node("n1")
    (certificate,), key = pem.read_pair(Path("n1.pem"), Path("n1-key.pem"))
    Path("locked.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")))
    Path("n1.der").write_bytes(certificate.public_bytes(Encoding.DER))
    for words, flags in {
        "has expired": pair("old"),
        "wrong name": pair("n2"),
        "a client certificate": pair("app"),
        "unknown CA": pair("other/n1"),
        "does not match": {"tls_key": "n2-key.pem"},
        "is encrypted": {"tls_key": "locked.pem"},
        "no private key": {"tls_key": None},
        "no certificate, but a private key": {"tls_cert": "n1-key.pem"},
        "is not in PEM format": {"tls_cert": "n1.der"},
        "cannot be read": {"tls_client_ca": "missing.pem"},
        "no effect without --tls-cert": {"tls_cert": None, "tls_key": None},
    }.items():
        (fault,) = faults(**TLS | flags)
        assert words in fault


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_key_and_chain_in_one_file_from_windows(authority: Authority, encoding: str) -> None:
    text = "# für n1\n".join(Path(name).read_text() for name in ("ca.pem", "n1-key.pem", "n1.pem"))
    Path("all.pem").write_text(text.strip(), encoding, newline="\r\n")
    load_config(GOOD | {"tls_cert": "all.pem", "peer_tls_ca": "all.pem"}, {})


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_a_common_name_alone_names_a_node(authority: Authority) -> None:
    openssl("req -newkey rsa:2048 -nodes -keyout n1-key.pem -subj /CN=n1 -out n1.csr")
    openssl("x509 -req -in n1.csr -CA ca.pem -CAkey ca-key.pem -CAcreateserial -out n1.pem")
    load_config(GOOD | TLS, {})


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_an_authority_in_between_signs_and_its_end_is_the_nodes(authority: Authority) -> None:
    Path("own").mkdir()
    Path("extensions").write_text("basicConstraints=critical,CA:TRUE\nsubjectKeyIdentifier=01:02:03")
    sign = "x509 -req -in csr -CA ca.pem -CAkey ca-key.pem -CAcreateserial -extfile extensions"
    make = "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    openssl(f"{make} -x509 -addext keyUsage=keyCertSign -keyout ca-key.pem -subj /CN=root -out ca.pem")
    openssl(f"{make} -keyout own/ca-key.pem -subj /CN=between -out csr")
    for days, file in ((400, "own/ca.pem"), (2, "brief.pem"), (-1, "old.pem")):
        openssl(f"{sign} -days {days} -out {file}")
    node = Authority(Path("own")).node("n1")
    for name in ("brief", "old"):
        comment = "subject=CN = Müller\n".encode("cp1252")
        Path(f"{name}.pem").write_bytes(node.cert.read_bytes() + comment + Path(f"{name}.pem").read_bytes())

    assert load(TlsFiles(Path("brief.pem"), node.key, authority.cert, "n1")).expires < datetime.now(UTC) + timedelta(3)
    (fault,) = faults(**TLS | {"tls_cert": "old.pem", "tls_key": str(node.key)})
    assert "a CA that has expired" in fault


def test_addresses_that_others_reach_need_tls_and_authentication(authority: Authority) -> None:
    Path("root").write_text("0123456789abcdef")
    shared = TLS | {"http": "0.0.0.0:7001", "peer": "0.0.0.0:7101"}
    load_config(GOOD | shared | {"tls_client_ca": "ca.pem"}, {})
    load_config(GOOD | shared | {"root_token_file": "root"}, {})
    assert "no authentication" in faults(**shared)[0]
    assert "no TLS" in faults(http="0.0.0.0:7001", root_token_file="root")[0]
    assert len(faults(**shared, root_token_file="root", allow_plaintext="true")) == 2
