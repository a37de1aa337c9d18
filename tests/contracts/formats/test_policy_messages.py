"""Pinned messages of policies in peer protocols 14, 18 and 20. Rolling upgrades need later releases to read them."""

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.model.quotas import Usage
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
