from kvstore.cluster.link.span_recorder import WaitRecorder
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.protocol.messages.replication import ForwardBatches, ForwardedBatch


def test_wait_for_each_forwarded_write_ends_with_its_own_reply() -> None:
    recorder = WaitRecorder()
    request = ForwardBatches([ForwardedBatch([(key, READ_BACK) for key in (b"a", b"b", b"c")], 2, 5_000)])
    wait = recorder.begin_request(request, node_id=1, number=7, now_s=1.0)
    assert wait is not None
    recorder.end_part(wait, [1], 2.0, replied_s=20.0)
    recorder.end_part(wait, [2], 3.0, replied_s=30.0)
    recorder.end(wait, 4.0, replied_s=40.0)
    waits = {(each.keys, each.number, each.end_s, each.replied_s) for each in recorder.waits_between(0.0, 5.0)}
    assert waits == {(b"b", 7, 2.0, 20.0), (b"c", 7, 3.0, 30.0), (b"a", 7, 4.0, 40.0)}
