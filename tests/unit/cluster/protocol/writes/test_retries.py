"""Tests of which replicas count towards the quorum of a retried write."""

from __future__ import annotations

import pytest

from kvstore.cluster.protocol.versions import PRIORITY_LOCK_PROTOCOL, REQUEST_LOG_PROTOCOL
from kvstore.cluster.protocol.writes.retries import count_only_with_request_logs
from tests.unit.cluster.restarted_peers import PEER, peers_after_restart


@pytest.mark.parametrize(("reported", "counted"), [(None, 1), (PRIORITY_LOCK_PROTOCOL, 1), (REQUEST_LOG_PROTOCOL, 2)])
def test_only_replicas_that_keep_request_logs_count_for_a_retry(reported, counted) -> None:
    assert count_only_with_request_logs(len, peers_after_restart(reported).keeps_request_logs)((0, PEER)) == counted
