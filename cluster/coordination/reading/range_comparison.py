"""Pure functions that decide what a key range contains, from the blocks that its replicas have returned.

There are two ways. If the digests of a quorum are equal, those replicas hold the same ballot for every key of the
block, so the rows of one of them are the result. Otherwise the replicas' ballots are compared key by key.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from kvstore.cluster.protocol.reader import shared_ballot
from kvstore.storage.ballot import NONE
from kvstore.storage.keyspace import slices_of
from kvstore.storage.ranges import EMPTY_SUMMARY, KeyRange, RangeBlock, RangeQuery, key_of

if TYPE_CHECKING:
    from kvstore.cluster.membership.topology import Topology
    from kvstore.storage.live_row import LiveRow

Blocks = Mapping[int, RangeBlock]
"""The block of each replica that has replied, by node id."""
Quorums = Sequence[tuple[int, ...]]
"""The nodes to compare for each slice of the key hash. The first node of a slice is the one that sends the rows."""


class MergedBlock(Struct, gc=False):
    """What the replicas together say about the first part of a key range."""

    last: bytes | None
    """The last key that the block covers, or None if it covers the whole range."""
    rows: list[LiveRow]
    count: int
    """The number of live keys. It is also set if no rows were requested."""
    undecided: dict[bytes, int]
    """The keys that need a read of their own, with the sizes of their values."""
    replied: tuple[int, ...]
    differing: int = 0
    """How many of the undecided keys are undecided because no majority has the same ballot."""
    lacking: dict[bytes, int] = {}
    """The keys for which a replica has named a deferred or displaced write. They are still among the rows."""


def choose_quorums(topology: Topology, preferred: Sequence[int], needed: int | None) -> Quorums | None:
    """Choose the first nodes of `preferred` that give each partition `needed` votes, or all its nodes for None.

    Return a single entry if the choice is the same for all partitions, and None if a partition lacks votes.
    """
    chosen: dict[object, tuple[int, ...]] = {}
    for replica_set in zip(topology.replica_ids, topology.votes, strict=True):
        if replica_set not in chosen:
            replica_ids, votes = replica_set
            holders = tuple(node_id for node_id in preferred if node_id in replica_ids)
            sizes = (size for size in range(1, len(holders) + 1) if needed is None or votes(holders[:size]) >= needed)
            if (size := next(sizes, None)) is None:
                return None
            chosen[replica_set] = holders if needed is None else holders[:size]
    quorums = [chosen[replica_set] for replica_set in zip(topology.replica_ids, topology.votes, strict=True)]
    return quorums[:1] if len(set(chosen.values())) == 1 else quorums


def slices_of_digests(topology: Topology) -> int:
    """Return how many summaries a block usually has: one if all partitions have the same replicas, or else one each."""
    return 1 if len({frozenset(replica_ids) for replica_ids in topology.replica_ids}) == 1 else topology.partitions


def merge_by_digest(blocks: Blocks, quorums: Quorums, keys: KeyRange, last: bytes | None) -> MergedBlock | None:
    """Return the result if each slice has the same summary on all its nodes, and otherwise None.

    All blocks must cover `keys` through `last`.
    """
    count = 0
    for number, quorum in enumerate(quorums):
        summaries = {blocks[node_id].summaries.get(number, EMPTY_SUMMARY) for node_id in quorum}
        if len(summaries) > 1:
            return None
        count += summaries.pop()[2]
    if len(quorums) == 1:
        source = blocks[quorums[0][0]]
        return MergedBlock(last, source.rows, count, source.undecided, tuple(sorted(blocks)))
    rows = []
    undecided = {}
    for node_id, block in blocks.items():
        is_source = [quorum[0] == node_id for quorum in quorums]
        row_slices = slices_of(map(key_of, block.rows), len(quorums))
        rows += [row for row, number in zip(block.rows, row_slices, strict=True) if is_source[number]]
        for key, number in zip(block.undecided, slices_of(block.undecided, len(quorums)), strict=True):
            if is_source[number]:
                undecided[key] = block.undecided[key]
    rows.sort(key=key_of, reverse=keys.reverse)
    return MergedBlock(last, rows, count, undecided, tuple(sorted(blocks)))


def merge_by_key(
    blocks: Blocks, topology: Topology, query: RangeQuery, needed: int, *, is_strong: bool, needs_copies: bool = False
) -> tuple[MergedBlock, Counter[int]]:
    """Merge blocks that have ballots and rows, as far as all of them reach.

    At the strong level, a key has the record that a majority holds, and is undecided if there is none. At the other
    levels it has the newest record. It is also undecided unless `needed` replicas hold that record or none, because any
    other record may be a newer weak write, whatever its ballot. With `needs_copies`, they must all hold that record.
    Also return how many keys each node holds in another state than the chosen one.
    """
    keys = query.keys
    last = keys.first_of(block.last for block in blocks.values())
    covered = keys if last is None else keys.through(last)
    first = next(iter(blocks.values()))
    suspects = _keys_to_compare(blocks, topology)
    rows = [row for row in first.rows if row.key not in suspects]
    undecided = {key: size for key, size in first.undecided.items() if key not in suspects and key in covered}
    rows_by_node = {node_id: {row.key: row for row in block.rows} for node_id, block in blocks.items() if suspects}
    outvoted = Counter[int]()
    differing = 0
    for key in sorted(filter(covered.__contains__, suspects)):
        held = {node: blocks[node].ballots.get(key, NONE) for node in topology.replicas_of(key) if node in blocks}
        votes = topology.votes_of(key)
        ballot = shared_ballot(held, topology.majority, votes) if is_strong else _newest(held.values())
        agreeing = (ballot,) if needs_copies else (ballot, NONE)
        if votes([node_id for node_id in held if held[node_id] in agreeing]) < needed:
            ballot = None
        elif ballot is not None and ballot < NONE and max(held.values()) > -ballot:
            ballot = None  # A replica has a newer value, which may be a renewal from before the old one expired.
        elif NONE in held.values() and _may_depend_on_omitted_record(ballot, max(held.values()), query, is_strong):
            ballot = None
        if ballot is None:
            differing += 1
        else:
            outvoted.update(node_id for node_id in held if held[node_id] != ballot)
        found = [rows_by_node[node_id].get(key) for node_id in held if ballot in (None, held[node_id])]
        if ballot is not None and ballot > NONE and found[0] is not None:
            rows.append(found[0])
        elif ballot is None or ballot > NONE:
            sizes = [row.size for row in found if row] + [block.undecided.get(key, 0) for block in blocks.values()]
            undecided[key] = max(sizes)
    rows = sorted((row for row in rows if row.key in covered), key=key_of, reverse=keys.reverse)
    return MergedBlock(last, rows, len(rows), undecided, tuple(sorted(blocks)), differing), outvoted


def _may_depend_on_omitted_record(chosen: int | None, highest: int, query: RangeQuery, is_strong: bool) -> bool:
    """Return True if a key needs its own read, given that some replica has reported no record for it.

    That replica may hold a dead record at or below the GC watermark, which blocks leave out. At the strong level, the
    record may be an expired value that another replica has renewed. At the other levels, it may be a delayed delete
    that is newer than the chosen value.
    """
    if not query.watermarks or highest <= NONE:
        return False
    if is_strong:
        return chosen == NONE and query.dead_until_ms > 0
    return highest <= max(query.watermarks)


def _keys_to_compare(blocks: Blocks, topology: Topology) -> set[bytes]:
    """Return the keys that need a comparison: all keys, or only those that differ if every node holds every key."""
    first, *others = (block.ballots for block in blocks.values())
    if all(blocks.keys() <= set(replica_ids) for replica_ids in set(topology.replica_ids)):
        return {key for other in others for key, _ in first.items() ^ other.items()}
    return set(first).union(*others)


def _newest(ballots: Iterable[int]) -> int:
    return max(ballots, key=lambda ballot: (abs(ballot), ballot), default=NONE)


def votes_below_quorum(topology: Topology, replied: Iterable[int], needed: int) -> int | None:
    """Return None if the nodes in `replied` form a quorum in every partition, and otherwise their lowest vote count."""
    fewest = min(topology.votes_by_partition(replied))
    return fewest if fewest < needed else None
