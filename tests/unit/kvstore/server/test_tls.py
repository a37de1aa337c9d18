"""Tests of how a node validates its certificates and TLS settings at startup."""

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
from tests.support.requirements import require_program
from tests.unit.kvstore.server.configs import VALID_FLAGS, config_errors

TLS_FLAGS = {"tls_cert": "n1.pem", "tls_key": "n1-key.pem", "peer_tls_ca": "ca.pem"}


@pytest.fixture
def ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    monkeypatch.chdir(tmp_path)
    ca = Authority(tmp_path)
    ca.node("n1")
    return ca


def cert_flags(name: str) -> dict[str, str]:
    return {"tls_cert": f"{name}.pem", "tls_key": f"{name}-key.pem"}


def openssl(command: str) -> None:
    subprocess.run(["openssl", *command.split()], check=True, capture_output=True)


def test_each_certificate_problem_is_reported_at_startup(ca: Authority) -> None:
    ca.node("old", days=1, since=datetime.now(UTC) - timedelta(2))
    ca.node("n2")
    ca.client("app")
    Authority(Path("other")).node("n1")
    (certificate,), key = pem.read_pair(Path("n1.pem"), Path("n1-key.pem"))
    Path("locked.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")))
    Path("n1.der").write_bytes(certificate.public_bytes(Encoding.DER))
    for words, flags in {
        "has expired": cert_flags("old"),
        "wrong name": cert_flags("n2"),
        "a client certificate": cert_flags("app"),
        "unknown CA": cert_flags("other/n1"),
        "does not match": {"tls_key": "n2-key.pem"},
        "is encrypted": {"tls_key": "locked.pem"},
        "no private key": {"tls_key": None},
        "no certificate, but a private key": {"tls_cert": "n1-key.pem"},
        "is not in PEM format": {"tls_cert": "n1.der"},
        "cannot be read": {"tls_client_ca": "missing.pem"},
        "no effect without --tls-cert": {"tls_cert": None, "tls_key": None},
    }.items():
        (error,) = config_errors(**TLS_FLAGS | flags)
        assert words in error


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_key_and_chain_may_share_one_file_saved_on_windows(ca: Authority, encoding: str) -> None:
    text = "# für n1\n".join(Path(name).read_text() for name in ("ca.pem", "n1-key.pem", "n1.pem"))
    Path("all.pem").write_text(text.strip(), encoding, newline="\r\n")
    load_config(VALID_FLAGS | {"tls_cert": "all.pem", "peer_tls_ca": "all.pem"}, {})


def test_certificate_with_only_a_common_name_identifies_a_node(ca: Authority) -> None:
    require_program("openssl")
    openssl("req -newkey rsa:2048 -nodes -keyout n1-key.pem -subj /CN=n1 -out n1.csr")
    openssl("x509 -req -in n1.csr -CA ca.pem -CAkey ca-key.pem -CAcreateserial -out n1.pem")
    load_config(VALID_FLAGS | TLS_FLAGS, {})


def test_expiry_of_an_intermediate_ca_limits_the_node_certificate(ca: Authority) -> None:
    require_program("openssl")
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

    assert load(TlsFiles(Path("brief.pem"), node.key, ca.cert, "n1")).expires < datetime.now(UTC) + timedelta(3)
    (error,) = config_errors(**TLS_FLAGS | {"tls_cert": "old.pem", "tls_key": str(node.key)})
    assert "a CA that has expired" in error


@pytest.mark.parametrize(("allowed", "missing"), [("serverAuth", "clientAuth"), ("clientAuth", "serverAuth")])
def test_error_names_the_intermediate_ca_that_lacks_a_usage(ca: Authority, allowed: str, missing: str) -> None:
    require_program("openssl")
    Path("own").mkdir()
    Path("extensions").write_text(f"basicConstraints=critical,CA:TRUE\nextendedKeyUsage={allowed}")
    make = "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    openssl(f"{make} -x509 -addext keyUsage=keyCertSign -keyout ca-key.pem -subj /CN=root -out ca.pem")
    openssl(f"{make} -keyout own/ca-key.pem -subj /CN=between -out csr")
    openssl(
        "x509 -req -in csr -CA ca.pem -CAkey ca-key.pem -CAcreateserial -extfile extensions -days 400 -out own/ca.pem"
    )
    node = Authority(Path("own")).node("n1")
    Path("chain.pem").write_bytes(node.cert.read_bytes() + Path("own/ca.pem").read_bytes())

    for cert, trusted, blamed in (("chain.pem", "ca.pem", "chain.pem"), (node.cert, "own/ca.pem", "own/ca.pem")):
        with pytest.raises(ValueError, match=f"intermediate CA certificate CN=between in {blamed} lacks .* {missing}"):
            load(TlsFiles(Path(cert), node.key, Path(trusted), "n1"))


def test_non_loopback_addresses_need_tls_and_authentication(ca: Authority) -> None:
    Path("root").write_text("0123456789abcdef")
    public_flags = TLS_FLAGS | {"http": "0.0.0.0:7001", "peer": "0.0.0.0:7101"}
    load_config(VALID_FLAGS | public_flags | {"tls_client_ca": "ca.pem"}, {})
    load_config(VALID_FLAGS | public_flags | {"root_token_file": "root"}, {})
    assert "no authentication" in config_errors(**public_flags)[0]
    assert "no TLS" in config_errors(http="0.0.0.0:7001", root_token_file="root")[0]
    assert len(config_errors(**public_flags, root_token_file="root", allow_plaintext="true")) == 2


@pytest.mark.parametrize(
    ("peer", "listen"), [("db1:7101", None), ("127.0.0.1:7101", "0.0.0.0:7101"), ("db1:7101", "127.0.0.1:7201")]
)
def test_peer_traffic_on_a_network_needs_tls_or_consent(ca: Authority, peer: str, listen: str | None) -> None:
    Path("secret").write_text("0123456789abcdef")
    flags = cert_flags("n1") | {"peer": peer, "members": f"n1={peer}", "cluster_secret_file": "secret"}
    flags |= {"peer_listen": listen} if listen else {}
    for extra in ({}, {"allow_plaintext": "true"}):
        (error,) = config_errors(**flags | extra)
        assert all(words in error for words in ("plain text", "--peer-tls-ca", "--allow-insecure"))
    for extra in ({"allow_insecure": "true"}, TLS_FLAGS, TLS_FLAGS | {"allow_plaintext": "true"}):
        load_config(VALID_FLAGS | flags | extra, {})
