"""Restarts the pods that do not match the applied manifest, one at a time, and waits until all pods are ready.

Usage: python3 deploy/kubernetes/rollout.py NAMESPACE

A pod is stopped through the Eviction API, so the API server itself refuses while another pod is unready. The script
keeps no state, so you can interrupt it and run it again. See docs/guides/kubernetes.md.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from typing import Any

POLL_S = 0.5
TIMEOUT_S = 900
"""The longest wait for one pod. The manifest's startup probe allows a node ten minutes to open its database."""


def kubectl(namespace: str, *arguments: str, stdin: str = "") -> str:
    """Run kubectl and return its output. Exit if it fails, unless an eviction only has to be tried again."""
    command = ["kubectl", "-n", namespace, *arguments]
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    is_eviction_refused = stdin and any(reason in result.stderr for reason in ("(TooManyRequests)", "(NotFound)"))
    if result.returncode and not is_eviction_refused:
        sys.exit(f"kubectl failed: {result.stderr.strip()}")
    return result.stdout


def evict(namespace: str, pod: str) -> None:
    """Ask Kubernetes to stop a pod, which it does only if the disruption budget allows that."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod, "namespace": namespace}}
    path = f"/api/v1/namespaces/{namespace}/pods/{pod}/eviction"
    kubectl(namespace, "create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))


def is_ready(pod: Any) -> bool:
    """Return True if a pod passes its readiness probe and is not being stopped."""
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def next_step(stateful_set: Any, pods: list[Any]) -> tuple[str, str]:
    """Return ("restart", the pod), ("wait", what to wait for) or ("done", "")."""
    status = stateful_set.get("status", {})
    if status.get("observedGeneration", 0) < stateful_set["metadata"]["generation"]:
        return "wait", "Kubernetes to process the manifest"
    names = [f"kvstore-{number}" for number in range(stateful_set["spec"]["replicas"])]
    by_name = {pod["metadata"]["name"]: pod for pod in pods}
    unready = [name for name in names if name not in by_name or not is_ready(by_name[name])]
    outdated = [
        name
        for name in names
        if name in by_name
        and by_name[name]["metadata"]["labels"]["controller-revision-hash"] != status["updateRevision"]
        and "deletionTimestamp" not in by_name[name]["metadata"]
    ]
    if len(unready) == 1 and unready[0] in outdated:  # The new manifest may be what this pod needs to become ready.
        return "restart", unready[0]
    if unready:
        return "wait", f"{', '.join(unready)} to become ready"
    if status.get("availableReplicas", 0) < len(names):
        return "wait", "all pods to stay ready for minReadySeconds"
    return ("restart", outdated[-1]) if outdated else ("done", "")


def roll_out(namespace: str) -> None:
    """Take the next step until all pods are up to date and ready. Exit if one step takes longer than TIMEOUT_S."""
    previous = None
    since = time.monotonic()
    while True:
        stateful_set = json.loads(kubectl(namespace, "get", "statefulset", "kvstore", "-o", "json"))
        pods = json.loads(kubectl(namespace, "get", "pods", "-l", "app.kubernetes.io/name=kvstore", "-o", "json"))
        action, subject = step = next_step(stateful_set, pods["items"])
        if action == "done":
            print("All pods are up to date and ready.")
            return
        description = f"restarting {subject}" if action == "restart" else f"waiting for {subject}"
        if step != previous:
            print(description, flush=True)
            previous = step
            since = time.monotonic()
        elif time.monotonic() - since > TIMEOUT_S:
            sys.exit(f"Timeout while {description}. No further pod was stopped. Check the pods, and run this again.")
        if action == "restart":
            evict(namespace, subject)
        time.sleep(POLL_S)


if __name__ == "__main__":
    if len(sys.argv) != 2 or not sys.argv[1][:1].isalnum():
        sys.exit("Usage: python3 deploy/kubernetes/rollout.py NAMESPACE")
    try:
        roll_out(sys.argv[1])
    except FileNotFoundError:
        sys.exit("kubectl is not installed, or is not on PATH.")
    except KeyboardInterrupt:
        sys.exit("Interrupted. Run this again to continue.")
