"""Sets up access tokens for a local cluster: a root token for its nodes, and an ordinary token for its clients."""

import secrets
from collections.abc import Sequence
from pathlib import Path

import orjson

from kvstore.api.paths import TOKENS, WHOAMI
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.credentials import Credentials
from kvstore.errors import KvstoreError
from kvstore.output_files import replacing
from kvstore.tools.local.cluster import ClusterFailed

OFFLINE = "24h"
"""How long a node without a quorum accepts the clients' token. This is longer than any test or benchmark."""
TIMEOUT_S = 20.0
"""The timeout of each request. It is long, because nodes that have just started can be slow on a busy machine."""


def write_root_token(directory: Path) -> Credentials:
    """Write a random root token to a file that only this user can read, and return credentials that name the file."""
    path = directory.absolute() / "root.token"
    with replacing(path, 0o600) as file:
        file.write(secrets.token_hex(32).encode())
    return Credentials(token_file=str(path))


async def create_offline_token(
    urls: Sequence[str], root: Credentials, prefix: str = "", *, admin: bool = False
) -> Credentials:
    """Create a token that may read, write and lock under a prefix, and that also works on a node without a quorum.

    With `admin`, it may also manage the policies there. Every node has accepted the token when this function returns.
    Raises ClusterFailed if a request fails.
    """
    allow = [f"{permission}:{prefix}" for permission in ("read", "write", "lock", *["admin"] * admin)]
    body = orjson.dumps({"name": "clients", "allow": allow, "offline": OFFLINE})
    request = Request("POST", TOKENS, headers={"Content-Type": "application/json"}, body=body, is_timed=False)
    try:
        async with Nodes(urls, root) as nodes:
            credentials = Credentials(token=(await nodes.send(request, TIMEOUT_S)).json()["token"])
        async with Nodes(urls, credentials) as nodes:
            for url in urls:
                await nodes.get_json(WHOAMI, only=url, timeout_s=TIMEOUT_S)
    except KvstoreError as error:
        raise ClusterFailed(f"Cannot create an access token: {error}") from error
    return credentials
