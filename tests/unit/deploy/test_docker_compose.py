"""Static checks of docker-compose.yml: node settings, container privileges and images."""

from pathlib import Path
from typing import Any

import pytest

from kvstore.server.config.node_config import NodeConfig, load_config
from tests.support.deployment_files import load_yaml, stage_environment

COMPOSE: dict[str, Any] = load_yaml("docker-compose.yml")
SERVICES: dict[str, dict[str, Any]] = COMPOSE["services"]
NODES = ("n1", "n2", "n3")
BUILT_SERVICES = [name for name, service in SERVICES.items() if "build" in service]


def config_of(node: str, secret: Path) -> NodeConfig:
    """Return the configuration that a node loads from the environment of its image and its service."""
    environment = {**stage_environment("runtime"), **SERVICES[node]["environment"]}
    assert environment["KVSTORE_CLUSTER_SECRET_FILE"] == "/secret/cluster"
    return load_config({}, {**environment, "KVSTORE_CLUSTER_SECRET_FILE": str(secret)}, None)


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    file = tmp_path / "cluster"
    file.write_text("a secret of enough bytes")
    return file


def test_file_uses_only_keys_that_compose_v1_and_v2_support() -> None:
    """This is a static check. `make docker-test` runs the file with the installed version of Compose."""
    assert set(COMPOSE) - {"services", "volumes"} == {key for key in COMPOSE if key.startswith("x-")}
    newer = {"develop", "attach", "annotations", "post_start", "pre_stop", "provider", "gpus", "models"}
    assert not [name for name, service in SERVICES.items() if newer & service.keys()]


def test_nodes_are_configured_as_one_cluster(secret: Path) -> None:
    configs = [config_of(node, secret) for node in NODES]

    assert [config.name for config in configs] == list(NODES)
    assert {config.members for config in configs} == {configs[0].members}
    assert {config.cluster_secret for config in configs} == {b"a secret of enough bytes"}
    assert len({str(config.data) for config in configs}) == 1


def test_stop_grace_period_and_memory_limit_fit_the_node_settings(secret: Path) -> None:
    config = config_of("n1", secret)
    node = SERVICES["n1"]

    assert int(node["stop_grace_period"].removesuffix("s")) > config.drain_timeout_s
    limit = int(node["mem_limit"].removesuffix("m")) << 20
    assert limit >= 2 * (config.cache_bytes_max + config.body_bytes_in_flight_max)


def test_each_node_has_its_own_volume_and_port() -> None:
    data = {SERVICES[node]["volumes"][0] for node in NODES}
    ports = {SERVICES[node]["ports"][0] for node in NODES}

    assert data == {f"{node}:/data" for node in NODES}
    assert len(ports) == 3
    assert set(NODES) <= COMPOSE["volumes"].keys()


@pytest.mark.parametrize("name", SERVICES)
def test_published_ports_are_bound_to_loopback(name: str) -> None:
    assert all(port.startswith("127.0.0.1:${") for port in SERVICES[name].get("ports", ()))


@pytest.mark.parametrize("name", SERVICES)
def test_containers_run_with_minimal_privileges(name: str) -> None:
    service = SERVICES[name]

    assert service["cap_drop"] == ["ALL"]
    assert service["security_opt"] == ["no-new-privileges:true"]
    assert service["init"] is True
    assert service["mem_limit"]
    assert "privileged" not in service
    assert service["read_only"] or name == "grafana"


def test_nodes_restart_automatically() -> None:
    assert {SERVICES[node]["restart"] for node in NODES} == {"unless-stopped"}


def test_optional_services_belong_to_profiles() -> None:
    profiles = {name: tuple(service.get("profiles", ())) for name, service in SERVICES.items()}

    assert {name for name, service_profiles in profiles.items() if service_profiles == ()} == {"secret", *NODES}
    assert {name for name, service_profiles in profiles.items() if service_profiles == ("loadtest",)} == {
        "locust-master",
        "locust-worker",
    }
    assert {name for name, service_profiles in profiles.items() if service_profiles == ("observability",)} == {
        "prometheus",
        "grafana",
    }
    assert {name for name, service_profiles in profiles.items() if service_profiles == ("grow",)} == {"n4", "n5"}
    assert SERVICES["locust-worker"]["scale"] == 2


@pytest.mark.parametrize(
    ("name", "builder"), [*((node, "secret") for node in NODES), ("locust-worker", "locust-master")]
)
def test_each_image_is_built_by_one_service_that_its_users_depend_on(name: str, builder: str) -> None:
    assert BUILT_SERVICES == ["secret", "locust-master"]
    assert SERVICES[name]["image"] == SERVICES[builder]["image"]
    assert SERVICES[name]["pull_policy"] == "never"
    assert builder in SERVICES[name]["depends_on"]


@pytest.mark.parametrize("name", BUILT_SERVICES)
def test_every_build_receives_the_base_image_and_pip_settings(name: str) -> None:
    arguments = SERVICES[name]["build"]["args"]

    assert set(arguments) == {"PYTHON_IMAGE", "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_TRUSTED_HOST"}
    assert [value for name, value in arguments.items() if name.startswith("PIP_")] == [None] * 3


@pytest.mark.parametrize("name", ["prometheus", "grafana"])
def test_third_party_images_are_pinned_and_overridable(name: str) -> None:
    assert SERVICES[name]["image"].startswith(f"${{{name.upper()}_IMAGE:-")
    assert SERVICES[name]["image"].rstrip("}").rpartition(":")[2][:1] in {"v", *"0123456789"}
