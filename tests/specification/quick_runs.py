"""The runs of `make test-all`, which must catch every mutant. `make test` runs a sample of them."""

SEED = 1
QUORUM_EXAMPLES = 20
"""The calls that take `r` or `w` are divided among this many examples."""
EXAMPLES = {
    "file": {
        **{"keys": 8, "history": 8, "locks": 4, "watches": 4, "copies": 3, "backups": 2, "everything": 2},
        **{"adapters": 15, "consul": 5, "commands": 10, "quotas": 3, "forgetting": 2, "mirrors": 2},
        "clocks": 1,
        "staleness": 2,
        "patches": 4,
        "patch-quotas": 2,
        "consistency-policies": 1,
    },
    "node": {
        **{"keys": 10, "history": 9, "locks": 5, "watches": 5, "copies": 3, "backups": 3, "everything": 2},
        **{"adapters": 2, "consul": 2, "commands": 5, "http": 7, "tokens": 1, "quotas": 3, "forgetting": 1},
        "cache-outages": 1,
        "mirrors": 2,
        "policy-changes": 2,
        "clocks": 1,
        "staleness": 2,
        "patches": 4,
        "patch-quotas": 2,
    },
    "cluster": {
        **{"keys": 2, "outages": 5, "history": 2, "locks": 2, "forgetting": 1, "watches": 1, "everything": 1},
        "mirrors": 1,
        "policy-changes": 1,
        "consistency-policies": 3,
        "availability": 1,
        "clocks": 1,
        "staleness": 2,
        "patches": 4,
        "patch-quotas": 2,
        "patch-outages": 1,
        "quorums": QUORUM_EXAMPLES,
    },
    "large": {"keys": 2, "everything": 1, "clocks": 1, "quorums": QUORUM_EXAMPLES},
    "etcd": {"keys": 3, "locks": 2, "watches": 2, "copies": 1, "mirrors": 1, "patches": 1},
    "namespaced-file": {"keys": 1, "history": 1, "locks": 1, "watches": 1, "quotas": 1},
}
"""The least number of examples for each store and area."""

QUICK_AREAS = {
    "file": tuple(EXAMPLES["file"]),
    "node": ("http", "tokens", "cache-outages", "policy-changes"),
    "cluster": ("outages", "quorums", "availability", "patch-outages"),
    "etcd": ("keys",),
    "namespaced-file": ("keys", "locks"),
}
"""`make test` runs the first example of each of these areas."""

WITHOUT_NAMESPACES = ("adapters", "availability", "backups", "cache-outages", "commands", "copies", "http", "quorums")
"""These areas reach a store through its address, which cannot name a namespace."""
ALL_EXAMPLES = EXAMPLES | {
    f"namespaced-{store}": {area: count for area, count in areas.items() if area not in WITHOUT_NAMESPACES}
    for store, areas in EXAMPLES.items()
    if not store.startswith("namespaced-")
}
"""`make campaign` repeats the runs in a namespace."""
