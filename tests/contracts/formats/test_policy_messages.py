"""Pinned messages of policies in peer protocols 14 to 21, and the stored lease state. Later releases must read them."""

from msgspec import msgpack

from kvstore.cluster.history.policies import SAVED_LEASE_STATE, LeaseState
from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.model.quotas import Usage
from kvstore.cluster.protocol.messages.heartbeats import HeartbeatReply
from kvstore.cluster.protocol.messages.policies import AdoptPolicies, PoliciesAdopted, QuotaUsage, ReadQuotaUsage


def test_pinned_policy_messages_are_decoded() -> None:
    assert decode_requests(bytes.fromhex("950708099192009179c400")) == RequestFrame(7, 8, 9, [(0, AdoptPolicies())])
    assert decode_replies(bytes.fromhex("94079192009279030000")) == ReplyFrame(7, [(0, PoliciesAdopted(epoch=3))])


def test_pinned_quota_messages_are_decoded() -> None:
    assert decode_requests(bytes.fromhex("95070809919200915ac400")) == RequestFrame(7, 8, 9, [(0, ReadQuotaUsage())])
    some = RequestFrame(7, 8, 9, [(0, ReadQuotaUsage([b"a"]))])
    assert decode_requests(bytes.fromhex("95070809919200925a91c40161c400")) == some
    usage = QuotaUsage([3], {b"a": {3: Usage(1, 9)}}, [b"a"])
    assert decode_replies(bytes.fromhex("9407919200945a910381c40161810392010991c401610000")) == ReplyFrame(
        7, [(0, usage)]
    )


def test_pinned_usage_with_the_version_of_the_policies_is_decoded() -> None:
    usage = QuotaUsage([], {}, [], policies_version=5)
    assert decode_replies(bytes.fromhex("9407919200955a908090050000")) == ReplyFrame(7, [(0, usage)])


def test_pinned_messages_of_the_lease_are_decoded() -> None:
    assert msgpack.decode(bytes.fromhex("93790307"), type=PoliciesAdopted) == PoliciesAdopted(epoch=3, age_ms=7)
    reply = msgpack.decode(bytes.fromhex("dc00121d010200c000c300150000c080c0c200059102"), type=HeartbeatReply)
    assert reply == HeartbeatReply(1, 2, protocol=21, policies_version=5, members_without_lease=(2,))


def test_pinned_lease_state_is_decoded() -> None:
    assert SAVED_LEASE_STATE == "policy_lease"
    assert msgpack.decode(bytes.fromhex("9205920102"), type=LeaseState) == LeaseState(5)
    assert msgpack.decode(bytes.fromhex("9105"), type=LeaseState) == LeaseState(5)
