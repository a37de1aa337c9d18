"""Checks what a backup's policies would replace in a cluster, and what they mean with its number of replicas."""

from collections.abc import Sequence

from kvstore.api.paths import CLUSTER
from kvstore.api.rules.policy_warnings import describe_losses
from kvstore.backends.cluster.history import HttpHistory
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.history import to_table
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cluster.model.policy_loss import replacement_losses
from kvstore.cluster.model.policy_overlap import ASSUMED_N, OVERLAP_ADVICE, broken_overlaps, describe_overlaps
from kvstore.tools.backup.chain import chain_policies
from kvstore.tools.backup.file import Backup
from kvstore.tools.backup.snapshot_client import BEGIN_TIMEOUT_S


async def require_no_policy_loss(nodes: Nodes, chain: Sequence[Backup]) -> None:
    """Raise CommandFailed if the restore would end a setting of the cluster, or the R + W > N of a restored policy."""
    if (restored := chain_policies(chain)) is None:  # The cluster then keeps its own.
        return
    existing = to_table(await HttpHistory(nodes, BEGIN_TIMEOUT_S).policies())
    reasons = []
    if losses := replacement_losses(existing, restored, existing.by_prefix):
        reasons.append(f"The backup's policies replace all those of the cluster. {describe_losses(losses)}")
    counts = chain[-1].header.n or ASSUMED_N, (await nodes.get_json(CLUSTER, timeout_s=BEGIN_TIMEOUT_S))["n"]
    if broken := broken_overlaps(restored, *counts):
        reasons.append(f"{describe_overlaps(broken, *counts)}. After the restore, {OVERLAP_ADVICE}.")
    if reasons:
        raise CommandFailed(
            f"Confirmation required. {' '.join(reasons)} Nothing was written. To go ahead, add --accept-loss.",
            ExitCode.CONDITION_FAILED,
        )
