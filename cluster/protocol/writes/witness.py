"""The rule by which a coordinator learns that its write is chosen before the key's primary does.

A value is chosen once a majority has accepted it under one ballot, and any node may count those votes (Lamport, "Paxos
Made Simple", 2001, section 2.3). The primary tells a distant coordinator as soon as its own replica has accepted the
write. The coordinator then asks the *witnesses*, nearby replicas that form a majority with the primary. That saves the
round trip in which the other votes would travel to the primary and the outcome would travel back.
"""

from kvstore.cluster.protocol.messages.replication import PeerResult, RecordReply


def confirms(reply: PeerResult, ballot: int) -> bool:
    """Return True if the witness's reply to a read proves that it has accepted the proposal with this ballot.

    A higher ballot proves nothing, because another proposer may have overtaken the proposal.
    """
    return type(reply) is RecordReply and reply.record is not None and reply.record.ballot == ballot
