"""A builder of `/v1/cluster` responses for tests of the command line."""

from typing import Any


def overview_json(node: str, **fields: Any) -> dict[str, Any]:
    """Return the response of `/v1/cluster` from one node of a three-node cluster."""
    members = [{"name": f"n{i}", "slot": i, "state": "alive", "http": f"n{i}:7001"} for i in (1, 2, 3)]
    return {"node": node, "cluster_id": "c", "epoch": 1, "n": 3, "members": members, **fields}
