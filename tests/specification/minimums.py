"""How often each rule and each kind of result must occur in a full run. One occurrence would prove little."""

from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from tests.specification.machine import Rule, rules_of
from tests.specification.machines import AREAS, machine_class
from tests.specification.rules.commands.formats import FORMATS
from tests.specification.rules.quorums.calls import CALLS

RULE_MIN = 8
CALLER_MIN = 3
"""Each rule also runs this often with a restricted token, and through each client. Each method is called as often."""
RESULTS = {
    "operation_at_a_level": {"result NeedsStrong": 10, "result VersionMismatch": 10},
    "atomic_operation": {f"result {error}": 5 for error in ("NotANumber", "OutOfRange", "TooLarge")},
    "transaction": {"result ValueMismatch": 10},
    "expire_a_value": {"call that meets an expired value": 60},
    "create": {"result Exists": 10},
    "retry": {"result BadRequest": 10},
    "lose_response_to_a_write": {"lost response": 20},
    "read_pages": {"further page": 10},
    "plan_rollback": {
        **{"plan must say nothing": 100, "plan must say put": 50, "plan must say delete": 25},
        "plan may say unknown": 20,
    },
    "roll_back_registered_key": {"plan must say owned": 3},
    "prefix_history": {"gap off": 5, "gap trimmed": 5, "gap erased": 3},
    "lengthen_history": {"long history": 20},
    "set_quota": {"result QuotaExceeded": 15},
    "acquire": {"result LockHeld": 10, "result LockLost": 10},
    "return_as_stale_holder": {"result Fenced": 10},
    "watch_a_key_disappear": {"event put": 100, "event delete": 20, "event expire": 10},
    "resume_watch": {"change during a gap": 10},
    "wait_for_own_write": {f"on_change for a {kind} key": 10 for kind in ("new", "changed", "removed")},
    "outgrow_mirror": {"mirror that outgrows its limit": 3},
    "copy": {"copy into a target with keys": 10},
    "change_at_site": {"change that waits behind another": 5},
    "import_file": {f"import of {name}": 3 for name in FORMATS},
    "write_request": {"replayed request": 10},
    "read_request": {"status 304": 5},
    "consul_pass_lock_on": {"consul lock: lock delay": 5, "consul lock: lock is already held": 5},
    "consul_blocking_query": {"blocking query that wakes": 5},
    "try_every_quorum": {f"quorums of {call}": 1 for call in CALLS},
    "move_session_to_site": {"session refused at the site": 3},
}
"""What must occur besides the rules, under the rule that is most likely to produce it."""
RESULTS_ON_NODES = {
    "wait_for_own_write": {"mirror awaits a weak write": 5},
    "change_policy_during_writes": {"write during a policy change": 20},
    "back_up": {"incremental backup read": 10},
    "put": {"result NotAllowed": 100},
}
ON_SLOW_STORES = {
    "etcd": {
        "locks": ("return_as_stale_holder", "queue_for_lock", "run_command_under_lock"),
        "mirrors": ("read_mirrors_in_outage",),
        "watches": ("resume_watch", "watch_a_key_disappear"),
    },
    "cluster": {"clocks": ("vote_after_a_correction",)},
    "large": {"clocks": ("write_after_a_correction",)},
}
"""These stores are too slow for all minimums. The listed rules reach code there that no other store runs."""
ONLY_ON_NODES = {
    "lose_response_to_a_write",
    "lose_response_to_a_lock_request",
    "retry_after_a_long_outage",
    "exceed_token_rate",
    "use_cache_during_outage",
    "rotate_backups",
    "create_token",
    "list_tokens",
    "revoke_token",
    "outlive_token",
    "renew_token",
    "rotate_during_lock_wait",
    "retry_after_rotation",
    "abandon_token",
    "follow_across_restore",
    "restore_revoked_token",
    "operation_on_all_replicas",
    "restore_over_keys",
    "whoami_command",
}
ONLY_ON_CLUSTERS = {
    "ask_before_stopping_nodes",
    "read_within_the_bound_without_a_quorum",
    "change_policy_without_a_member",
    "try_every_quorum",
    "edit_on_both_sides_of_a_partition",
    "start_ahead_while_a_member_is_down",
    "retry_safely_at_a_clock_that_is_ahead",
    "start_behind_while_a_member_is_down",
    "roll_back_after_a_short_jump",
    "restore_after_a_recovery",
}


class Requirement(NamedTuple):
    name: str
    minimum: int
    area: str
    rule: str


def shortfalls(store: str, area: str, seen: Counter[str]) -> Iterator[Requirement]:
    return (each for each in _requirements(store) if each.area == area and seen[each.name] < each.minimum)


def _requirements(store: str) -> Iterator[Requirement]:
    for area, names in ON_SLOW_STORES.get(store, {}).items():
        yield from (Requirement(f"rule {name}", CALLER_MIN, area, name) for name in names)
    for name, (rule, area) in _rules(store).items():
        results = RESULTS.get(name, {}) | (RESULTS_ON_NODES.get(name, {}) if store == "node" else {})
        yield from (Requirement(result, minimum, area, name) for result, minimum in results.items())
        yield Requirement(f"rule {name}", RULE_MIN, area, name)
        yield from (Requirement(f"method {method}", CALLER_MIN, area, name) for method in rule.methods)
        if rule.has_caller and store != "file":
            yield Requirement(f"rule {name} with a token", CALLER_MIN, area, name)
        if rule.has_caller and rule.methods:
            yield Requirement(f"rule {name} synchronously", CALLER_MIN, area, name)
            yield Requirement(f"rule {name} asynchronously", CALLER_MIN, area, name)


@cache
def _rules(store: str) -> dict[str, tuple[Rule, str]]:
    """Return the rules that must occur on a store, each with the first area that has it.

    The other stores repeat the same rules, and are too slow for any minimum.
    """
    rules: dict[str, tuple[Rule, str]] = {}
    for area in AREAS:
        for name, rule in rules_of(machine_class(area)).items():
            rules.setdefault(name, (rule, area))
    del rules["run_command_under_lock"]  # It needs real time.
    on_cluster = {name: each for name, each in rules.items() if each[1] == "outages" or name in ONLY_ON_CLUSTERS}
    others = {name: each for name, each in rules.items() if name not in on_cluster}
    on_file = {name: each for name, each in others.items() if name not in ONLY_ON_NODES and each[1] != "http"}
    on_node = {name: each for name, each in others.items() if each[1] not in ("adapters", "consul", "commands")}
    return {"file": on_file, "node": on_node, "cluster": on_cluster}.get(store, {})
