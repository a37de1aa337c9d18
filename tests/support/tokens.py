"""A root token for tests, and HTTP requests that authenticate with a token."""

import json
from contextlib import closing

from tests.support.cluster_harness import ClusterHarness
from tests.support.http_client import Client, HttpResponse

ROOT_TOKEN = "the-root-token-of-these-tests"


def call_with_token(
    cluster: ClusterHarness, node: str, token: str, method: str, path: str, **body: object
) -> HttpResponse:
    """Send one request to the node with a bearer token. The keyword arguments become the JSON body."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with closing(Client(cluster.http_address(node))) as client:
        return client.call(method, path, json.dumps(body).encode() if body else None, headers)
