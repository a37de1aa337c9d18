"""Relates a result to the full name of its key, so that it can be passed to a client of another namespace."""

from kvstore.backends.namespace.store import NamespacedStore
from kvstore.backends.store import Store
from kvstore.errors import BadRequest
from kvstore.values import Versioned, Written


def namespace_of(store: Store) -> str:
    return store.namespace if isinstance(store, NamespacedStore) else ""


def with_namespace[Result](result: Result, store: Store) -> Result:
    """Record the namespace in the result of a write. It is not a field, so comparisons and pickles do not change."""
    if isinstance(result, Written):
        result.__dict__["_namespace"] = namespace_of(store)
    return result


def possible_keys(written: Written, namespace: str) -> list[str]:
    """Return the names that a written key may have in a namespace. Only a copied or unpickled result can have two."""
    origins = [written.__dict__["_namespace"]] if written.__dict__ else dict.fromkeys(["", namespace])
    full_keys = [origin + written.key for origin in origins]
    return [key.removeprefix(namespace) for key in full_keys if key.startswith(namespace) and key != namespace]


def reject_result_of_other_key(at_least: object, full_key: str) -> None:
    """Raise BadRequest if the argument certainly belongs to another key."""
    if not isinstance(at_least, Versioned):
        return
    origin = getattr(at_least, "_namespace", None)
    other_key = (origin or "") + at_least.key
    if not (full_key.endswith(other_key) if origin is None else full_key == other_key):
        detail = f"Invalid at_least: it is a version of {other_key!r}, but the key to read is {full_key!r}."
        raise BadRequest(detail, code="bad-parameter", parameter="at_least") from None
