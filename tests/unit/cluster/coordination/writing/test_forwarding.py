"""Tests that a restarted peer gets no request ids until it reports a protocol version that supports them.

The peer may have been rolled back to an older release, which would apply a write without logging its request id.
"""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.forwarding.forwarding import ForwardedWrites
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.protocol.versions import PRIORITY_LOCK_PROTOCOL, REQUEST_LOG_PROTOCOL
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.cluster.write_path.batch import batch_of_one
from kvstore.storage.request_log import RequestId
from tests.unit.cluster.restarted_peers import PEER, peers_after_restart


@pytest.mark.parametrize("reported", [None, PRIORITY_LOCK_PROTOCOL, REQUEST_LOG_PROTOCOL])
@pytest.mark.parametrize("request_id", [None, RequestId(1, 0, 1, 0)])
async def test_request_id_is_forwarded_only_to_a_process_that_has_reported_support(reported, request_id) -> None:
    clock = SystemClock()
    sent_to = []
    skipped = []
    transport = SimpleNamespace(send=lambda node_id, *_: sent_to.append(node_id))
    ballots = BallotClock(clock, 0, 0, lambda _, done: done())
    context = ProtocolContext(transport, ballots, clock, Random(0), peers_after_restart(reported))
    batch = batch_of_one(b"k", PutChange(b"v", "", request_id=request_id), 2, clock.monotonic_s() + 60, lambda _: None)
    ForwardedWrites(context, None, batch, (0,), lambda batch, indexes, node_ids: skipped.extend(node_ids)).send(
        PEER, ()
    )
    is_safe = request_id is None or reported == REQUEST_LOG_PROTOCOL
    assert (sent_to, skipped) == (([PEER], []) if is_safe else ([], [PEER]))
