"""The steps of the demo in which a network partition cuts off one site, and the sites converge after it ends."""

from kvstore.cli.commands.demo.cluster import DemoCluster
from kvstore.cli.commands.demo.narrator import Narrator, poll_until
from kvstore.cli.commands.demo.steps import describe_receipt, wait_for_same_versions, write_until_rejected

CUT_OFF_NODE = "n3"
MAJORITY_NODE = "n1"
OLD_PRICE, NEW_PRICE = "10", "12"
OLDER_BANNER, NEWER_BANNER = "Spring sale", "Summer sale"
CUT_OFF_WRITES = {"theme": "dark", "sensor": "21.5"}
"""The keys that only the cut-off site writes, with their values."""
VIEWS = {CUT_OFF_NODE: 3, MAJORITY_NODE: 4}
"""How often each side of the partition increments the counter."""


async def cut_off_site(cluster: DemoCluster, narrator: Narrator) -> None:
    """Cut the links of one node, and check each consistency level there and strong writes at the other nodes."""
    narrator.begin_step("A site is cut off")
    others = cluster.others(CUT_OFF_NODE)
    local, remote = cluster.clients[CUT_OFF_NODE], cluster.clients[MAJORITY_NODE]
    await remote.put("price", OLD_PRICE, consistency="strong")
    await wait_for_same_versions(cluster, ["price"])
    narrator.explain(
        f"Think of each node as a site with its own applications. The demo cuts the network between {CUT_OFF_NODE} "
        f"and the other two. All three keep running, and the applications at {CUT_OFF_NODE} can still reach that node."
    )
    cluster.links.cut([CUT_OFF_NODE], others)

    rejection, _ = await write_until_rejected(cluster, CUT_OFF_NODE, "order")
    narrator.record(
        "cut-off-strong",
        (rejection.status, rejection.outcome) == (503, "not-applied"),
        f"Strong write through {CUT_OFF_NODE}: {rejection.status} {rejection.code}, outcome: {rejection.outcome}.",
    )

    written = await local.put("theme", CUT_OFF_WRITES["theme"], consistency="weak")
    theme = await cluster.read(CUT_OFF_NODE, "theme", "weak")
    narrator.record(
        "cut-off-weak",
        written.level == "weak" and theme == CUT_OFF_WRITES["theme"],
        f"Weak write through {CUT_OFF_NODE}: {describe_receipt(written.receipt)}. A weak read there returns {theme!r}.",
    )

    written = await local.put("sensor", CUT_OFF_WRITES["sensor"], consistency="eventual")
    narrator.record(
        "cut-off-eventual",
        written.level == "eventual" and written.acks == 1,
        f"Eventual write through {CUT_OFF_NODE}: {describe_receipt(written.receipt)}.",
    )

    await local.put("banner", OLDER_BANNER, consistency="weak")
    written = await remote.put("price", NEW_PRICE, consistency="strong")
    narrator.record(
        "majority-continues",
        written.level == "strong" and written.acks == len(others),
        f"A strong write through {MAJORITY_NODE} changes the price from {OLD_PRICE} to {NEW_PRICE}: "
        f"{describe_receipt(written.receipt)}.",
    )
    price = await cluster.read(CUT_OFF_NODE, "price", "weak")
    narrator.record(
        "cut-off-stale", price == OLD_PRICE, f"A weak read through {CUT_OFF_NODE} still returns the price {price}."
    )

    await remote.put("banner", NEWER_BANNER, consistency="weak")
    banners = {name: await cluster.read(name, "banner", "weak") for name in (CUT_OFF_NODE, MAJORITY_NODE)}
    narrator.record(
        "diverged",
        banners == {CUT_OFF_NODE: OLDER_BANNER, MAJORITY_NODE: NEWER_BANNER},
        f"Both sides accept a weak write of the same key, first {CUT_OFF_NODE} and then {MAJORITY_NODE}. "
        f"{CUT_OFF_NODE} now reads {banners[CUT_OFF_NODE]!r}, and {MAJORITY_NODE} reads {banners[MAJORITY_NODE]!r}.",
    )

    counts = {}
    for name, views in VIEWS.items():
        for _ in range(views):
            counts[name] = await cluster.clients[name].incr("page-views", consistency="weak")
    narrator.record(
        "counted-apart",
        counts == VIEWS,
        f"Both sides count page views with weak increments of the same key. {CUT_OFF_NODE} counts to "
        f"{counts[CUT_OFF_NODE]}, and {MAJORITY_NODE} counts to {counts[MAJORITY_NODE]}.",
    )


async def reconnect_site(cluster: DemoCluster, narrator: Narrator) -> None:
    """Restore the links, and check that every node ends with the newest write of each key and the exact count."""
    narrator.begin_step("The site reconnects")
    narrator.explain(
        "The demo restores the network, and the nodes exchange the writes that they missed. Of two weak puts of "
        "one key, the one with the later timestamp wins, but weak increments add up."
    )
    started_s = narrator.elapsed_s
    cluster.links.heal()
    expected = {**CUT_OFF_WRITES, "price": NEW_PRICE}
    await wait_for_same_versions(cluster, [*expected, "banner"])
    values = {key: await cluster.read_on_all_nodes(key) for key in expected}
    narrator.record(
        "reconnected",
        values == {key: {value} for key, value in expected.items()},
        f"After {narrator.elapsed_s - started_s:.1f} s, the replicas agree. Weak reads through all nodes return "
        f"{', '.join(f'{key} = {_describe_values(found)}' for key, found in values.items())}.",
    )
    banners = await cluster.read_on_all_nodes("banner")
    narrator.record(
        "superseded",
        banners == {NEWER_BANNER},
        f"Weak reads of the key that both sides wrote return {_describe_values(banners)}. {CUT_OFF_NODE} had "
        f"acknowledged {OLDER_BANNER!r}, so use the strong level for writes that must not be lost.",
    )

    expected_sum = sum(VIEWS.values())

    async def read_delivered_sum() -> int | None:
        found = int(await cluster.read(MAJORITY_NODE, "page-views", "strong") or 0)
        return found if found >= expected_sum else None

    total = await poll_until(read_delivered_sum, "the increments of both sides")
    narrator.record(
        "counted",
        total == expected_sum,
        f"The sides counted {' and '.join(map(str, VIEWS.values()))} page views, and a strong read returns {total}.",
    )


def _describe_values(values: set[str | None]) -> str:
    return " or ".join(sorted(map(repr, values)))
