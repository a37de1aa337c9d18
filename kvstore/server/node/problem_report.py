"""Reports this node's own problems to the member that collects them. The report needs no disk access."""

from collections.abc import Iterator

from msgspec import to_builtins

from kvstore.cluster.heartbeats import STARTING_FLAGS
from kvstore.cluster.identity.survey import ClusterSurvey
from kvstore.cluster.membership.epochs import surviving_replicas
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.problems import MemberReport, StoreProblem
from kvstore.cluster.model.usage import KEYS
from kvstore.cluster.node import ClusterNode
from kvstore.server.config.settings import NodeConfig
from kvstore.server.http.handlers.admin.status import describe_cluster
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.node.metrics import NodeParts
from kvstore.server.problems.kinds import Kind
from kvstore.server.problems.members import local_problems, not_ready
from kvstore.storage.disk_usage import mebibytes

FREE_BYTES_MIN = 1 << 30
"""The threshold of the alert KvstoreDiskFills."""
CERTIFICATE_NOTICE_S = 30 * 86_400
"""The threshold of the alert KvstoreCertificateExpires."""
_KINDS_BY_FLAG = {
    HealthFlag.STUCK: Kind.WRITES_STUCK,
    HealthFlag.READ_ONLY: Kind.DISK_FULL,  # It comes second, so it wins if both flags have the same reason.
    HealthFlag.RECOVERING: Kind.DATA_LOST,
    HealthFlag.BAD_CLOCK: Kind.CLOCK_SKEW,
}


def report_problems(config: NodeConfig, node: NodeParts, http: HttpService, survey: ClusterSurvey) -> MemberReport:
    cluster = node.cluster
    return MemberReport(
        problems=[
            *_second_cluster(node.view.node_name, survey),
            *_missing_join(node),
            *_readiness_problems(node),
            *_disk_problems(node),
            *local_problems(to_builtins(describe_cluster(http))),
            *_delivery_problems(node),
            *_security_problems(config, node, http),
        ],
        refused_writes=cluster.quotas.refused_writes(),
        old_secret_ages_s=http.access.old_secrets.ages_s() if http.access else {},
        dropped=cluster.outbox.delivery.dropped.recent(cluster.ballots.now_ms()),
        last_backup_ms=cluster.preimages.saved_ms,
        requires_token=http.access is not None,
        stored=node.stored.kinds.get(KEYS),
        staged=cluster.admin.accepted_steps(),
    )


def _second_cluster(name: str, survey: ClusterSurvey) -> Iterator[StoreProblem]:
    if others := ", ".join(f"{other} ({peer})" for other, peer in survey.separate_nodes().items()):
        cause = f"Two clusters have formed: {name} shares no keys or locks with {others}."
        yield Kind.TWO_CLUSTERS.problem(cause, member=name)


def _missing_join(node: NodeParts) -> Iterator[StoreProblem]:
    name, cluster = node.view.node_name, node.cluster
    if cluster.admin.founds_alone and len(cluster.topology().members) > 1:
        cause = f"Missing --join: {name} lists only itself, and can found a second cluster if it loses its disk."
        yield Kind.JOIN_MISSING.problem(cause, member=name)


def _readiness_problems(node: NodeParts) -> Iterator[StoreProblem]:
    health = node.cluster.health
    kinds = {health.reason_for(flag): kind for flag, kind in _KINDS_BY_FLAG.items()}
    if node.cluster.state_loss.startup_check.log_doubt:
        kinds[health.reason_for(HealthFlag.UNVERIFIED)] = Kind.LOG_IN_DOUBT
    no_majority = node.view.no_majority_reason()
    kinds[no_majority] = Kind.NO_QUORUM
    # One reason carries the way out: the one that keeps this node from voting, or else the missing quorum.
    stuck = health.reason_for(HealthFlag.RECOVERING) or health.reason_for(HealthFlag.UNVERIFIED) or no_majority
    for reason in node.view.not_ready_reasons():
        action = _way_out(node.cluster) if reason == stuck else ""
        yield not_ready(node.view.node_name, reason, kinds.get(reason, Kind.MEMBER_NOT_READY), action)


