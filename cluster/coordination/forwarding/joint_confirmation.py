"""Saves a round trip between sites by confirming a transaction's keys on the way to its commit.

The coordinator checks its own replica after it has locked all keys. The distant primary of the transaction record
checks its replica when the commit arrives, and aborts the attempt if a key differs (transactions/transaction.py).

A replica's copy counts even if it is not on disk yet. A majority has already stored the record, so the check only has
to show that this replica has accepted nothing newer.
"""

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.intents import Unconfirmed


def confirms_with(services: NodeServices, other_id: int, unconfirmed: Unconfirmed) -> bool:
    """Return True if this node holds each of the records, and is a majority of its replicas together with the other."""
    topology = services.topology()
    node_ids = {services.node_id, other_id}
    if services.health.flags or unconfirmed.epoch != topology.epoch:
        return False
    return all(
        node_ids.issubset(topology.replicas_of(key))
        and topology.votes_of(key)(node_ids) >= topology.majority
        and (state := services.replica.peek_readable(key) or services.replica.peek(key)) is not None
        and state.ballot == ballot
        for key, ballot in unconfirmed.ballots.items()
    )
