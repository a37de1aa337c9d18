"""Describes the point of its source's history that a copy has reached, and checks that a store has passed that point.

A mark (kvstore/api/bodies/copy_state.py) decides this exactly. Some sources cannot store one: a cluster on an older
release, a file that is copied once, and a file or an etcd that the copy may only read. For those, the check relies on
the ids of the data directories, on the revision of the store, and on the *sample keys*, which are a few keys with the
versions that the copy has read.
"""

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from operator import itemgetter

from msgspec import Struct, field
from msgspec.structs import replace

from kvstore.api.bodies.copy_state import Lineage, Mark, TokenMark
from kvstore.backends.engines.copy_state import MARKS, EngineCopyState
from kvstore.tools.copy.endpoint import StoreEndpoint

NEWEST_SAMPLE_KEYS = 10
"""How many of the newest keys are sampled. A few suffice, because a rollback undoes the newest writes first."""
OLDEST_SAMPLE_KEYS = 3
"""How many of the oldest keys are sampled. They identify the store after all the newest ones have been deleted."""
DELETED_SAMPLE_KEYS = 3
"""How many deleted keys are sampled. Only the history of etcd can confirm them."""
DELETED = ""
"""The version of a sample key that does not exist."""


class Position(Struct, frozen=True):
    """A point in the history of a copy's source. Everything that the copy has written was read before that point."""

    mark: Mark
    is_marked: bool = False
    """Whether the mark was added after all the writes that the copy has read. If not, it is older or has no number."""
    cluster_id: str = ""
    incarnations: tuple[str, ...] = ()
    revision: int = 0
    samples: dict[str, str] = field(default={}, name="witnesses")
    """The version of each sample key."""
    history_digest: str | None = None
    """For etcd, the hash of `history_keys` at the revision."""
    token_mark: TokenMark | None = None

    @property
    def history_keys(self) -> list[str]:
        return [MARKS.decode()] if self.is_marked else [*self.samples]


class Verdict(Enum):
    """How the current state of a store relates to a position."""

    CONTINUES = auto()
    UNPROVEN = auto()
    """Nothing shows that the store has changed, but it has no mark or history that would rule that out."""
    REPLACED = auto()
    REWOUND = auto()


def choose_samples(known: Mapping[str, str], versions: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the sample keys after the copy has read these keys with these versions."""
    merged = {**known, **dict(versions)}
    deleted = [item for item in merged.items() if item[1] == DELETED]
    written = sorted((item for item in merged.items() if item[1] != DELETED), key=itemgetter(1, 0))
    return dict(deleted[-DELETED_SAMPLE_KEYS:] + written[:OLDEST_SAMPLE_KEYS] + written[-NEWEST_SAMPLE_KEYS:])


async def position_of(source: StoreEndpoint, lineage: Lineage, previous: Position, samples: dict[str, str]) -> Position:
    """Return the position that `lineage` describes. It was read after an attempt to mark the store again."""
    copy_id = previous.mark.copy_id
    mark = previous.mark if lineage.marks is None else lineage.marks.latest(copy_id)
    token_mark = lineage.latest_token_mark(copy_id) or previous.token_mark
    position = Position(mark, mark.number > previous.mark.number, samples=samples, token_mark=token_mark)
    return await moved_to(source, lineage, position)


async def moved_to(source: StoreEndpoint, lineage: Lineage, position: Position) -> Position:
    """Return the position with the store's current nodes and revision, which outlast replacements and compactions."""
    moved = replace(
        position, cluster_id=lineage.cluster_id, incarnations=lineage.incarnations, revision=lineage.revision
    )
    return position if moved == position else replace(moved, history_digest=await _history_digest(source, moved))


async def judge(source: StoreEndpoint, lineage: Lineage, position: Position) -> Verdict:
    """Decide whether a store with this lineage has passed through `position`. Raises KvstoreError."""
    if lineage.cluster_id and position.cluster_id not in ("", lineage.cluster_id):
        return Verdict.REPLACED
    marks = lineage.marks if position.mark.number else None
    if marks is not None and not marks.contains(position.mark):
        # Deleting all keys with etcdctl deletes the marks too, but leaves them in the history.
        if lineage.revision >= position.revision and await _has_same_history(source, position):
            return Verdict.CONTINUES
        return Verdict.REWOUND if marks.store_id == position.mark.store_id else Verdict.REPLACED
    if lineage.revision < position.revision or lineage.lacks(position.token_mark):
        return Verdict.REWOUND
    if marks is not None and position.is_marked:
        return Verdict.CONTINUES
    if (is_same := await _has_same_history(source, position)) is not None:
        return Verdict.CONTINUES if is_same else Verdict.REWOUND
    return await _judge_by_samples(source, lineage if marks is None else Lineage(), position)


async def _judge_by_samples(source: StoreEndpoint, lineage: Lineage, position: Position) -> Verdict:
    seen = {key: version for key, version in position.samples.items() if version != DELETED}
    current = await source.versions([*seen])
    before, now = set(position.incarnations), set(lineage.incarnations)
    # If every node was replaced in turn, the keys still have their versions, unlike after a restore.
    if before and now and before.isdisjoint(now) and current.items().isdisjoint(seen.items()):
        return Verdict.REPLACED
    return Verdict.REWOUND if any(version < seen[key] for key, version in current.items()) else Verdict.UNPROVEN


async def _has_same_history(source: StoreEndpoint, position: Position) -> bool | None:
    """Return whether the store had the position's state at its revision, or None if the store cannot tell."""
    digest = position.history_digest and await _history_digest(source, position)
    return digest == position.history_digest if digest else None


async def _history_digest(source: StoreEndpoint, position: Position) -> str | None:
    state = source.copy_state
    if isinstance(state, EngineCopyState) and position.history_keys:
        return await state.digest_at(position.revision, position.history_keys)
    return None