def _way_out(cluster: ClusterNode) -> str:
    """Return the next step if this node or the cluster may not return to service by itself, and otherwise ""."""
    if cluster.state_loss.recovery.needs_restart:
        return "Test its disk, and restart it as described while all other members run."
    if cluster.state_loss.startup_check.is_among_new_directories:
        return (
            "Start every member that --members lists, with the same settings and cluster secret, or correct that list."
        )
    topology = cluster.topology()
    down = cluster.services.down_members(topology)
    voting = topology.by_node_id.keys() - down - set(cluster.services.members_with_flags(STARTING_FLAGS))
    without_majority = surviving_replicas(topology, voting)
    # The members that a forced recovery has given up stay in the topology until it ends, but nothing waits for them.
    awaited = {node_id for partition in without_majority for node_id in topology.owners[partition] if node_id in down}
    if not without_majority or (topology.is_merging and not awaited):
        return ""
    recover = "run `kvstore cluster recover` to continue with the data that is left."
    if cluster.disk_monitor.usage.set_aside:
        recover += " If `kvstore put-back` finds its earlier database sound, less is lost."
    if topology.n == 1 and cluster.health.flags & HealthFlag.RECOVERING:
        return f"No other node has its keys. Restore a backup, or {recover}"
    if awaited:
        names, pronoun = ", ".join(topology.names(awaited)), "it is" if len(awaited) == 1 else "they are"
        return f"Start {names}, or repair the network. Only if {pronoun} gone for good, {recover}"
    return (
        "If this lasts, the members are waiting for each other, because too many have lost data or cannot be verified. "
        f"Start one of them on its original data directory, or {recover}"
    )


def _disk_problems(node: NodeParts) -> Iterator[StoreProblem]:
    name, disk = node.view.node_name, node.cluster.disk_monitor
    if error := node.cluster.state_loss.scrubber.disk_error or node.cluster.services.engine.recent_read_error:
        yield Kind.DISK_READS_FAIL.problem(f"Disk reads fail on {name}. {error}", member=name)
    if disk.usage.set_aside:
        cause = f"{name} has set a corrupt database aside."
        yield Kind.FILES_SET_ASIDE.problem(cause, f"Test its disk. {disk.usage.describe_set_aside()}.", member=name)
    if 0 < disk.free_bytes < FREE_BYTES_MIN and not disk.is_read_only:
        cause = f"Disk nearly full: {name} has {mebibytes(disk.free_bytes)} free."
        yield Kind.DISK_NEARLY_FULL.problem(cause, member=name)


def _delivery_problems(node: NodeParts) -> Iterator[StoreProblem]:
    name, cluster = node.view.node_name, node.cluster
    if (
        count := cluster.undelivered_writes().waiting
        if node.view.not_ready_reasons()
        else cluster.hints.only_copy_count
    ):
        cause = f"Unreplicated writes: {name} may hold the only copy of {count:,} of its weak writes."
        yield Kind.UNREPLICATED_WRITES.problem(cause, member=name)
    if cluster.outbox.is_full():
        yield Kind.OUTBOX_FULL.problem(f"Outbox full: {name} rejects weak changes.", member=name)


def _security_problems(config: NodeConfig, node: NodeParts, http: HttpService) -> Iterator[StoreProblem]:
    name = node.view.node_name
    if config.second_secret is not None:
        accepted = "a second cluster secret" if all(config.cluster_secrets) else "nodes without a cluster secret"
        yield Kind.SECRET_CHANGE_UNFINISHED.problem(
            f"Secret change unfinished: {name} accepts {accepted}.", member=name
        )
    for port, tls in node.tls.items():
        if tls.expires.timestamp() - http.wall_ms() / 1000 < CERTIFICATE_NOTICE_S:
            cause = f"The certificate of the {port} port of {name}, or its CA, is valid only until {tls.expires}."
            yield Kind.CERTIFICATE_EXPIRING.problem(cause, member=name)
    if http.audit is not None and http.audit.is_losing_lines:
        yield Kind.AUDIT_LOG_FAILS.problem(f"Audit log entries lost: {name} cannot write its audit log.", member=name)
