"""Lets a coordinator respond one round trip after it has sent a write to a distant primary, instead of two.

The coordinator names witnesses in its request. The primary sends an EarlyReply once its own replica has accepted the
write, and the coordinator uses that reply once all witnesses have the write too (protocol/writes/witness.py). The
primary's ordinary reply follows in any case, so nothing is lost if either step fails.
"""

import asyncio
from functools import partial
from itertools import combinations

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.link.outgoing import OnReply
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.replication import EarlyReply, PeerResult, ReadRecord
from kvstore.cluster.protocol.writes import witness

RECHECK_DELAYS_S = (0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064)
"""The pauses before the witness is asked again. The accept travels on another connection than the early reply, so it
can arrive later.
"""


def choose_witnesses(context: ProtocolContext, topology: Topology, key: bytes, primary: int) -> tuple[int, ...]:
    """Return near replicas that form a majority with the key's distant primary, or nothing if there are too few."""
    far = context.peer_health.distances.far
    if primary not in far:
        return ()
    votes = topology.votes_of(key)
    near = [node_id for node_id in context.peer_health.writable(topology.replicas_of(key)) if node_id not in far]
    groups = combinations(near, topology.majority - 1)
    return next((group for group in groups if votes((primary, *group)) >= topology.majority), ())


def with_witnesses(context: ProtocolContext, key: bytes, witnesses: tuple[int, ...], on_reply: OnReply) -> OnReply:
    """Return the reply callback for a request that names these witnesses.

    `on_reply` gets the content of an early reply once it is confirmed. It also gets the final reply, unless that is
    equal.
    """
    return _WitnessCheck(context, key, witnesses, on_reply).on_reply


class _WitnessCheck:
    def __init__(self, context: ProtocolContext, key: bytes, witnesses: tuple[int, ...], on_reply: OnReply) -> None:
        self._context = context
        self._read = ReadRecord(key, value=False)
        self._witnesses = witnesses
        self._pass_on = on_reply
        self._passed_on: PeerResult | None = None

    def on_reply(self, primary: int, reply: PeerResult) -> None:
        if type(reply) is EarlyReply:
            awaited = set(self._witnesses)  # A retry of the primary sends another early reply, with another ballot.
            for node_id in self._witnesses:
                self._ask_witness(primary, reply, awaited, 0, node_id)
        elif reply != self._passed_on:
            self._passed_on = reply
            self._pass_on(primary, reply)

    def _ask_witness(self, primary: int, early: EarlyReply, awaited: set[int], attempt: int, node_id: int) -> None:
        # The votes are a quorum only in the epoch of the accept.
        if self._passed_on is None and early.epoch == self._context.epoch:
            on_record = partial(self._on_record, primary, early, awaited, attempt)
            self._context.transport.send(node_id, self._read, on_record)

    def _on_record(
        self, primary: int, early: EarlyReply, awaited: set[int], attempt: int, node_id: int, reply: PeerResult
    ) -> None:
        if self._passed_on is not None:
            return
        if witness.confirms(reply, early.ballot):
            awaited.discard(node_id)
            if not awaited:
                self.on_reply(primary, early.reply)
        elif attempt < len(RECHECK_DELAYS_S):
            ask = partial(self._ask_witness, primary, early, awaited, attempt + 1, node_id)
            asyncio.get_running_loop().call_later(RECHECK_DELAYS_S[attempt], ask)
