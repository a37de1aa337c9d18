"""Checks the parts of the Kubernetes guide and of `make kubernetes-test` that need no cluster."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from kvstore.server.config.environment import unknown_variables
from kvstore.server.config.node_config import load_config
from tests.e2e.deploy.kubernetes.guide import SECTIONS, blocks, service_names
from tests.e2e.deploy.kubernetes.namespace import Namespace
from tests.e2e.deploy.production_guide import Shell
from tests.support.cluster_harness import clean_environment
from tests.support.deployment_files import DEPLOY


@pytest.fixture(scope="module")
def secrets(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run the guide up to its first kubectl command, and return the directory with the certificate and the token."""
    home = tmp_path_factory.mktemp("home")
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    commands = "".join(blocks("Create the secrets")).partition("\nkubectl ")[0]
    with closing(Shell({"NS=kvstore": "NS=shop"}, clean_environment(HOME=str(home), PATH=path))) as shell:
        shell(commands)
    return home / "kvstore-kubernetes"


def test_every_command_block_is_valid_bash() -> None:
    script = "".join(block for heading in SECTIONS for block in blocks(heading))

    assert "kubectl" in script
    assert subprocess.run(["bash", "-n"], input=script, text=True, check=False).returncode == 0


def test_certificate_has_every_name_of_the_services(secrets: Path) -> None:
    certificate = x509.load_pem_x509_certificate((secrets / "kvstore.pem").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value

    expected = {*service_names("kvstore", "shop"), *service_names("kvstore-local", "shop")}
    assert expected <= set(names.get_values_for_type(x509.DNSName))


def test_node_accepts_the_settings_of_the_manifest(secrets: Path) -> None:
    *_, stateful_set = yaml.safe_load_all((DEPLOY / "kubernetes/kvstore.yml").read_text("utf-8"))
    environment = {"KVSTORE_NAME": "kvstore-3", "NAMESPACE": "shop"}
    for variable in stateful_set["spec"]["template"]["spec"]["containers"][0]["env"]:
        if value := variable.get("value"):
            for name, earlier in environment.items():
                value = value.replace(f"$({name})", earlier)
            environment[variable["name"]] = value
    files = {"TLS_CERT": "kvstore.pem", "TLS_KEY": "kvstore-key.pem", "PEER_TLS_CA": "ca.pem"}
    for name, file in (files | {"ROOT_TOKEN_FILE": "root.token"}).items():
        assert environment[f"KVSTORE_{name}"].startswith("/etc/kvstore/")
        environment[f"KVSTORE_{name}"] = str(secrets / file)

    assert environment["KVSTORE_PEER"] == "kvstore-3.kvstore-nodes.shop.svc:7101"
    assert load_config({"join": environment["PEER_0"]}, environment).http.is_wildcard
    assert not unknown_variables(environment)


@pytest.mark.parametrize(
    ("context", "image", "message", "calls"),
    [
        ("", "kvstore:1", "Missing CONTEXT or IMAGE", []),
        ("production", "", "Missing CONTEXT or IMAGE", []),
        ("staging", "kvstore:1", "Wrong context", ["config current-context"]),
    ],
)
def test_cluster_test_starts_only_on_the_named_context(tmp_path, monkeypatch, context, image, message, calls) -> None:
    log, kubectl = tmp_path / "calls", tmp_path / "kubectl"
    log.touch()
    kubectl.write_text(f'#!/bin/sh\nshift 2; echo "$*" >> "{log}"; echo production\n')
    kubectl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("KUBERNETES_TEST_CONTEXT", context)
    monkeypatch.setenv("KUBERNETES_TEST_IMAGE", image)

    with pytest.raises(pytest.fail.Exception, match=message):
        Namespace(tmp_path)
    assert log.read_text().splitlines() == calls
