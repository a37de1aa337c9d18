"""Recognizes the errors of nodes of older releases after which a request should go to another node."""

from __future__ import annotations

from kvstore.api.operations import APPEND
from kvstore.api.paths import BATCH, LISTING, TXN
from kvstore.backends.cluster.node_request import Request
from kvstore.errors import KvstoreError


def may_mistake_retry(request: Request, error: KvstoreError) -> bool:
    """Return True if an `idempotency-key-reused` error may be false.

    Nodes of older releases include their own settings in the hash that identifies a request. Such a node can mistake a
    retry for a different request if the first attempt went to a node with other settings.
    """
    depends_on_settings = request.path in (TXN, BATCH, LISTING) or request.path.startswith(APPEND.path)
    return depends_on_settings and error.code == "idempotency-key-reused" and "fingerprint_version" not in error.fields
