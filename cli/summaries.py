"""The names and summaries of all commands, so that help and shell completion can list them without importing any."""

SUMMARIES_BY_HEADING = {
    "Run nodes": {
        "dev": "Run a development cluster on this machine.",
        "serve": "Run one node in the foreground.",
        "demo": "Demonstrate kvstore on a temporary three-node cluster.",
    },
    "Read and write keys": {
        "put": "Set KEY to VALUE.",
        "get": "Print the value of KEY.",
        "delete": "Delete KEY, or all keys with a prefix.",
        "list": "List the keys that start with PREFIX, in byte order.",
        "exists": "Check whether KEY exists, without fetching its value.",
        "count": "Count the keys that start with PREFIX.",
        "incr": "Atomically add to the integer at KEY.",
        "append": "Atomically append VALUE to the value of KEY.",
        "patch": "Change some fields of the JSON document at KEY.",
        "touch": "Set a new time to live for KEY.",
        "getset": "Atomically set KEY to VALUE and print the old value.",
        "txn": "Run a transaction on several keys atomically.",
        "watch": "Print changes to the keys with PREFIX, or run a command.",
    },
    "Coordinate programs": {
        "lock": "Acquire, renew, release, break and inspect locks.",
        "elect": "Elect a leader, and renew or give up leadership.",
        "vote": "Propose CANDIDATE in the vote NAME and print the winner.",
        "consul": "Serve Consul's key-value, session and transaction API.",
    },
    "Manage history and space": {
        "history": "Show who changed KEY or the keys with a prefix, when and how.",
        "rollback": "Restore an earlier value of KEY, or of all keys with a prefix.",
        "policy": "Set the history, size limit, quota and consistency of a prefix.",
        "usage": "Show what takes the space under PREFIX.",
    },
    "Administer a cluster": {
        "status": "Show the members of the cluster and their state.",
        "top": "Show live request rates, latencies and slow nodes.",
        "health": "Check that every endpoint is ready to serve requests.",
        "cluster": "Add, remove or replace members without downtime.",
        "token": "Create, list, extend, rotate and revoke access tokens.",
        "certs": "Create a CA and TLS certificates for nodes and clients.",
    },
    "Move data": {
        "backup": "Save a consistent snapshot of a running cluster.",
        "restore": "Load a backup into a new, empty cluster of any size.",
        "import": "Store the keys and values in FILE, or every file under DIR.",
        "export": "Write every key to a JSON Lines FILE, or as a file under DIR.",
        "copy": "Copy keys between files, clusters, backups and etcd.",
        "promote": "Promote a standby, so that no copy can overwrite it.",
        "demote": "Undo a promotion, so that copies can write to a store again.",
    },
    "Test a cluster": {
        "loadtest": "Run a load test, and write an HTML report.",
        "verify": "Check a store or a recorded history for consistency violations.",
    },
    "Find and repair faults": {
        "trace": "Read KEY and show where the request spent its time.",
        "replicas": "Show which nodes store KEY.",
        "repair": "Compare all replicas and repair their differences.",
        "check": "Check a stopped node's data directory for corruption.",
        "put-back": "Put back a database that a stopped node has set aside.",
    },
}
"""All commands, as `--help` lists them. A test checks that each summary is the first sentence of its command's help."""
SUMMARIES = {name: summary for section in SUMMARIES_BY_HEADING.values() for name, summary in section.items()}
