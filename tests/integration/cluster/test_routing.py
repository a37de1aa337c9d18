"""Tests the requests for which the router starts a task."""

import gc

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.requests import ReadRequest
from tests.support import commands
from tests.support.in_process_cluster import form_cluster
from tests.support.write_requests import WriteRequest


async def test_shutdown_before_a_request_starts_leaves_no_coroutine_unawaited(recwarn):
    node = (await form_cluster()).nodes[0]
    await node.policies.change(b"config/", Policy(keep_versions=5), 5.0)
    write = WriteRequest(b"config/key", b"value", "", Level.STRONG, 2, 5.0)
    outcomes = []

    commands.begin(node, write, outcomes.append)
    commands.begin_group(node, [write], 5.0, outcomes.append)
    node.router.begin_read(ReadRequest(write.key, Level.WEAK, 1, 5.0, at_least=1), outcomes.append)
    await node.tasks.cancel_all()
    gc.collect()

    assert outcomes == []
    assert [str(warning.message) for warning in recwarn if warning.category is RuntimeWarning] == []
