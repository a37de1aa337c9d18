"""kvstore: a replicated key-value store with tunable consistency, locks and votes.

    import kvstore

    with kvstore.connect(["http://127.0.0.1:7001", "http://127.0.0.1:7002"]) as client:
        client.put("greeting", "hello")
        print(client.get("greeting").text)

    async with kvstore.connect([...]) as client:    # the same methods, awaited
        await client.put("greeting", "hello")

    with kvstore.open("app.db") as db:              # the same again, over one file of this machine
        db.put("greeting", "hello")

Names are imported when they are first used: a node that is started pays for no client. Type checkers find them in
__init__.pyi.
"""

from __future__ import annotations

_EXPORTS_BY_MODULE = {
    "kvstore.client.connect": ("connect", "connect_async"),
    "kvstore.client.open_file": ("open", "open_async"),
    "kvstore.client.sync_client": ("Client", "Session"),
    "kvstore.client.sync_locks": ("Election", "Lock"),
    "kvstore.client.session": ("AsyncSession",),
    "kvstore.client.async_client": ("AsyncClient",),
    "kvstore.client.locks": ("AsyncElection", "AsyncLock"),
    "kvstore.client.watch": ("AsyncWatch", "Watch"),
    "kvstore.backends.events": ("Event",),
    "kvstore.values": (
        *("Consistency", "Count", "Decision", "Delete", "Entry", "Fence", "Get", "Holder", "Leader", "LockInfo"),
        *("Operation", "Put", "Receipt", "Value", "Written"),
        *("Append", "Compare", "GetSet", "Incr", "Touch"),
    ),
    "kvstore.errors": (
        *("BadFence", "BadRequest", "ConditionFailed", "DiskFull", "Exists", "Fenced", "KvstoreError", "LockHeld"),
        *("LockLost", "NeedsStrong", "NoNodeReachable", "NotAllowed", "NotApplied", "OutcomeUnknown", "Overloaded"),
        *("QuorumUnavailable", "ReadFailed", "ReadTimedOut", "TooLarge", "Unavailable", "VersionMismatch"),
        *("NotANumber", "NotFound", "OutOfRange", "Unsupported", "ValueMismatch", "VersionLost"),
    ),
}
_MODULE_BY_NAME = {name: home for home, names in _EXPORTS_BY_MODULE.items() for name in names}

__all__ = [*sorted(_MODULE_BY_NAME)]  # noqa: PLE0604 - all of them are texts


def __getattr__(name: str) -> object:
    module = _MODULE_BY_NAME.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import importlib  # noqa: PLC0415 - see above

    value = globals()[name] = getattr(importlib.import_module(module), name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULE_BY_NAME})
