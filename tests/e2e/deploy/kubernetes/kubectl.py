"""A substitute for the `kubectl` commands of docs/guides/kubernetes.md, which runs pods as local processes.

It contacts no Kubernetes cluster. Its state is in the directory that LOCAL_KUBERNETES names.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import sys
from pathlib import Path

from tests.e2e.deploy.kubernetes.pods import Namespace

PROBES = ("startupProbe", "livenessProbe", "readinessProbe")


def create_secret(namespace: Namespace, name: str, options: list[str]) -> None:
    """Store a Secret with the files in the --from-file options, or print it in a dry run."""
    sources = [option.split("=")[1:] for option in options if option.startswith("--from-file=")]
    files = {key: Path(path).read_text() for key, path in sources}
    secret = {"kind": "Secret", "metadata": {"name": name}, "stringData": files}
    if "--dry-run=client" in options:
        print(json.dumps(secret))
    else:
        namespace.store(secret)


def apply(namespace: Namespace, file: Path) -> None:
    """Store the objects of a manifest, and start or stop pods until their number is as requested."""
    import yaml  # noqa: PLC0415 - the other commands start faster without it

    resources = list(yaml.safe_load_all(file.read_text()))
    for resource in resources:
        namespace.store(resource)
    stateful_set = next((each["metadata"]["name"] for each in resources if each["kind"] == "StatefulSet"), None)
    if stateful_set is None:
        return
    wanted = set(pod_names(namespace, stateful_set))
    existing = {directory.name for directory in namespace.directory.glob("pods/*")}
    for name in sorted(wanted - existing):
        start_pod(namespace, name)
    for name in existing - wanted:
        namespace.pod(name).stop()


def pod_names(namespace: Namespace, stateful_set: str) -> list[str]:
    """Return the names of the pods that a StatefulSet should have."""
    replicas = namespace.load("StatefulSet", stateful_set)["spec"]["replicas"]
    return [f"{stateful_set}-{number}" for number in range(replicas)]


def revision(namespace: Namespace) -> str:
    """Return a hash of the StatefulSet's pod template."""
    template = namespace.load("StatefulSet", "kvstore")["spec"]["template"]
    return hashlib.sha256(json.dumps(template).encode()).hexdigest()


def start_pod(namespace: Namespace, name: str) -> None:
    """Start a pod from the current template, and label it with the template's revision."""
    namespace.store(
        {"kind": "Pod", "metadata": {"name": name, "labels": {"controller-revision-hash": revision(namespace)}}}
    )
    namespace.pod(name).start()


def get_pods(namespace: Namespace) -> list[dict]:
    """Return the pods, which are ready if they pass all their probes. Exit with the log of a pod that has stopped."""
    items = []
    for pod in map(namespace.pod, pod_names(namespace, "kvstore")):
        if not pod.is_running():
            sys.exit(f"{pod.name} has stopped:\n{pod.log.read_text()}")
        ready = {"type": "Ready", "status": str(all(map(pod.passes, PROBES)))}
        items.append(namespace.load("Pod", pod.name) | {"status": {"conditions": [ready]}})
    return items


def get_stateful_set(namespace: Namespace) -> dict:
    """Return the StatefulSet. Its status does not make anyone wait for `minReadySeconds`."""
    spec = namespace.load("StatefulSet", "kvstore")["spec"]
    status = {"observedGeneration": 1, "updateRevision": revision(namespace), "availableReplicas": spec["replicas"]}
    return {"metadata": {"generation": 1}, "spec": spec, "status": status}


def delete_claim(namespace: Namespace, name: str) -> None:
    """Delete a volume. As in Kubernetes, a volume that a pod is using is deleted only together with the pod."""
    if (namespace.directory / "pods" / name.partition("-")[2]).exists():
        namespace.claim(f"{name}.terminating").touch()
    else:
        shutil.rmtree(namespace.claim(name))


def delete_pod(namespace: Namespace, name: str) -> None:
    """Stop a pod, and start its successor as the StatefulSet controller would."""
    pod = namespace.pod(name)
    pod.stop()
    for marker in namespace.directory.glob(f"claims/*-{name}.terminating"):
        shutil.rmtree(marker.with_suffix(""))
        marker.unlink()
    start_pod(namespace, name)


def run(namespace: Namespace, arguments: list[str]) -> None:
    """Run one command in a namespace."""
    match arguments:
        case ["create", "secret", "generic", name, *options]:
            create_secret(namespace, name, options)
        case ["replace", "-f", "-"]:
            namespace.store(json.load(sys.stdin))
        case ["apply", "-f", file]:
            apply(namespace, Path(file))
        case ["get", "statefulset", "kvstore", "-o", "json"]:
            print(json.dumps(get_stateful_set(namespace)))
        case ["get", "pods", "-l", "app.kubernetes.io/name=kvstore", "-o", "json"]:
            print(json.dumps({"items": get_pods(namespace)}))
        case ["create", "--raw", path, "-f", "-"] if path.endswith("/eviction"):
            delete_pod(namespace, json.load(sys.stdin)["metadata"]["name"])
        case ["exec", name, "--", *command]:
            os.execvpe(command[0], command, namespace.pod(name).environment())
        case ["delete", "pvc", name] | ["delete", "pvc", name, "--wait=false"]:
            delete_claim(namespace, name)
        case ["delete", "pod", name]:
            delete_pod(namespace, name)
        case _:
            sys.exit(f"Unsupported kubectl command: {arguments}")


if __name__ == "__main__":
    root = Path(os.environ["LOCAL_KUBERNETES"])
    match sys.argv[1:]:
        case ["create", "namespace", name]:
            Namespace(root, name).directory.mkdir(parents=True)
        case ["-n", name, *arguments]:
            run(Namespace(root, name), arguments)
        case _:
            sys.exit("The command must name its namespace with -n.")
