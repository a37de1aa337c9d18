import pytest

from kvstore.cluster.model.policies import Policy, PolicyTable
from kvstore.cluster.rebalancing.outcomes import ChangePlan
from kvstore.cluster.rebalancing.plans import with_policy_effects

CASES = {
    "two and two": (Policy(r=2, w=2), 3, 4, "refusal"),
    "only r": (Policy(r=3), 3, 4, "refusal"),
    "number and quorum": (Policy(r=2, w="quorum"), 3, 5, "refusal"),
    "number and writes_need": (Policy(r=2, writes_need="quorum"), 3, 5, "refusal"),
    "single node grows far": (Policy(r=2, w=2), 1, 5, "refusal"),
    "single node grows": (Policy(r=2, w=2), 1, 3, None),
    "still overlaps": (Policy(r=2, w="quorum"), 3, 4, None),
    "writes_need raises w": (Policy(r=2, w=2, writes_need="all"), 3, 5, None),
    "quorums": (Policy(r="quorum", w="quorum"), 3, 9, None),
    "never overlapped": (Policy(r=1, w=2), 3, 5, None),
    "no quorums": (Policy(consistency="weak"), 1, 3, None),
    "quorum of two": (Policy(r=1, w="quorum"), 2, 3, "refusal"),
    "overlapped only on a single node": (Policy(r=1, w=1), 1, 3, "warning"),
    "lower than w": (Policy(w=3), 3, 2, "warning"),
    "as low as r": (Policy(r=3), 5, 3, "warning"),
    "lower and enough": (Policy(r=2, w=2), 5, 3, None),
}


def effects(policies: dict[bytes, Policy], n_before: int, n_after: int) -> dict[str, str]:
    plan = with_policy_effects(ChangePlan("id", 1, (), n_before, n_after), PolicyTable(policies))
    return {kind: text for kind, texts in (("warning", plan.warnings), ("refusal", plan.refusals)) for text in texts}


@pytest.mark.parametrize(("policy", "n_before", "n_after", "expected"), CASES.values(), ids=CASES)
def test_plan_names_the_policy_that_another_n_affects(policy, n_before, n_after, expected) -> None:
    found = effects({b"cart/": policy}, n_before, n_after)
    assert list(found) == ([expected] if expected else [])
    assert all("'cart/'" in text for text in found.values())


def test_r_and_w_may_come_from_different_policies() -> None:
    assert "policy of 'a/b/' (r=2, w=2)" in effects({b"a/": Policy(r=2), b"a/b/": Policy(w=2)}, 3, 4)["refusal"]
