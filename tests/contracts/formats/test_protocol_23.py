"""Pins the fields that peer protocol 23 adds to messages and to staged membership steps."""

import msgspec
import pytest

from kvstore.cluster.membership.steps import SetReplicas
from kvstore.cluster.model.changes import ReadBack
from kvstore.cluster.model.operations import PatchAction
from kvstore.cluster.protocol.messages.locks import LockStep
from kvstore.cluster.protocol.messages.replication import AcceptedMany, PromisedMany, Refused, Unhealthy

REFUSED = Refused(9, 5, 5, False)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ([39, [0], []], AcceptedMany([0], [])),
        (
            [39, [0, 2], [], {0: [23, 9, 5, 5, False], 2: [24, "full"]}],
            AcceptedMany([0, 2], [], {0: REFUSED, 2: Unhealthy("full")}),
        ),
        ([19, [1], None, {1: [23, 9, 5, 5, False]}], PromisedMany([1], None, {1: REFUSED})),
        ([42, b"\0lock/a", b"t", True, 5, 1, [2, 3]], LockStep(b"\0lock/a", b"t", True, 5, 1, (2, 3))),
        ([3, False, 0, None, 7], ReadBack(marks_up_to=7)),
        ([6, b"{}", 100, 5, [[6, b"{}"]]], PatchAction(b"{}", 100, 5, ((6, b"{}"),))),
    ],
)
def test_pinned_message_is_decoded(fields, message):
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(fields), type=type(message)) == message


def test_step_names_its_sites_only_if_it_has_any():
    by_site = SetReplicas(3, (("east", 2), ("west", 1)))
    assert msgspec.json.encode(SetReplicas(3)) == b'{"step":"replicas","replicas":3}'
    assert msgspec.json.encode(by_site) == b'{"step":"replicas","replicas":3,"sites":[["east",2],["west",1]]}'
    assert (str(SetReplicas(3)), str(by_site)) == ("replicas 3", "replicas east=2,west=1")
