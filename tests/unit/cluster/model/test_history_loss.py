from __future__ import annotations

import pytest

from kvstore.cluster.model.history_loss import history_loss, loss_on_removal
from kvstore.cluster.model.policies import Policy, PolicyTable, PolicyUpdate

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
    loss = history_loss(table, table.with_policy(OWN, change, 1_000), OWN)
    assert bool(loss) == is_loss
    if change is None:
        assert loss_on_removal(table, OWN) == loss
