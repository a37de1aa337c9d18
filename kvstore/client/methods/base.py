"""What the methods of clients and sessions share: the default call options, and access to the backend."""

from typing import Any

from msgspec.structs import replace

from kvstore.backends.arguments import optional, to_idempotency_key, to_replica_count, to_seconds, to_text
from kvstore.backends.store import CallOptions, StoreOpener
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.errors import Exists, VersionMismatch
from kvstore.values import Consistency, Count, Duration, Get, TxnStep


class ClientBase:
    """Holds the defaults of a client or session, and combines them with the arguments of each call."""

    _open_store: StoreOpener

    def __init__(self, consistency: Consistency | None, session: SessionVersions | None = None) -> None:
        self._consistency: Any = optional(to_text, "consistency", consistency)
        self._session = session
        self._default_options = CallOptions(self._consistency, session=session)
        self._strong_options = CallOptions("strong", session=session)

    def _ignore_policy_r(self) -> None:
        """Set CallOptions.ignores_policy_r for all later calls. Only kvstore's own tools do so."""
        self._default_options = replace(self._default_options, ignores_policy_r=True)
        self._strong_options = replace(self._strong_options, ignores_policy_r=True)

    def _call_options(
        self,
        consistency: Consistency | None,
        timeout: Duration | None,
        idempotency_key: str | None = None,
        *,
        r: Count | None = None,
        w: Count | None = None,
    ) -> CallOptions:
        if timeout is None and idempotency_key is None and r is None and w is None and consistency in (None, "strong"):
            return self._strong_options if consistency else self._default_options
        level: Any = optional(to_text, "consistency", consistency or self._consistency)
        return CallOptions(
            level,
            optional(to_replica_count, "r", r),
            optional(to_replica_count, "w", w),
            optional(to_seconds, "timeout", timeout),
            optional(to_idempotency_key, "idempotency_key", idempotency_key),
            session=self._session,
            ignores_policy_r=self._default_options.ignores_policy_r,
        )


def exists_as_version_mismatch[Result](operation: TxnStep, result: Result) -> Result | VersionMismatch:
    """Convert an Exists error to VersionMismatch if the operation had `if_match=None`. Return other results unchanged.

    A caller who passes the result of get() as `if_match` then has to catch only one error, whether or not the key
    existed.
    """
    if not isinstance(result, Exists) or isinstance(operation, Get) or operation.if_match is not None:
        return result
    detail = f"{result.detail} if_match=None requires that the key does not exist. Omit if_match to overwrite the key."
    return VersionMismatch(detail, status=result.status, receipt=result.receipt, **result.fields)
