"""Tests that the running sums of a file follow exactly the keys and histories under each quota."""

import kvstore

LONG = "long/" + "x" * 1_000
PREFIXES = ["a/", "a/b/", LONG, "z/"]


def usage_after_writes(path, quotas_come_first):
    with kvstore.open(path) as db:
        db.set_policy("", keep_versions=5)
        for prefix in ["m/", *PREFIXES] if quotas_come_first else ():
            db.set_policy(prefix, keys_max=100)
        for value in ("one", "three"):
            for key in ("0", "a/1", "a/b/1", "a/c", "k/1", f"{LONG}1", "m/1", "z/1", "zz"):
                db.put(key, value)
        db.remove_policy("m/")
        for prefix in PREFIXES:
            db.set_policy(prefix, keys_max=100)
        return {policy.prefix: (policy.keys_used, policy.bytes_used) for policy in db.policies() if policy.prefix}


def test_running_sums_of_nested_distant_and_long_prefixes_equal_a_new_count(tmp_path):
    running, counted = (usage_after_writes(tmp_path / str(first), first) for first in (True, False))
    assert running == counted
    assert [keys for keys, _ in running.values()] == [3, 1, 1, 1]
    assert all(size > keys * len(f"{prefix}1three") for prefix, (keys, size) in running.items())
