"""Accepts the writes of a bulk job as a block, without reading the old values.

A plain write replaces a plain record completely, so the replica needs only the header of that record. Every accept that
the block does not grant is decided on its own afterwards, so a block never refuses anything.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from kvstore.cluster.membership.health import NodeHealth
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages.replication import Accept
from kvstore.cluster.replica.barriers import Barriers
from kvstore.cluster.replica.loading import RecordLoader
from kvstore.cluster.replica.states import KeyStates
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.storage.engine import ABSENT_KEY, KeyHeader
from kvstore.storage.keyspace import hashes_of
from kvstore.storage.record import Record

BLOCK_KEYS_MIN = 16
"""Fewer accepts than this are cheaper one by one."""

OnGranted = Callable[[Collection[bytes], int], None]
"""Receives the keys whose accepts were granted, and the number of the disk commit that stores them."""


class BlockAcceptor:
    """Grants those accepts of a message that overwrite plain, uncached keys."""

    def __init__(
        self, states: KeyStates, loader: RecordLoader, barriers: Barriers, clock: BallotClock, health: NodeHealth
    ) -> None:
        self._states = states
        self._loader = loader
        self._barriers = barriers
        self._clock = clock
        self._health = health
        self._acceptor = Acceptor()

    def accept(self, accepts: Sequence[Accept], on_granted: OnGranted) -> None:
        """Grant as many accepts as possible, and call `on_granted` once, possibly before this method returns."""
        records = self._acceptor.plain_writes(accepts) if len(accepts) >= BLOCK_KEYS_MIN and self._is_allowed else {}
        keys = self._loader.idle_keys(records)
        if len(keys) < BLOCK_KEYS_MIN:
            on_granted((), 0)
            return
        key_filter = self._states.cache.key_filter
        new = key_filter.add_new(keys)
        if not key_filter.is_complete:  # add_new() has added nothing, and the scan that fills the filter may miss them.
            key_filter.add_all(hashes_of(keys))
        granted, ticket = self._grant(records, dict.fromkeys(new, ABSENT_KEY))
        if len(keys) - len(new) < BLOCK_KEYS_MIN:
            on_granted(granted, ticket)
            return

        def on_loaded(headers: Mapping[bytes, KeyHeader]) -> None:
            overwritten, last_ticket = self._grant(records, headers)
            on_granted({*granted, *overwritten}, max(ticket, last_ticket))

        self._loader.load_headers([key for key in keys if key not in new], on_loaded)

    @property
    def _is_allowed(self) -> bool:
        """False if this node may have to reject a write, or if a snapshot needs the old values."""
        return not self._health.flags and not self._states.preimage_hooks

    def _grant(
        self, records: Mapping[bytes, Record], headers: Mapping[bytes, KeyHeader]
    ) -> tuple[Collection[bytes], int]:
        """Decide the writes to the keys of `headers`, and return the arguments of OnGranted."""
        if not headers or not self._is_allowed:
            return (), 0
        floor = max(self._states.watermarks.highest, self._barriers.highest)
        states = self._acceptor.accept_block(records, headers, floor)
        if not states or (highest := max([state.promised for state in states.values()])) >= self._clock.credible_max:
            return (), 0
        self._clock.absorb(highest)
        return states.keys(), self._states.write_block(states, headers)
