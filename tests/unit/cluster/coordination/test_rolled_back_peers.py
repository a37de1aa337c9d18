"""Tests that a restarted peer gets no request ids until it reports a protocol version that supports them.

The peer may have been rolled back to an older release, which would apply a write without logging its request id.
"""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.writing.batch import batch_of_one
from kvstore.cluster.coordination.writing.forwarding import ForwardedWrites
from kvstore.cluster.membership.health import NodeHealth, PeerHealth
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.protocol.retries import count_only_with_request_logs
from kvstore.cluster.protocol.versions import PRIORITY_LOCK_PROTOCOL, REQUEST_LOG_PROTOCOL
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.storage.request_log import RequestId

PEER = 1


def peers_after_restart(reported: int | None) -> PeerHealth:
    """Return node 0's view of its peers after one of them has restarted and reported this protocol version, if any."""
    peers = PeerHealth(lambda _: True, 0, NodeHealth())
    for node_id in (PEER, 2):
        peers.note_protocol(node_id, REQUEST_LOG_PROTOCOL)
    peers.note_restart(PEER)
    if reported is not None:
        peers.note_protocol(PEER, reported)
    return peers


@pytest.mark.parametrize("reported", [None, PRIORITY_LOCK_PROTOCOL, REQUEST_LOG_PROTOCOL])
@pytest.mark.parametrize("request_id", [None, RequestId(1, 0, 1, 0)])
async def test_a_request_id_is_forwarded_only_to_a_process_that_has_reported_support(reported, request_id) -> None:
    clock = SystemClock()
    sent_to = []
    skipped = []
    transport = SimpleNamespace(send=lambda node_id, *_: sent_to.append(node_id))
    ballots = BallotClock(clock, 0, 0, lambda _, done: done())
    context = ProtocolContext(transport, ballots, clock, Random(0), peers_after_restart(reported))
    batch = batch_of_one(b"k", PutChange(b"v", "", request_id=request_id), 2, clock.monotonic_s() + 60, lambda _: None)
    ForwardedWrites(context, batch, (0,), lambda batch, indexes, node_ids: skipped.extend(node_ids)).send(PEER, ())
    is_safe = request_id is None or reported == REQUEST_LOG_PROTOCOL
    assert (sent_to, skipped) == (([PEER], []) if is_safe else ([], [PEER]))


@pytest.mark.parametrize(("reported", "counted"), [(None, 1), (PRIORITY_LOCK_PROTOCOL, 1), (REQUEST_LOG_PROTOCOL, 2)])
def test_only_replicas_that_keep_request_logs_count_for_a_retry(reported, counted) -> None:
    assert count_only_with_request_logs(len, peers_after_restart(reported).keeps_request_logs)((0, PEER)) == counted
