"""Step-by-step tests of the write-back of a strong read."""

import pytest

from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages.replication import Accept, Promised, RecordReply, Refused
from kvstore.cluster.protocol.reader import NeedsReadBack, StrongRead
from kvstore.cluster.protocol.steps import SendRequest
from kvstore.storage.record import Record, ReplicaState


@pytest.mark.parametrize("weak", [True, False])
def test_write_back_of_a_weak_record_is_refused_while_a_strong_write_is_in_progress(weak: bool) -> None:
    """If the weak record overrode the promise, the strong write would end with an unknown outcome."""
    old = Record(1, 1, False, b"old")
    new = Record(9, 9, weak, b"new")
    steps = StrongRead(b"k", majority=2, needed=2, first=(0, 1)).run()
    next(steps)
    steps.send([(0, RecordReply(new, False)), (1, RecordReply(old, True))])
    write_back = steps.send([(0, RecordReply(new, False)), (1, RecordReply(old, False))])

    assert isinstance(write_back, SendRequest)
    assert isinstance(write_back.request, Accept)
    promised = ReplicaState(5, old)  # a proposer has prepared ballot 5, but not yet sent its accept
    refuses = isinstance(Acceptor().accept(promised, write_back.request).reply, Refused)
    assert refuses == weak
    with pytest.raises(StopIteration) as end:
        steps.send([(0, Promised(None)), (1, Promised(None))])  # no replica accepted
    assert isinstance(end.value.value, NeedsReadBack)
