"""Keeps a single node that has lost state from starting, until the operator restores a backup or accepts the loss.

The refusal comes before anything is written, so it holds at every start, and a lost file can still be put back.
--accept-loss names one loss, so a value that stays in the settings never accepts another. Accepting it is a forced
recovery, which also expires the access tokens, because a revocation may be lost.

Any other node without a second replica keeps running for its peers, and waits in recovery/partition_recovery.py.
"""

from kvstore.cluster.identity.settings import IdentitySettings
from kvstore.cluster.membership.directory_state import DirectoryState
from kvstore.cluster.membership.epochs import force_change
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.rebalancing.plans import short_id
from kvstore.storage.engine import DatabasePreview, DataDirectoryUnusable


def has_loss_to_accept(settings: IdentitySettings, directory: DirectoryState, known: Topology | None) -> bool:
    """Return True if the node has lost state, has no peer, and has not begun a forced recovery.

    A node with --join may have peers that only the lost commits have recorded.
    """
    is_alone = settings.founds_alone and (known is None or len(known.members) == 1)
    return is_alone and bool(directory.loss_reason) and not (known is not None and known.is_merging)


def require_acceptance(settings: IdentitySettings, preview: DatabasePreview) -> None:
    """Raise DataDirectoryUnusable unless --accept-loss names the loss of this database."""
    reason = DirectoryState(preview.metadata).loss_reason
    loss_id = short_id(preview.incarnation, preview.commit_sequence, reason)
    if settings.accept_loss != loss_id:
        raise DataDirectoryUnusable(
            f"Data lost: {settings.data} lacks writes that may have been acknowledged, and no other node has them "
            f"({reason}). Nothing was changed. If files were moved out of that directory, put them back. To restore a "
            "backup, move the directory away, start the node with an empty one, and run `kvstore restore FILE`. To "
            f"continue with the data that is left, start the node with `--accept-loss {loss_id}`. Keys can then have "
            "earlier values, and all access tokens expire. "
            "See docs/guides/troubleshooting.md#the-only-copy-has-lost-data"
        )


def accept_loss(known: Topology) -> Topology:
    """Return the topology with which the only member continues with the data that is left."""
    (own,) = known.by_node_id
    return force_change(known, survivors=[own], intact=[], voters=[own], by_node_id=own)
