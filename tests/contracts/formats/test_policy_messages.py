"""Pinned messages of policies in peer protocol 14. Rolling upgrades need later releases to read them."""

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.protocol.messages.policies import AdoptPolicies, PoliciesAdopted


def test_pinned_policy_messages_are_decoded() -> None:
    assert decode_requests(bytes.fromhex("950708099192009179c400")) == RequestFrame(7, 8, 9, [(0, AdoptPolicies())])
    assert decode_replies(bytes.fromhex("94079192009279030000")) == ReplyFrame(7, [(0, PoliciesAdopted(epoch=3))])
