"""A replicated key-value store with tunable consistency, transactions, watches, locks and leader election.

    import kvstore

    with kvstore.connect(["http://127.0.0.1:7001", "http://127.0.0.1:7002"]) as client:
        client.put("greeting", "hello")
        print(client.get("greeting").text)

    async with kvstore.connect([...]) as client:    # the same methods, with await
        await client.put("greeting", "hello")

    with kvstore.open("app.db") as db:              # the same methods on a local file, without a server
        db.put("greeting", "hello")

Start with `help(kvstore.connect)` and `help(kvstore.Client)`. The full reference is docs/reference/python.md.

The marker PYTEST_DONT_REWRITE keeps pytest from warning when a program imports kvstore before it starts pytest.
"""

# Each public name is imported on first use, so that a node does not load the client. Type checkers read __init__.pyi.
_EXPORTS_BY_MODULE = {
    "kvstore.client.connect": ("connect", "connect_async"),
    "kvstore.client.open_file": ("open", "open_async"),
    "kvstore.client.sync.client": ("Client", "Session"),
    "kvstore.client.locks.sync_locks": ("Election", "Lock"),
    "kvstore.client.session": ("AsyncSession",),
    "kvstore.client.async_client": ("AsyncClient",),
    "kvstore.client.locks.async_locks": ("AsyncElection", "AsyncLock"),
    "kvstore.client.locks.observer": ("AsyncObserver", "Observer"),
    "kvstore.client.watches.watch": ("AsyncWatch", "Watch"),
    "kvstore.client.mirrors.mirror": ("AsyncMirror", "Mirror"),
    "kvstore.client.mirrors.contents": ("MirroredValue",),
    "kvstore.client.mirrors.reads": ("MirrorSnapshot",),
    "kvstore.client.registration": ("AsyncRegistration", "Registration"),
    "kvstore.backends.events": ("Event", "PutEvent", "RemovalEvent"),
    "kvstore.values.arguments": ("Consistency", "Count", "Duration", "Fence"),
    "kvstore.values.results": (
        *("Decision", "Entry", "EntryWithValue", "Holder", "Leader", "LockInfo", "Receipt", "Value", "Written"),
        "LowerBound",
    ),
    "kvstore.values.history": ("HistoryChange", "HistoryEntry", "HistoryGap", "Policy", "RollbackStep"),
    "kvstore.values.operations": (
        "Append",
        "Compare",
        "Delete",
        "Get",
        "GetSet",
        "Incr",
        "Operation",
        "Patch",
        "Put",
        "Touch",
    ),
    "kvstore.errors": (
        *("BadFence", "BadRequest", "ConditionFailed", "DiskFull", "Exists", "Fenced", "KvstoreError", "LockHeld"),
        *("LockLost", "NeedsStrong", "NoNodeReachable", "NotAllowed", "NotApplied", "OutcomeUnknown", "Overloaded"),
        *("QuorumUnavailable", "ReadFailed", "ReadTimedOut", "TooLarge", "Unavailable", "VersionMismatch"),
        *("NotANumber", "NotFound", "OutOfRange", "QuotaExceeded", "Unsupported", "ValueMismatch", "VersionLost"),
        "NotAnObject",
    ),
}
_MODULE_BY_NAME = {name: module for module, names in _EXPORTS_BY_MODULE.items() for name in names}

__all__ = [*sorted(_MODULE_BY_NAME)]  # noqa: PLE0604 - the names are all strings


def __getattr__(name: str) -> object:
    if name == "__version__":
        from importlib.metadata import version  # noqa: PLC0415 - keeps `import kvstore` fast

        return version("kvstore")
    module = _MODULE_BY_NAME.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import importlib  # noqa: PLC0415 - keeps `import kvstore` fast

    value = globals()[name] = getattr(importlib.import_module(module), name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULE_BY_NAME, "__version__"})
