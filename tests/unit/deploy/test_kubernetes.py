"""Checks the Kubernetes manifest against the schemas, and checks its rules for placement, probes and updates."""

import copy
import runpy
from typing import Any

import pytest
import yaml
from kubernetes_validate import ValidationError, validate

from kvstore.server.config.settings import SETTINGS_BY_NAME
from tests.support.deployment_files import DEPLOY, dockerfile_stages, stage_environment
from tests.support.tiers import extended

RESOURCES: list[Any] = list(yaml.safe_load_all((DEPLOY / "kubernetes/kvstore.yml").read_text("utf-8")))
HEADLESS_SERVICE, CLIENT_SERVICE, BUDGET, STATEFUL_SET = (resource["spec"] for resource in RESOURCES)
LOCAL_SERVICE = yaml.safe_load((DEPLOY / "kubernetes/local-service.yml").read_text("utf-8"))
POD = STATEFUL_SET["template"]["spec"]
(CONTAINER,) = POD["containers"]
VERSIONS = ("1.25", "1.37")
"""The oldest and the newest Kubernetes version that the guide names."""


@pytest.mark.parametrize("version", VERSIONS)
def test_manifest_matches_the_strict_schemas(version: str) -> None:
    assert {validate(resource, version, strict=True) for resource in RESOURCES} == {version}


@pytest.mark.parametrize("version", [extended("1.31"), VERSIONS[-1]])
def test_local_service_matches_the_strict_schemas(version: str) -> None:
    assert validate(LOCAL_SERVICE, version, strict=True) == version


def test_cut_off_pod_stays_in_the_local_service_but_is_not_ready() -> None:
    assert LOCAL_SERVICE["spec"]["publishNotReadyAddresses"]
    assert LOCAL_SERVICE["spec"]["trafficDistribution"] == "PreferClose"
    assert CONTAINER["readinessProbe"]["httpGet"]["path"] == "/readyz"
    assert CONTAINER["livenessProbe"]["httpGet"]["path"] == "/livez"


def test_only_a_service_that_drops_unready_pods_keeps_each_client_at_one_pod() -> None:
    """kube-proxy keeps an affinity while its endpoint is ready, and publishNotReadyAddresses makes a dead pod ready."""
    assert CLIENT_SERVICE["sessionAffinity"] == "ClientIP"
    for service in (HEADLESS_SERVICE, CLIENT_SERVICE, LOCAL_SERVICE["spec"]):
        assert not service.get("publishNotReadyAddresses") or service.get("sessionAffinity", "None") == "None"


def test_strict_schema_rejects_a_misspelled_field() -> None:
    stateful_set = copy.deepcopy(RESOURCES[-1])
    stateful_set["spec"]["template"]["spec"]["containers"][0]["readynessProbe"] = {}

    with pytest.raises(ValidationError):
        validate(stateful_set, VERSIONS[-1], strict=True)


def test_pods_start_and_find_each_other_before_any_is_ready() -> None:
    assert STATEFUL_SET["podManagementPolicy"] == "Parallel"
    assert STATEFUL_SET["serviceName"] == RESOURCES[0]["metadata"]["name"]
    assert (HEADLESS_SERVICE["clusterIP"], HEADLESS_SERVICE["publishNotReadyAddresses"]) == ("None", True)
    assert "publishNotReadyAddresses" not in CLIENT_SERVICE


def test_services_select_the_pods_and_their_ports() -> None:
    labels = STATEFUL_SET["template"]["metadata"]["labels"]
    ports = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}

    assert STATEFUL_SET["selector"]["matchLabels"] == labels
    for service in (HEADLESS_SERVICE, CLIENT_SERVICE, LOCAL_SERVICE["spec"]):
        assert service["selector"] == labels
        assert all(port["port"] == ports[port["targetPort"]] for port in service["ports"])


def test_one_drained_or_failed_machine_stops_at_most_one_node() -> None:
    (rule,) = POD["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]

    assert rule == {"topologyKey": "kubernetes.io/hostname", "labelSelector": STATEFUL_SET["selector"]}
    assert (BUDGET["maxUnavailable"], BUDGET["selector"]) == (1, STATEFUL_SET["selector"])


def test_node_runs_as_the_user_of_the_image_and_reads_secrets_through_its_group() -> None:
    security = POD["securityContext"]
    instructions = next(lines for name, _, lines in dockerfile_stages() if name == "runtime")

    assert f"USER {security['runAsUser']}:{security['runAsGroup']}" in instructions
    assert security["runAsNonRoot"]
    assert security["fsGroup"] == security["runAsGroup"]
    assert {volume["secret"]["defaultMode"] for volume in POD["volumes"] if "secret" in volume} == {0o440}


def test_manifest_overrides_every_setting_of_the_image() -> None:
    from_image = {name for name in stage_environment("runtime") if name.startswith("KVSTORE_")}

    assert from_image <= {variable["name"] for variable in CONTAINER["env"]}


def test_node_has_time_to_finish_its_requests_before_it_is_killed() -> None:
    _, delay_s = CONTAINER["lifecycle"]["preStop"]["exec"]["command"]
    drain_s = SETTINGS_BY_NAME["drain_timeout_s"].default

    assert drain_s is not None
    assert POD["terminationGracePeriodSeconds"] > int(delay_s) + float(drain_s)


@pytest.mark.parametrize(
    ("states", "available", "step"),
    [
        (["old", "old", "old"], 3, ("restart", "kvstore-2")),
        (["old unready", "old", "old"], 2, ("restart", "kvstore-0")),
        (["old", "old", "new unready"], 2, ("wait", "kvstore-2 to become ready")),
        (["old unready", "old", "old unready"], 1, ("wait", "kvstore-0, kvstore-2 to become ready")),
        (["old", "old", "old stopping"], 3, ("wait", "kvstore-2 to become ready")),
        (["old", "old"], 3, ("wait", "kvstore-2 to become ready")),
        (["old", "old", "new"], 2, ("wait", "all pods to stay ready for minReadySeconds")),
        (["new", "new", "new"], 3, ("done", "")),
    ],
)
def test_an_update_stops_no_pod_while_another_is_unready(states, available, step) -> None:
    next_step = runpy.run_path(str(DEPLOY / "kubernetes/rollout.py"))["next_step"]
    status = {"observedGeneration": 2, "updateRevision": "new", "availableReplicas": available}
    pods = [
        {
            "metadata": {"name": f"kvstore-{number}", "labels": {"controller-revision-hash": state[:3]}}
            | ({"deletionTimestamp": "2030-01-01T00:00:00Z"} if "stopping" in state else {}),
            "status": {"conditions": [{"type": "Ready", "status": str("unready" not in state)}]},
        }
        for number, state in enumerate(states)
    ]

    assert STATEFUL_SET["updateStrategy"]["type"] == "OnDelete"
    assert next_step({"metadata": {"generation": 2}, "spec": STATEFUL_SET, "status": status}, pods) == step
