import pytest

from kvstore.cluster.model.policies import Policy, PolicyTable, PolicyUpdate
from kvstore.cluster.model.policy_loss import ANY_LOSS, loss_of, unaccepted_loss

PARENT, OWN, CHILD = b"a/", b"a/b/", b"a/b/c/"
CASES = {
    "first policy": ([], Policy(5, 100), False),
    "fewer versions": ([(OWN, Policy(5))], Policy(4), True),
    "higher limits": ([(OWN, Policy(5, 100))], Policy(6, 101), False),
    "more versions for less time": ([(OWN, Policy(5, 100))], Policy(6, 99), True),
    "new time limit": ([(OWN, Policy(5))], PolicyUpdate(keep_for_ms=100), True),
    "time limit removed": ([(OWN, Policy(5, 100))], PolicyUpdate(keep_for_ms=0), False),
    "only time limit left": ([(OWN, Policy(5, 100))], PolicyUpdate(keep_versions=0), False),
    "turned off": ([(OWN, Policy(5, keys_max=1))], PolicyUpdate(keep_versions=0), True),
    "removed": ([(OWN, Policy(5))], None, True),
    "overrides parent": ([(PARENT, Policy(5))], Policy(4), True),
    "quota under parent": ([(PARENT, Policy(5))], Policy(keys_max=1), False),
    "inherits less": ([(PARENT, Policy(9, 100)), (OWN, Policy(5))], None, True),
    "inherits more": ([(PARENT, Policy(9)), (OWN, Policy(5))], None, False),
    "child keeps its limits": ([(CHILD, Policy(9))], Policy(5), False),
    "left by child": ([(CHILD, Policy(9)), (CHILD, None)], Policy(5), True),
    "left by parent": ([(PARENT, Policy(9)), (PARENT, None)], Policy(5), True),
    "left elsewhere": ([(b"z/", Policy(9)), (b"z/", None)], Policy(5), False),
    "aged while off": ([(OWN, Policy(5, 100)), (OWN, None)], Policy(5, 100), True),
}


@pytest.mark.parametrize(("earlier", "change", "is_loss"), CASES.values(), ids=CASES)
def test_change_is_a_loss_if_some_key_keeps_less_history(earlier, change, is_loss) -> None:
    table = PolicyTable()
    for now_ms, (prefix, policy) in enumerate(earlier):
        table = table.with_policy(prefix, policy, now_ms)
    loss = loss_of(table, OWN, change)
    assert bool(loss and loss.loses_history) == is_loss


WEAK, STRONG = Policy(consistency="weak"), Policy(consistency="strong")
REFUSED = {
    "removal inherits fewer versions": ({PARENT: Policy(2), OWN: Policy(9)}, None),
    "removal inherits a time limit": ({PARENT: Policy(9, 100), OWN: Policy(5)}, None),
    "removal inherits a weaker level": ({PARENT: WEAK, OWN: STRONG}, None),
    "removal inherits a lower w": ({PARENT: Policy(w=1), OWN: Policy(w="quorum")}, None),
    "removal inherits a lower writes_need": (
        {PARENT: Policy(writes_need="quorum"), OWN: Policy(writes_need="all")},
        None,
    ),
    "unset inherits a lower r": ({PARENT: Policy(r=2), OWN: Policy(r="all", w=1)}, PolicyUpdate(r=0)),
    "unset inherits fewer versions": ({PARENT: Policy(2), OWN: Policy(9, keys_max=1)}, PolicyUpdate(keep_versions=0)),
    "unset inherits a weaker level": ({PARENT: WEAK, OWN: STRONG}, PolicyUpdate(consistency=0)),
    "quota replaces history": ({OWN: Policy(5)}, Policy(keys_max=1)),
    "quota replaces writes_need": ({OWN: Policy(writes_need="all")}, Policy(keys_max=1)),
    "quota replaces the other quota": ({OWN: Policy(bytes_max=9)}, Policy(keys_max=1)),
    "history replaces a quota below another": ({PARENT: Policy(keys_max=1), OWN: Policy(keys_max=5)}, Policy(5)),
    "r replaces w": ({OWN: Policy(r=2, w=2)}, Policy(r=2)),
    "time limit left out": ({OWN: Policy(5, 100)}, Policy(5)),
    "time limit of the parent hidden": ({PARENT: Policy(5, 100)}, Policy(9)),
}
NAMED = {
    "fewer versions": ({OWN: Policy(5)}, Policy(2)),
    "fewer versions than the parent": ({PARENT: Policy(5)}, Policy(2)),
    "new time limit": ({OWN: Policy(5)}, PolicyUpdate(keep_for_ms=100)),
    "removal of the only policy": ({OWN: Policy(5, 100, 9, 1, 1, "strong", 2, 2, "all")}, None),
    "removal below a quota": ({PARENT: Policy(keys_max=9), OWN: Policy(5, keys_max=1)}, None),
    "removal inherits more": ({PARENT: Policy(9), OWN: Policy(5, 100)}, None),
    "removal inherits a higher w": ({PARENT: Policy(w="all"), OWN: Policy(w=2)}, None),
    "history unset": ({OWN: Policy(5, keys_max=1)}, PolicyUpdate(keep_versions=0)),
    "weaker level": ({PARENT: STRONG}, WEAK),
    "quota below a parent": ({PARENT: Policy(5, 100, 9, 9, 9, writes_need="all")}, Policy(keys_max=1)),
    "omitted setting is inherited": ({PARENT: Policy(5), OWN: Policy(5)}, Policy(keys_max=1)),
}


@pytest.mark.parametrize(("policies", "change"), REFUSED.values(), ids=REFUSED)
def test_loss_that_the_change_does_not_name_must_be_accepted(policies, change) -> None:
    table = PolicyTable(policies)
    loss = unaccepted_loss(table, OWN, change, None)
    assert loss
    refusals = [unaccepted_loss(table, OWN, change, accept) for accept in ("none", loss.id, ANY_LOSS)]
    assert refusals == [loss, None, None]


@pytest.mark.parametrize(("policies", "change"), NAMED.values(), ids=NAMED)
def test_change_that_names_what_it_ends_is_accepted(policies, change) -> None:
    assert unaccepted_loss(PolicyTable(policies), OWN, change, None) is None


def test_id_accepts_no_setting_that_was_added_since() -> None:
    seen = loss_of(PolicyTable({OWN: Policy(5)}), OWN, Policy(keys_max=1))
    assert unaccepted_loss(PolicyTable({OWN: Policy(5, writes_need="all")}), OWN, Policy(keys_max=1), seen.id)
