"""The clients that a flood must not harm: a lock holder, a registration, a Consul session and a health check.

They run in a process of their own, because the process that sends a flood is too busy to renew anything in time.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import cycle
from typing import Any
from urllib.request import Request, urlopen

import kvstore
from kvstore.backends.credentials import Credentials
from kvstore.loadtest.fresh_cluster import start_process

TTL_S = 5
SESSION_TTL = "10s"
"""The shortest TTL that Consul allows."""
PAUSE_S = 0.5
"""The time between two health checks, and between two renewals of the session."""
CHECK_TIMEOUT_S = 2.0
"""A health check opens a new connection, and has as long for that as in deploy/proxies/haproxy.cfg."""


@dataclass(frozen=True)
class Access:
    """Where the cluster is, and what a client needs to use it."""

    urls: list[str]
    token_file: str
    ca: str | None
    gateway_port: int


@dataclass(frozen=True)
class Harm:
    is_lock_kept: bool
    is_registration_kept: bool
    failed_session_renewals: int
    failed_checks: int
    checks: int


@contextmanager
def consul_gateway(access: Access) -> Iterator[None]:
    """Run a gateway for the cluster, and wait until it serves."""
    flags = ["--endpoints", ",".join(access.urls), "--token-file", access.token_file]
    flags += ["--caller-token-file", access.token_file]  # Its only caller has this token anyway.
    flags += ["--listen", f"127.0.0.1:{access.gateway_port}", *(["--ca", access.ca] if access.ca else [])]
    with start_process([sys.executable, "-m", "kvstore", "consul", *flags]) as gateway:
        try:
            while not _succeeds(lambda: _create_session(access)):
                if gateway.poll() is not None:
                    sys.exit("The Consul gateway did not start.")
                time.sleep(0.1)
            yield
        finally:
            gateway.terminate()


def stand_by(access: Access, ready: Any, is_over: Any) -> Harm:
    """Hold a lock, a registration and a session from the event `ready` until the event `is_over`."""
    tls = Credentials(ca=access.ca).context() if access.ca else None
    urls = cycle(access.urls)
    session = _create_session(access)

    def repeat(attempt: Callable[[], object]) -> list[bool]:
        results = []
        while not is_over.wait(PAUSE_S):
            results.append(_succeeds(attempt))
        return results

    with (
        kvstore.connect(access.urls, token_file=access.token_file, ca=access.ca) as client,
        ThreadPoolExecutor() as pool,
    ):
        is_lock_kept = False
        with (
            client.register("bystander", "up", ttl=TTL_S) as registration,
            suppress(kvstore.LockLost),
            client.lock("bystander", ttl=TTL_S) as lock,
        ):
            ready.set()
            checks = pool.submit(repeat, lambda: urlopen(f"{next(urls)}/readyz", None, CHECK_TIMEOUT_S, context=tls))
            renewals = pool.submit(repeat, lambda: _put_at_gateway(access, f"renew/{session}", {}))
            is_registered = []
            while not is_over.wait(0.05):
                is_registered.append(registration.is_registered)
            is_lock_kept = lock.is_held
    return Harm(
        is_lock_kept,
        all(is_registered),
        renewals.result().count(False),
        checks.result().count(False),
        len(checks.result()),
    )


def _create_session(access: Access) -> str:
    return str(_put_at_gateway(access, "create", {"TTL": SESSION_TTL})["ID"])


def _put_at_gateway(access: Access, path: str, fields: dict[str, str]) -> Any:
    url = f"http://127.0.0.1:{access.gateway_port}/v1/session/{path}"
    headers = Credentials(token_file=access.token_file).headers()
    with urlopen(Request(url, json.dumps(fields).encode(), headers, method="PUT"), timeout=TTL_S) as response:
        return json.load(response)


def _succeeds(attempt: Callable[[], object]) -> bool:
    try:
        attempt()
    except OSError:
        return False
    return True
