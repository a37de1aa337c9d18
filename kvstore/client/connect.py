"""The functions that create a client from an address."""

import os
from collections.abc import Iterable

from kvstore.backends.arguments import to_seconds
from kvstore.backends.credentials import Credentials, File
from kvstore.backends.store import TIMEOUT_S, Store
from kvstore.client.async_client import AsyncClient
from kvstore.client.stores import resolve_address, resolve_follow_members, store_for_address
from kvstore.client.sync.client import Client
from kvstore.values import Consistency, Duration


def connect(
    endpoints: str | Iterable[str] | None = None,
    *,
    timeout: Duration = TIMEOUT_S,
    consistency: Consistency | None = None,
    routing: bool = True,
    idempotent: bool = True,
    follow_members: bool | None = None,
    token: str | None = None,
    token_file: File | None = None,
    ca: File | None = None,
    cert: File | None = None,
    key: File | None = None,
) -> Client:
    """Create a client for a kvstore cluster, for etcd or for a local file.

    The client does not connect until its first request. `async with kvstore.connect(...) as client` gives an
    `AsyncClient` instead of a `Client`.

    Args:
        endpoints: The addresses of one or more nodes, as a list or a comma-separated string. Each address has the form
            `http://HOST:PORT`, `https://HOST:PORT` or `HOST:PORT`. Use `file:PATH` for a local file, and
            `etcd://HOST,HOST` for etcd (see docs/guides/backends.md). The default is the address in
            `KVSTORE_ENDPOINTS` or the file in `KVSTORE_FILE`. If both variables are unset or empty, it is the nodes of
            `kvstore dev`, at 127.0.0.1 on ports 7001 to 7003.
        timeout: The default time limit of each call, including retries: seconds, a `timedelta` or text such as "5s".
        consistency: The default consistency level of each call: "strong", "weak" or "eventual". With None, the nodes'
            default level applies.
        routing: If True, the client learns where keys are placed, and sends each request to a near node that does not
            have to forward it. With `routing=False`, the client uses the first node that responds.
        idempotent: If True, each strong write carries a generated idempotency key, so that the client can safely resend
            it. Otherwise a lost response raises `OutcomeUnknown`.
        follow_members: If True, the client also uses the addresses that the cluster's members advertise, and follows
            the members as nodes are added, replaced and removed. The default is `KVSTORE_FOLLOW_MEMBERS`, or else
            False. It has no effect on a local file, on etcd, or on a proxy's address with a path.
        token: The access token, for nodes that require authentication. The default is `KVSTORE_TOKEN`.
        token_file: The path of a file that contains the access token. The default is `KVSTORE_TOKEN_FILE`. The client
            reloads the token file and the TLS files when they change.
        ca: The path of a PEM file with the CA certificates to trust. The default is `KVSTORE_CA`, or else the system's
            CAs.
        cert: The path of a PEM file with a client certificate, for nodes that require one. The default is
            `KVSTORE_CERT`.
        key: The path of a PEM file with the private key of `cert`, if `cert` does not contain it. The default is
            `KVSTORE_KEY`.

    Returns:
        A synchronous client, which any number of threads can share.

    Raises:
        ValueError: An address or an environment variable is invalid, the two variables select different stores, or a
            token or TLS file cannot be used.
    """
    credentials = Credentials.resolve(os.environ, token=token, token_file=token_file, ca=ca, cert=cert, key=key)
    store = _create_store(endpoints, credentials, timeout, follow_members, routing=routing, idempotent=idempotent)
    return Client(store, consistency=consistency)


def connect_async(
    endpoints: str | Iterable[str] | None = None,
    *,
    timeout: Duration = TIMEOUT_S,
    consistency: Consistency | None = None,
    routing: bool = True,
    idempotent: bool = True,
    follow_members: bool | None = None,
    token: str | None = None,
    token_file: File | None = None,
    ca: File | None = None,
    cert: File | None = None,
    key: File | None = None,
) -> AsyncClient:
    """Create an asynchronous client for a kvstore cluster, for etcd or for a local file.

    The client does not connect until its first request.

    Args:
        endpoints: The addresses of one or more nodes, as a list or a comma-separated string. Each address has the form
            `http://HOST:PORT`, `https://HOST:PORT` or `HOST:PORT`. Use `file:PATH` for a local file, and
            `etcd://HOST,HOST` for etcd (see docs/guides/backends.md). The default is the address in
            `KVSTORE_ENDPOINTS` or the file in `KVSTORE_FILE`. If both variables are unset or empty, it is the nodes of
            `kvstore dev`, at 127.0.0.1 on ports 7001 to 7003.
        timeout: The default time limit of each call, including retries: seconds, a `timedelta` or text such as "5s".
        consistency: The default consistency level of each call: "strong", "weak" or "eventual". With None, the nodes'
            default level applies.
        routing: If True, the client learns where keys are placed, and sends each request to a near node that does not
            have to forward it. With `routing=False`, the client uses the first node that responds.
        idempotent: If True, each strong write carries a generated idempotency key, so that the client can safely resend
            it. Otherwise a lost response raises `OutcomeUnknown`.
        follow_members: If True, the client also uses the addresses that the cluster's members advertise, and follows
            the members as nodes are added, replaced and removed. The default is `KVSTORE_FOLLOW_MEMBERS`, or else
            False. It has no effect on a local file, on etcd, or on a proxy's address with a path.
        token: The access token, for nodes that require authentication. The default is `KVSTORE_TOKEN`.
        token_file: The path of a file that contains the access token. The default is `KVSTORE_TOKEN_FILE`. The client
            reloads the token file and the TLS files when they change.
        ca: The path of a PEM file with the CA certificates to trust. The default is `KVSTORE_CA`, or else the system's
            CAs.
        cert: The path of a PEM file with a client certificate, for nodes that require one. The default is
            `KVSTORE_CERT`.
        key: The path of a PEM file with the private key of `cert`, if `cert` does not contain it. The default is
            `KVSTORE_KEY`.

    Returns:
        An asynchronous client, for use on one event loop at a time.

    Raises:
        ValueError: An address or an environment variable is invalid, the two variables select different stores, or a
            token or TLS file cannot be used.
    """
    credentials = Credentials.resolve(os.environ, token=token, token_file=token_file, ca=ca, cert=cert, key=key)
    store = _create_store(endpoints, credentials, timeout, follow_members, routing=routing, idempotent=idempotent)
    return AsyncClient(store, consistency=consistency)


def _create_store(
    endpoints: str | Iterable[str] | None,
    credentials: Credentials,
    timeout: Duration,
    follow_members: bool | None,
    **options: bool,
) -> Store:
    address, timeout_s = resolve_address(endpoints, os.environ, credentials), to_seconds("timeout", timeout)
    follow_members = resolve_follow_members(follow_members, os.environ)
    return store_for_address(address, credentials, timeout_s=timeout_s, follow_members=follow_members, **options)
