"""Functions that read a node's liveness, readiness, health flags and metrics over HTTP."""

from tests.support.http_client import Client, NoResponse


def is_up(client: Client) -> bool:
    """Return whether the node responds to its liveness probe."""
    try:
        return client.call("GET", "/livez").status == 200
    except NoResponse:
        return False


def unready_reasons(client: Client) -> str:
    """Return the reasons why the node is not ready, or an empty string if it is ready."""
    response = client.call("GET", "/readyz")
    assert response.status == (503 if response.json()["reasons"] else 200)
    return "; ".join(response.json()["reasons"])


def health_flags(client: Client, name: str) -> str:
    """Return the named member's health flags as the client's node sees them, joined into one string."""
    members = client.call("GET", "/v1/cluster").json()["members"]
    return "; ".join(next(member["unfit"] for member in members if member["name"] == name))


def metric(client: Client, name: str) -> float | None:
    """Return the value of the metric's first series, or None if the node does not respond or has no such series."""
    try:
        lines = client.call("GET", "/metrics").body.decode().splitlines()
    except NoResponse:
        return None
    return next((float(line.split()[-1]) for line in lines if line.startswith((name + " ", name + "{"))), None)
