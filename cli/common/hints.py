"""Hints for the commands and options that people know from Redis, etcd and Consul.

This module is imported only after a usage error, so it adds nothing to the start-up time.
"""

from collections.abc import Sequence
from difflib import get_close_matches

_COMMAND_HINTS = {
    "set": "To set a key, run `kvstore put KEY VALUE`.",
    "setex psetex": "To set a key that expires, run `kvstore put KEY VALUE --ttl 30s`.",
    "setnx": "To set a key only if it does not exist, run `kvstore put KEY VALUE --create`.",
    "del rm remove unlink": "To delete keys, run `kvstore delete KEY` or `kvstore delete --prefix PREFIX`.",
    "flushall flushdb": "To delete every key, run `kvstore delete --prefix '' --all`.",
    "ls keys scan range": "To list keys, run `kvstore list PREFIX`. The prefix is plain text, without `*`.",
    "dbsize": "To count keys, run `kvstore count PREFIX`.",
    "ttl pttl": "To see when a key expires, run `kvstore get KEY -o json` and read `expires_in`.",
    "expire pexpire": "To set a key's time to live, run `kvstore touch KEY --ttl 30s`.",
    "persist": "To remove a key's expiry, run `kvstore touch KEY --ttl never`.",
    "incrby decr decrby": "To add to or subtract from a counter, run `kvstore incr KEY --by NUMBER`.",
    "mget": "To read several keys, run `kvstore list PREFIX --values` or `kvstore txn`.",
    "mset multi exec": "To change several keys atomically, run `kvstore txn`.",
    "subscribe psubscribe monitor": "To follow changes to keys, run `kvstore watch PREFIX`.",
    "lease session": "Keys and locks have their own time to live: see `kvstore put --ttl` and `kvstore lock run`.",
    "unlock": "To free a lock, run `kvstore lock release NAME TOKEN`, or `kvstore lock break NAME` without the token.",
    "kv": "Omit `kv`: the commands for keys are `kvstore put`, `get`, `delete`, `list`, `import` and `export`.",
    "member members operator": "To list members, run `kvstore status`. To change them, see `kvstore cluster --help`.",
    "join leave force-leave": "To change the members, run `kvstore cluster join NAME` or `kvstore cluster leave NAME`.",
    "endpoint info alarm": "To see the state of the nodes, run `kvstore status` or `kvstore health`.",
    "ping": "To check that the nodes are ready, run `kvstore health`.",
    "snapshot save bgsave": "To save a snapshot, run `kvstore backup FILE`. To load one, run `kvstore restore FILE`.",
    "dump": "To write keys to a file, run `kvstore export` or `kvstore backup`.",
    "make-mirror migrate": "To copy keys to another store, run `kvstore copy FROM TO`.",
    "user role auth acl": "Access is controlled with tokens: see `kvstore token --help`.",
    "compact compaction defrag": "Nodes reclaim disk space automatically. To limit history, see `kvstore policy`.",
    "undo revert": "To restore an earlier value, see `kvstore history KEY` and `kvstore rollback --help`.",
    "agent server start": "To run a node, use `kvstore serve`. For a development cluster, use `kvstore dev`.",
    "version": "To see the version, run `kvstore --version`.",
    "help": "To list the commands, run `kvstore --help`.",
}
"""The hint for each group of command names. The names in a group are separated by spaces."""

_PREFIX_IS_ARGUMENT = "Give the prefix as the argument, without an option: `kvstore {command} PREFIX`."
_OPTION_HINTS = (
    ("get", "--prefix --recurse", "To read all keys with a prefix, run `kvstore list PREFIX --values`."),
    ("get", "--keys-only --keys", "To list keys, run `kvstore list PREFIX`."),
    ("get", "--from-key", "To read a range of keys, run `kvstore list --start KEY --values`."),
    ("get", "--rev", "To read earlier values of a key, run `kvstore history KEY`."),
    ("get", "--count-only", "To count keys, run `kvstore count PREFIX`."),
    ("get", "--print-value-only", "`kvstore get KEY` prints only the value by default."),
    ("get, put, delete, list", "--write-out", "To choose the output format, use `-o json` or `-o table`."),
    ("list, count, watch, lock list", "--prefix --recurse", _PREFIX_IS_ARGUMENT),
    ("delete", "--recurse --recursive", "To delete all keys with a prefix, run `kvstore delete --prefix PREFIX`."),
    ("put", "--lease --ex --expire", "To set a key that expires, use `--ttl 30s`."),
    ("put", "--nx", "To set a key only if it does not exist, use `--create`."),
    ("put, delete", "--cas --modify-index", "To change a key only if it has a version, use `--if-match VERSION`."),
    ("put", "--prev-kv", "To set a key and print its old value, run `kvstore getset KEY VALUE`."),
)
"""Each entry has the commands, the options that they lack, and the hint."""


def command_hint(name: str, commands: Sequence[str]) -> str:
    """Return a sentence that names the equivalent of an unknown command or a similar name, or "" if there is none."""
    name = name.lower()
    for names, hint in _COMMAND_HINTS.items():
        if name in names.split():
            return hint
    similar = get_close_matches(name, commands, n=1, cutoff=0.7)
    return f"Did you mean `kvstore {similar[0]}`?" if similar else ""


def option_hint(command: str, option: str) -> str:
    """Return a sentence that names the equivalent of an option that a command lacks, or "" if there is none."""
    for commands, options, hint in _OPTION_HINTS:
        if command in commands.split(", ") and option in options.split():
            return hint.format(command=command)
    return ""
